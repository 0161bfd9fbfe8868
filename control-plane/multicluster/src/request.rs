//! How a cluster asks to join: what the command and the hub must agree on.
//!
//! A join token may read and update one Secret at the hub. The cluster writes its request there, with a secret of its own choice. The hub
//! either writes a refusal, or makes that secret the member's credential and deletes the join token. So a token admits one cluster, and
//! is worth nothing afterwards.
//!
//! A credential is renewed in the same way. When it is due, the hub gives it such a Secret, and the member writes its next secret there.

use api::{
    Cidrs,
    bootstrap_token::{ID_CHARS, NAMESPACE, SECRET_PREFIX, SECRET_TYPE},
};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

/// The type of the Secret. It is in the namespace of bootstrap tokens, so that the token can own it.
pub(crate) const TYPE: &str = "multicluster.kontiki.io/join-request";
/// Before the token's id in its name.
pub(crate) const PREFIX: &str = "clusterset-join-";
/// The key with the [`Request`].
pub(crate) const REQUEST: &str = "request.json";
/// The key with the hub's reason.
pub(crate) const REFUSAL: &str = "refusal";
/// The key with the next secret of a member's credential.
pub(crate) const NEXT_SECRET: &str = "next-secret";
/// The key of a join token's Secret with the existing member that it is for.
pub(crate) const FOR_MEMBER: &str = "member";

#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Request {
    pub(crate) name: String,
    pub(crate) pod_cidrs: Cidrs,
    pub(crate) service_cidrs: Cidrs,
    /// The secret part of the member's credential.
    pub(crate) secret: String,
    /// Whether the cluster is a member already, and only needs a new credential.
    #[serde(default)]
    pub(crate) is_member: bool,
}

/// The public part of the credential. The member cannot choose it, and so cannot become a user to whom rights were once bound.
pub(crate) fn credential_id(token_id: &str) -> String {
    Sha256::digest(token_id).iter().take(ID_CHARS / 2).map(|byte| format!("{byte:02x}")).collect()
}

/// The Secret of a bootstrap token.
pub(crate) fn bootstrap_token(
    id: &str,
    secret: &str,
    groups: &str,
    description: &str,
    expires: Timestamp,
) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Secret", "type": SECRET_TYPE,
        "metadata": {"namespace": NAMESPACE, "name": format!("{SECRET_PREFIX}{id}")},
        "stringData": {
            "token-id": id, "token-secret": secret, "usage-bootstrap-authentication": "true",
            "auth-extra-groups": groups, "description": description, "expiration": format!("{expires:.0}"),
        },
    })
}

/// The Secret for the request of the token with this id and UID, and the token's permission to write it.
pub(crate) fn objects(id: &str, uid: &str) -> [Value; 3] {
    let owner =
        json!({"apiVersion": "v1", "kind": "Secret", "name": format!("{SECRET_PREFIX}{id}"), "uid": uid});
    let (name, rbac) = (format!("{PREFIX}{id}"), "rbac.authorization.k8s.io");
    let metadata = json!({"namespace": NAMESPACE, "name": name, "ownerReferences": [owner]});
    let rule = json!({"apiGroups": [""], "resources": ["secrets"], "resourceNames": [name], "verbs": ["get", "update"]});
    [
        json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "type": TYPE}),
        json!({"apiVersion": format!("{rbac}/v1"), "kind": "Role", "metadata": metadata, "rules": [rule]}),
        json!({
            "apiVersion": format!("{rbac}/v1"), "kind": "RoleBinding", "metadata": metadata,
            "roleRef": {"apiGroup": rbac, "kind": "Role", "name": name},
            "subjects": [{"apiGroup": rbac, "kind": "User", "name": format!("system:bootstrap:{id}")}],
        }),
    ]
}
