//! Validates the `clusterTrustBundle` and `podCertificate` projected volume sources. Their file paths are
//! checked together with those of the other sources.

use api::status::Cause;
use serde_json::Value;

use super::{LIFETIME_MIN_S, lifetime_max_s, trust_bundle, user_annotations};
use crate::strategy::{
    rules::{one_of, selector, text},
    signing_request::signer,
};

const KEY_TYPES: [&str; 6] = ["RSA3072", "RSA4096", "ECDSAP256", "ECDSAP384", "ECDSAP521", "ED25519"];
/// The fields of `podCertificate` that name a file.
pub(in crate::strategy) const CERTIFICATE_PATHS: [&str; 3] =
    ["credentialBundlePath", "keyPath", "certificateChainPath"];

pub(in crate::strategy) fn trust_bundle(path: &str, source: &Value, causes: &mut Vec<Cause>) {
    let at = |field: &str| format!("{path}.{field}");
    match (source["name"].as_str(), source["signerName"].as_str()) {
        (Some(_), Some(_)) => {
            causes.push(Cause::invalid(path, source, "only one of name and signerName may be used"))
        }
        (None, None) => causes.push(Cause::required(path, "either name or signerName must be specified")),
        (Some(name), None) => {
            let of = name.rsplit_once(':').map(|(signer, _)| signer.replace(':', "/")).unwrap_or_default();
            trust_bundle::name(&at("name"), name, &of, causes);
            if !of.is_empty() {
                signer(&at("name"), &of, causes);
            }
            if let Some(labels) = source.get("labelSelector") {
                causes.push(Cause::invalid(
                    at("labelSelector"),
                    labels,
                    "labelSelector must be unset if name is specified",
                ));
            }
        }
        (None, Some(name)) => {
            signer(&at("signerName"), name, causes);
            selector(&at("labelSelector"), source.get("labelSelector"), causes);
        }
    }
    if text(source, "/path").is_empty() {
        causes.push(Cause::required(at("path"), ""));
    }
}

pub(in crate::strategy) fn pod_certificate(path: &str, source: &Value, causes: &mut Vec<Cause>) {
    signer(&format!("{path}.signerName"), text(source, "/signerName"), causes);
    user_annotations(&format!("{path}.userAnnotations"), source.get("userAnnotations"), causes);
    one_of(&format!("{path}.keyType"), Some(&source["keyType"]), &KEY_TYPES, causes);
    let (requested, max) = (&source["maxExpirationSeconds"], lifetime_max_s(text(source, "/signerName")));
    if let Some(seconds) = requested.as_i64().filter(|seconds| !(LIFETIME_MIN_S..=max).contains(seconds)) {
        let bound = if seconds > max { format!("<= {max}") } else { format!(">= {LIFETIME_MIN_S}") };
        let why = format!("if provided, maxExpirationSeconds must be {bound}");
        causes.push(Cause::invalid(format!("{path}.maxExpirationSeconds"), requested, &why));
    }
    if CERTIFICATE_PATHS.iter().all(|field| text(&source[field], "").is_empty()) {
        let why = "specify at least one of credentialBundlePath, keyPath, and certificateChainPath";
        causes.push(Cause::required(path, why));
    }
}
