//! Identifies objects that would undo a credential revocation if restored. Performs no I/O.

use api::{
    identity, meta,
    protected::{self, Restore},
};
use serde_json::{Value, json};

use super::plan::Key;

/// Returns whether the object records which identities the cluster trusts. A restore writes or deletes such
/// an object only if the request names it explicitly.
pub fn is_record(key: &Key) -> bool {
    // Decide from the object's resource, namespace and name instead of its content, so that the result is the
    // same for every revision.
    let named = json!({"metadata": {"namespace": key.namespace, "name": key.name}});
    protected::row_of(&key.resource.group, &key.resource.resource, &named)
        .is_some_and(|row| row.restore == Restore::ByName)
}

/// Whether the object is a service account token Secret that was deleted or invalidated. Restoring it could
/// undo the revocation, because a reissued token can be identical to the old one.
pub fn is_revoked_token(then: Option<&Value>, now: Option<&Value>) -> bool {
    then.is_some_and(|then| then["type"] == identity::TOKEN_SECRET_TYPE)
        && now.is_none_or(|now| meta::label(now, "kubernetes.io/legacy-token-invalid-since").is_some())
}

/// Returns a warning if the change being undone may have been a deliberate revocation rather than a mistake.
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
