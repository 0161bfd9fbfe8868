//! CertificateApproval, CertificateSigning and CertificateSubjectRestriction: who may decide about requests for
//! certificates, and what nobody may ask for.

use api::{Status, certificates::SigningRequest, revocation};
use base64::{Engine, engine::general_purpose::STANDARD};
use serde_json::Value;

use super::{Operation, Request};
use crate::strategy::rules::text;

const GROUP: &str = "certificates.k8s.io";
const CLIENT_SIGNER: &str = "kubernetes.io/kube-apiserver-client";
pub(super) const MASTERS: &str = "system:masters";

/// Checks a write of a signing request.
pub(super) fn check(request: &Request<'_>, new: &Value) -> Result<(), Status> {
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

/// The right to write ConfigMaps, which many have, is not enough to lock administrators out or to let revoked certificates in again.
pub(super) fn check_revocation(request: &Request<'_>) -> Result<(), Status> {
    if request.is_for("", "configmaps")
        && (request.namespace(), request.name()) == (revocation::NAMESPACE, revocation::NAME)
    {
        return require(request, "revoke", CLIENT_SIGNER);
    }
    Ok(())
}

/// No role limits the members of that group, so it is not certified.
fn restrict_subject(request: &Request<'_>, new: &Value) -> Result<(), Status> {
    if text(new, "/spec/signerName") != CLIENT_SIGNER {
        return Ok(());
    }
    let pem = STANDARD.decode(text(new, "/spec/request")).unwrap_or_default();
    let asked =
        SigningRequest::read(&pem).map_err(|why| request.forbid(&format!("failed to parse CSR: {why}")))?;
    if asked.subject.organizations.iter().any(|group| group == MASTERS) {
        let why = format!("use of {CLIENT_SIGNER} signer with {MASTERS} group is not allowed");
        return Err(request.forbid(&why));
    }
    Ok(())
}

/// Rights are given for a signer, or for all signers of a domain.
fn require(request: &Request<'_>, verb: &str, signer: &str) -> Result<(), Status> {
    let all = format!("{}/*", signer.split('/').next().unwrap_or_default());
    let may = |name: &str| request.is_allowed(verb, GROUP, "signers", "", name);
    if request.user().groups.iter().any(|group| group == MASTERS) || may(signer) || may(&all) {
        return Ok(());
    }
    Err(request.forbid(&format!("user not permitted to {verb} requests with signerName {signer:?}")))
}
