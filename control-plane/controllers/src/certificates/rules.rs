//! Decides the next step for a CSR. Performs no I/O.
//!
//! The rules match kube-controller-manager's `pkg/controller/certificates` and
//! `pkg/apis/certificates/helpers.go`.

use std::{collections::BTreeSet, time::Duration};

use api::{
    certificates::{Name, SigningRequest},
    identity,
};
use jiff::Timestamp;
use k8s_openapi::api::certificates::v1::{
    CertificateSigningRequest, CertificateSigningRequestCondition, CertificateSigningRequestStatus,
};

pub(super) const CLIENT: &str = "kubernetes.io/kube-apiserver-client";
pub(super) const NODE_CLIENT: &str = "kubernetes.io/kube-apiserver-client-kubelet";
pub(super) const NODE_SERVER: &str = "kubernetes.io/kubelet-serving";
pub(super) const UNKNOWN: &str = "kubernetes.io/legacy-unknown";

/// Retention of finished and of pending requests. Matches upstream.
pub(super) const FINISHED_RETENTION: Duration = Duration::from_secs(3600);
const PENDING_RETENTION: Duration = Duration::from_secs(24 * 3600);
/// Maximum and minimum certificate lifetime: one year and ten minutes, as upstream.
const LIFETIME_MAX: Duration = Duration::from_secs(365 * 86_400);
const LIFETIME_MIN: Duration = Duration::from_secs(600);
/// Bounds of the delay between permission checks for a pending request. The maximum matches upstream.
const APPROVAL_RETRY_MIN: Duration = Duration::from_secs(1);
const APPROVAL_RETRY_MAX: Duration = Duration::from_secs(1000);

/// The next action for a CSR.
#[derive(Debug, PartialEq)]
pub(super) enum Step {
    /// The request needs no action from these controllers.
    Nothing,
    /// Approve the request if the requester can create one of these subresources. Each is paired with its
    /// approval message.
    Approve(Vec<(&'static str, &'static str)>),
    /// Issue the certificate.
    Sign,
    /// Mark the request as permanently failed, with this message.
    Fail(String),
}

/// Returns the next step. `request` is the parsed `spec.request`, or `None` if it is malformed.
pub(super) fn next(object: &CertificateSigningRequest, request: Option<&SigningRequest>) -> Step {
    let status = object.status.clone().unwrap_or_default();
    let is = |kind: &str| has(&status, kind);
    let has_certificate = status.certificate.as_ref().is_some_and(|certificate| !certificate.0.is_empty());
    let Some(request) = request.filter(|_| !has_certificate && !is("Denied") && !is("Failed")) else {
        return Step::Nothing;
    };
    let spec = &object.spec;
    let usages: BTreeSet<&str> = spec.usages.iter().flatten().map(String::as_str).collect();
    if is("Approved") {
        let checked = match spec.signer_name.as_str() {
            CLIENT => client(&usages),
            NODE_CLIENT => node_client(request, &usages),
            NODE_SERVER => node_server(request, &usages),
            UNKNOWN => Ok(()),
            _ => return Step::Nothing,
        };
        return checked.map_or_else(Step::Fail, |()| Step::Sign);
    }
    let is_own = spec.username.as_deref() == Some(request.subject.common_name.as_str());
    // Ownership of a DNS name cannot be verified here, so such requests need manual approval or another
    // approver.
    let has_addresses_only = request.names.iter().all(|name| matches!(name, Name::Address(_)));
    if spec.signer_name == NODE_SERVER
        && is_own
        && has_addresses_only
        && node_server(request, &usages).is_ok()
    {
        let reason = "Auto approving self kubelet serving certificate after SubjectAccessReview.";
        return Step::Approve(vec![("selfnodeserver", reason)]);
    }
    if spec.signer_name != NODE_CLIENT || node_client(request, &usages).is_err() {
        return Step::Nothing;
    }
    let own = ("selfnodeclient", "Auto approving self kubelet client certificate after SubjectAccessReview.");
    let any = ("nodeclient", "Auto approving kubelet client certificate after SubjectAccessReview.");
    Step::Approve(if is_own { vec![own, any] } else { vec![any] })
}

fn has(status: &CertificateSigningRequestStatus, kind: &str) -> bool {
    status.conditions.iter().flatten().any(|condition| condition.type_ == kind)
}

/// Returns when to check again whether the requester has been granted automatic approval. Waiting as long as the
/// request is old doubles the delay each time.
pub(super) fn approval_retry(object: &CertificateSigningRequest, now: Timestamp) -> Duration {
    let created = object.metadata.creation_timestamp.as_ref().map_or(now, |time| time.0);
    Duration::try_from(now.duration_since(created))
        .unwrap_or_default()
        .clamp(APPROVAL_RETRY_MIN, APPROVAL_RETRY_MAX)
}

/// Returns the lifetime of the certificate to issue.
pub(super) fn lifetime(object: &CertificateSigningRequest) -> Duration {
    let requested =
        object.spec.expiration_seconds.map(|s| Duration::from_secs(u64::try_from(s).unwrap_or(0)));
    requested.map_or(LIFETIME_MAX, |requested| requested.clamp(LIFETIME_MIN, LIFETIME_MAX))
}

