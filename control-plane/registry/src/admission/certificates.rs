//! CertificateApproval, CertificateSigning, ClusterTrustBundleAttest and CertificateSubjectRestriction:
//! enforce signer permissions and reject privileged subjects.

use api::{Status, certificates::SigningRequest, status::Cause};
use base64::{Engine, engine::general_purpose::STANDARD};
use serde_json::Value;

use super::{Operation, Request};
use crate::strategy::rules::{same, text};

const GROUP: &str = "certificates.k8s.io";
const CLIENT_SIGNER: &str = "kubernetes.io/kube-apiserver-client";
const MASTERS: &str = "system:masters";

/// Checks a write to a CertificateSigningRequest or PodCertificateRequest.
pub(super) fn check(request: &Request<'_>, new: &Value) -> Result<(), Status> {
    if request.is_for(GROUP, "podcertificaterequests") {
        return check_pod_request(request, new);
    }
    if request.resource().group != GROUP || request.resource().plural != "certificatesigningrequests" {
        return Ok(());
    }
    match (request.subresource(), request.operation(), request.old_object()) {
        ("", Operation::Create, _) => restrict_subject(request, new),
        ("approval", _, Some(old)) => require(request, "approve", text(old, "/spec/signerName")),
        ("status", _, Some(old)) => {
            let same = |field: &str| old.pointer(field) == new.pointer(field);
            if same("/status/certificate") && same("/status/conditions") {
                return Ok(());
            }
            require(request, "sign", text(old, "/spec/signerName"))
        }
        _ => Ok(()),
    }
}

/// Requires the `sign` permission to change a PodCertificateRequest's status. Upstream reports a denial as a
/// validation error.
fn check_pod_request(request: &Request<'_>, new: &Value) -> Result<(), Status> {
    let Some(old) = request.old_object() else { return Ok(()) };
    let signer = text(old, "/spec/signerName");
    if same(old.get("status"), new.get("status")) || is_permitted(request, "sign", signer) {
        return Ok(());
    }
    let why = format!("User {:?} is not permitted to \"sign\" for signer {signer:?}", request.user().user);
    Err(Status::invalid(
        GROUP,
        "PodCertificateRequest",
        request.name(),
        vec![Cause::forbidden("spec.signerName", &why)],
    ))
}

/// Requires the `attest` permission on the signer to create a ClusterTrustBundle or change its content.
/// Labels count as content, because pods select bundles by label. Owner references and finalizers do not.
pub(super) fn check_attestation(request: &Request<'_>, new: &Value) -> Result<(), Status> {
    let signer = text(new, "/spec/signerName");
    let is_unchanged = request.old_object().is_some_and(|old| {
        ["/spec", "/metadata/labels", "/metadata/annotations"]
            .iter()
            .all(|part| same(old.pointer(part), new.pointer(part)))
    });
    if signer.is_empty() || is_unchanged || is_permitted(request, "attest", signer) {
        return Ok(());
    }
    Err(request.forbid(&format!("user not permitted to attest for signerName {signer:?}")))
}

/// Rejects subjects that bypass RBAC: `system:masters` and the cluster's own components.
fn restrict_subject(request: &Request<'_>, new: &Value) -> Result<(), Status> {
    if text(new, "/spec/signerName") != CLIENT_SIGNER {
        return Ok(());
    }
    let pem = STANDARD.decode(text(new, "/spec/request")).unwrap_or_default();
    let csr =
        SigningRequest::read(&pem).map_err(|why| request.forbid(&format!("failed to parse CSR: {why}")))?;
    if csr.subject.organizations.iter().any(|group| group == MASTERS) {
        let why = format!("use of {CLIENT_SIGNER} signer with {MASTERS} group is not allowed");
        return Err(request.forbid(&why));
    }
    let mut names = csr.subject.organizations.iter().chain([&csr.subject.common_name]);
    if let Some(name) = names.find(|name| api::identity::is_internal(name)) {
        return Err(request.forbid(&format!("the name {name:?} is reserved for the cluster")));
    }
    Ok(())
}

/// Whether the user may perform `verb` on this signer or on all signers in its domain.
fn is_permitted(request: &Request<'_>, verb: &str, signer: &str) -> bool {
    let all = format!("{}/*", signer.split('/').next().unwrap_or_default());
    let may = |name: &str| request.is_allowed(verb, GROUP, "signers", "", name);
    request.user().groups.iter().any(|group| group == MASTERS) || may(signer) || may(&all)
}

fn require(request: &Request<'_>, verb: &str, signer: &str) -> Result<(), Status> {
    if is_permitted(request, verb, signer) {
        return Ok(());
    }
    Err(request.forbid(&format!("user not permitted to {verb} requests with signerName {signer:?}")))
}
