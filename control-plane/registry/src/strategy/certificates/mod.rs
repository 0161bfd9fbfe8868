//! Shared validation for ClusterTrustBundles, PodCertificateRequests and their projected volume sources.
//! Rules and limits follow `pkg/apis/certificates/validation`.

mod pod_request;
pub(super) mod projection;
mod trust_bundle;
mod x509;

use api::status::Cause;
use serde_json::Value;

use super::rules::{annotations, entries};

pub(crate) use pod_request::PodRequest;
pub(crate) use trust_bundle::TrustBundle;

/// Minimum lifetime of a pod certificate in seconds.
const LIFETIME_MIN_S: i64 = 3600;

/// Returns the maximum certificate lifetime in seconds: one day for `kubernetes.io` signers, and 91 days for
/// others.
fn lifetime_max_s(signer: &str) -> i64 {
    let domain = signer.split('/').next().unwrap_or_default();
    let is_own = domain == "kubernetes.io" || domain.ends_with(".kubernetes.io");
    if is_own { 86_400 } else { 91 * 86_400 }
}

/// Validates the user annotations passed to the signer. Every key needs a domain prefix.
fn user_annotations(path: &str, all: Option<&Value>, causes: &mut Vec<Cause>) {
    annotations(path, all, causes);
    for (key, _) in entries(all).filter(|(key, _)| !key.contains('/')) {
        causes.push(Cause::invalid(
            path,
            &key.as_str().into(),
            "must be a domain-prefixed key (such as \"acme.io/foo\")",
        ));
    }
}

/// Builds a validation error that omits the large invalid value.
fn invalid(path: &str, why: &str) -> Cause {
    Cause::invalid(path, &"<value omitted>".into(), why)
}