/// Returns when the CSR can be deleted. `expires` is the expiration time of its certificate.
pub(super) fn obsolete_at(
    object: &CertificateSigningRequest,
    expires: Option<Timestamp>,
) -> Option<Timestamp> {
    let after = |from: Timestamp, kept: Duration| from.checked_add(kept).ok();
    let conditions: Vec<&CertificateSigningRequestCondition> =
        object.status.iter().flat_map(|status| status.conditions.iter().flatten()).collect();
    if conditions.is_empty() {
        return after(object.metadata.creation_timestamp.as_ref()?.0, PENDING_RETENTION);
    }
    let is_issued = object.status.as_ref().is_some_and(|status| status.certificate.is_some());
    let of = |condition: &CertificateSigningRequestCondition| {
        let kept = match condition.type_.as_str() {
            "Approved" if !is_issued => PENDING_RETENTION,
            "Approved" | "Denied" | "Failed" => FINISHED_RETENTION,
            _ => return None,
        };
        after(condition.last_update_time.as_ref()?.0, kept)
    };
    conditions.into_iter().filter_map(of).chain(expires).min()
}

fn client(usages: &BTreeSet<&str>) -> Result<(), String> {
    let allowed = ["client auth", "digital signature", "key encipherment"];
    if let Some(other) = usages.iter().find(|usage| !allowed.contains(usage)) {
        return Err(format!("invalid usage for client certificate: {other}"));
    }
    match usages.contains("client auth") {
        true => Ok(()),
        false => Err("missing required usage for client certificate: client auth".to_owned()),
    }
}

fn node_client(request: &SigningRequest, usages: &BTreeSet<&str>) -> Result<(), String> {
    of_nodes(request)?;
    let refused = request.names.iter().map(|name| match name {
        Name::Dns(_) => (0, "DNS subjectAltNames are not allowed"),
        Name::Email(_) => (1, "Email subjectAltNames are not allowed"),
        Name::Address(_) => (2, "IP subjectAltNames are not allowed"),
        Name::Uri(_) => (3, "URI subjectAltNames are not allowed"),
    });
    if let Some((_, why)) = refused.min() {
        return Err(why.to_owned());
    }
    named_as_node(request)?;
    used_for(usages, "client auth")
}

fn node_server(request: &SigningRequest, usages: &BTreeSet<&str>) -> Result<(), String> {
    of_nodes(request)?;
    let any = |fits: fn(&Name) -> bool| request.names.iter().any(fits);
    if !any(|name| matches!(name, Name::Dns(_) | Name::Address(_))) {
        return Err("DNS or IP subjectAltName is required".to_owned());
    }
    if any(|name| matches!(name, Name::Email(_))) {
        return Err("Email subjectAltNames are not allowed".to_owned());
    }
    if any(|name| matches!(name, Name::Uri(_))) {
        return Err("URI subjectAltNames are not allowed".to_owned());
    }
    used_for(usages, "server auth")?;
    named_as_node(request)
}

fn of_nodes(request: &SigningRequest) -> Result<(), String> {
    match request.subject.organizations == [identity::NODES] {
        true => Ok(()),
        false => Err("subject organization is not system:nodes".to_owned()),
    }
}

fn named_as_node(request: &SigningRequest) -> Result<(), String> {
    match identity::node_in(&request.subject.common_name).is_some() {
        true => Ok(()),
        false => Err("subject common name does not begin with system:node:".to_owned()),
    }
}

