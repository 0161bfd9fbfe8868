//! Identifies the objects whose earlier state would undo a revocation. Pure.

use api::{bootstrap_token, identity, meta};
use serde_json::Value;

use super::plan::Key;

/// Name prefixes of the ConfigMaps and Secrets in `kube-system` that the cluster maintains: join tokens, revoked certificates, trusted
/// CAs, cluster set membership, manifest inventories and the owners of ports.
const RECORD_PREFIXES: [&str; 5] = [
    bootstrap_token::SECRET_PREFIX,
    "kontiki-",
    "clusterset-join-",
    "extension-apiserver-authentication",
    api::traffic_claims::NAME,
];

/// The add-on shares a prefix with the records, but is an ordinary workload.
const ADD_ON: &str = "kontiki-prometheus";

/// Whether the object records whom the cluster trusts. A restore writes or deletes it only if the request names it.
pub fn is_record(key: &Key) -> bool {
    let name = key.name.as_str();
    match (key.resource.to_string().as_str(), key.namespace.as_str()) {
        ("configmaps" | "secrets", bootstrap_token::NAMESPACE) => {
            !name.starts_with(ADD_ON) && RECORD_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
        }
        ("configmaps", "kube-public") => name == "cluster-info",
        ("configmaps", identity::LEFT_NAMESPACE) | ("nodes" | "clusterprofiles.multicluster.x-k8s.io", _) => {
            true
        }
        _ => false,
    }
}

/// Whether the object is a service account token that was deleted or invalidated. A reissued token can equal the old one.
pub fn is_revoked_token(then: Option<&Value>, now: Option<&Value>) -> bool {
    then.is_some_and(|then| then["type"] == identity::TOKEN_SECRET_TYPE)
        && now.is_none_or(|now| meta::label(now, "kubernetes.io/legacy-token-invalid-since").is_some())
}

/// The warning for writing an object whose change may have been either a mistake or a revocation.
pub fn warning(key: &Key, then: &Value, now: Option<&Value>) -> Option<&'static str> {
    let differs = |field: &str| now.is_none_or(|now| now[field] != then[field]);
    match (key.resource.group.as_str(), key.resource.resource.as_str()) {
        ("rbac.authorization.k8s.io", _)
            if ["rules", "subjects", "aggregationRule"].into_iter().any(differs) =>
        {
            Some("WARNING: this restores permissions that may have been revoked")
        }
        ("", "secrets") if differs("data") => {
            Some("WARNING: this restores credentials that may have been rotated or revoked")
        }
        _ => None,
    }
}
