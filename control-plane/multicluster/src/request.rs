//! The join protocol between the CLI and the hub.
//!
//! A join token can read and update one request Secret on the hub. The cluster writes its request there,
//! including a secret that it generated. The hub either writes a rejection, or makes that secret the member's
//! credential and deletes the join token. Tokens are therefore single-use.
//!
//! Renewal works the same way: the hub creates a request Secret for the credential, and the member writes its
//! next secret there.

use api::{
    Cidrs,
    bootstrap_token::{ID_CHARS, NAMESPACE, SECRET_PREFIX, SECRET_TYPE},
};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

/// The type of a request Secret. It is in the bootstrap token namespace, so that the token can own it.
pub(crate) const TYPE: &str = "multicluster.kontiki.io/join-request";
/// The name prefix of a request Secret. The token ID follows it.
pub(crate) const PREFIX: &str = "clusterset-join-";
/// The Secret key that holds the [`Request`].
pub(crate) const REQUEST: &str = "request.json";
/// The key with the hub's rejection message.
pub(crate) const REFUSAL: &str = "refusal";
/// The Secret key that holds the replacement secret for a member's credential.
pub(crate) const NEXT_SECRET: &str = "next-secret";
/// The key in a join token's Secret that restricts it to an existing member.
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

/// Derives a credential's public ID from the join token's ID. If a member could choose the ID, it could
/// assume an earlier identity that still has role bindings.
pub(crate) fn credential_id(token_id: &str) -> String {
    Sha256::digest(token_id).iter().take(ID_CHARS / 2).map(|byte| format!("{byte:02x}")).collect()
}

/// Builds a bootstrap token Secret.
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

/// Builds the join request Secret for the token with this ID and UID, and the RBAC objects that let the token
/// write it.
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