/// Validates the usages. Key encipherment is optional, because it applies only to RSA keys.
fn used_for(usages: &BTreeSet<&str>, what: &str) -> Result<(), String> {
    let needed = BTreeSet::from(["digital signature", what]);
    let all = BTreeSet::from(["digital signature", "key encipherment", what]);
    if *usages == needed || *usages == all {
        return Ok(());
    }
    let list: Vec<&str> = all.into_iter().collect();
    Err(format!("usages did not match [{}]", list.join(" ")))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn object(signer: &str, usages: &[&str], conditions: Value) -> CertificateSigningRequest {
        serde_json::from_value(json!({
            "metadata": {"name": "r", "creationTimestamp": "2026-01-01T00:00:00Z"},
            "spec": {"request": "", "signerName": signer, "usages": usages, "username": "system:node:n1"},
            "status": {"conditions": conditions},
        }))
        .unwrap()
    }

    fn request(user: &str, group: &str, names: &[Name]) -> SigningRequest {
        SigningRequest {
            subject: api::certificates::Subject {
                common_name: user.to_owned(),
                organizations: vec![group.to_owned()],
                descriptions: Vec::new(),
            },
            public_key: Vec::new(),
            names: names.to_vec(),
        }
    }

    fn condition(kind: &str) -> Value {
        json!([{"type": kind, "status": "True", "lastUpdateTime": "2026-01-02T00:00:00Z"}])
    }

    #[test]
    fn serving_csr_is_auto_approved_only_for_own_name_and_ips() {
        let csr = object(NODE_SERVER, &["digital signature", "server auth"], json!([]));
        let is_approved = |user: &str, names: &[Name]| {
            matches!(next(&csr, Some(&request(user, "system:nodes", names))), Step::Approve(_))
        };
        let names = [Name::Address([10, 0, 0, 11].into()), Name::Dns("kubernetes".to_owned())];
        assert!(is_approved("system:node:n1", &names[..1]));
        assert!(!is_approved("system:node:n1", &names));
        assert!(!is_approved("system:node:n2", &names[..1]));
    }

    #[test]
    fn node_client_csrs_are_auto_approved() {
        let usages = ["digital signature", "client auth"];
        let approved =
            |signer: &str, csr: &SigningRequest| match next(&object(signer, &usages, json!([])), Some(csr)) {
                Step::Approve(permissions) => permissions.into_iter().map(|(right, _)| right).collect(),
                _ => Vec::new(),
            };
        let of = |user: &str| request(user, "system:nodes", &[]);
        assert_eq!(approved(NODE_CLIENT, &of("system:node:n1")), ["selfnodeclient", "nodeclient"]);
        assert_eq!(approved(NODE_CLIENT, &of("system:node:n2")), ["nodeclient"]);
        assert!(approved(NODE_CLIENT, &of("ann")).is_empty());
        assert!(approved(CLIENT, &of("system:node:n1")).is_empty());
        assert!(approved(NODE_CLIENT, &request("system:node:n1", "system:masters", &[])).is_empty());
    }

    #[test]
    fn each_signer_has_its_rules() {
        let host = [Name::Dns("n1".to_owned())];
        let (client, server) = (["digital signature", "client auth"], ["digital signature", "server auth"]);
        let node = |names: &[Name]| request("system:node:n1", "system:nodes", names);
        let ann = request("ann", "dev", &host);
        for (signer, usages, request, why) in [
            (CLIENT, client, &ann, ""),
            (CLIENT, server, &ann, "invalid usage for client certificate: server auth"),
            (UNKNOWN, server, &ann, ""),
            (NODE_CLIENT, client, &node(&[]), ""),
            (NODE_CLIENT, client, &node(&host), "DNS subjectAltNames are not allowed"),
            (NODE_CLIENT, client, &ann, "subject organization is not system:nodes"),
            (NODE_SERVER, server, &node(&host), ""),
            (NODE_SERVER, server, &node(&[]), "DNS or IP subjectAltName is required"),
            (
                NODE_SERVER,
                client,
                &node(&host),
                "usages did not match [digital signature key encipherment server auth]",
            ),
        ] {
            let step = next(&object(signer, &usages, condition("Approved")), Some(request));
            let expect = if why.is_empty() { Step::Sign } else { Step::Fail(why.to_owned()) };
            assert_eq!(step, expect, "{signer} {usages:?}");
        }
        let others = object("example.com/own", &client, condition("Approved"));
        assert_eq!(next(&others, Some(&ann)), Step::Nothing);
        assert_eq!(next(&object(CLIENT, &client, condition("Denied")), Some(&ann)), Step::Nothing);
    }

    #[test]
    fn old_requests_expire() {
        let at = |text: &str| Some(text.parse::<Timestamp>().unwrap());
        let mut object = object(CLIENT, &[], json!([]));
        assert_eq!(obsolete_at(&object, None), at("2026-01-02T00:00:00Z"));
        for (kind, issued, expect) in [
            ("Denied", false, "2026-01-02T01:00:00Z"),
            ("Approved", false, "2026-01-03T00:00:00Z"),
            ("Approved", true, "2026-01-02T01:00:00Z"),
        ] {
            let certificate = if issued { json!("eA==") } else { Value::Null };
            let status = json!({"conditions": condition(kind), "certificate": certificate});
            object.status = serde_json::from_value(status).unwrap();
            assert_eq!(obsolete_at(&object, None), at(expect), "{kind}");
        }
        assert_eq!(obsolete_at(&object, at("2026-01-02T00:10:00Z")), at("2026-01-02T00:10:00Z"));
    }

    #[test]
    fn certificate_lifetime_is_clamped() {
        for (requested, expect) in
            [(None, LIFETIME_MAX), (Some(1), LIFETIME_MIN), (Some(7200), Duration::from_secs(7200))]
        {
            let mut object = object(CLIENT, &[], json!([]));
            object.spec.expiration_seconds = requested;
            assert_eq!(lifetime(&object), expect);
        }
    }

    #[test]
    fn approval_is_retried_with_a_backoff() {
        let object = object(NODE_CLIENT, &[], json!([]));
        for (time, seconds) in [("00:00:00", 1), ("00:00:08", 8), ("12:00:00", 1000)] {
            let now = format!("2026-01-01T{time}Z").parse().unwrap();
            assert_eq!(approval_retry(&object, now), Duration::from_secs(seconds));
        }
    }
}
