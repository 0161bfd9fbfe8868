//! ClusterTrustBundles, PodCertificateRequests, and the sources of projected volumes that name them. The rules and limits are those of
//! `pkg/apis/certificates/validation`. This file has what they share.

mod pod_request;
pub(super) mod projection;
mod trust_bundle;
mod x509;

use api::status::Cause;
use serde_json::Value;

use super::rules::{annotations, entries};

pub(super) use pod_request::PodRequest;
pub(super) use trust_bundle::TrustBundle;

/// The shortest life of a pod's certificate, in seconds.
const LIFETIME_MIN_S: i64 = 3600;

/// The longest life that may be asked of a signer: a day of Kubernetes' own, 91 days of others.
fn lifetime_max_s(signer: &str) -> i64 {
    let domain = signer.split('/').next().unwrap_or_default();
    let is_own = domain == "kubernetes.io" || domain.ends_with(".kubernetes.io");
    if is_own { 86_400 } else { 91 * 86_400 }
}

/// What the author of a pod tells the signer: annotations whose keys all have a domain.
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

/// An error about a value that is too large to repeat.
fn invalid(path: &str, why: &str) -> Cause {
    Cause::invalid(path, &"<value omitted>".into(), why)
}
