//! How a cluster asks to join: what the command and the hub must agree on.
//!
//! A join token may read and update one Secret at the hub. The cluster writes its request there, with a secret of its own choice. The hub
//! either writes a refusal, or makes that secret the member's credential and deletes the join token. So a token admits one cluster, and
//! is worth nothing afterwards.

use api::{
    Cidrs,
    bootstrap_token::{ID_CHARS, NAMESPACE, SECRET_PREFIX, SECRET_TYPE},
};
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

#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Request {
    pub(crate) name: String,
    pub(crate) pod_cidrs: Cidrs,
    pub(crate) service_cidrs: Cidrs,
    /// The secret part of the member's credential.
    pub(crate) secret: String,
}

/// The public part of the credential. The member cannot choose it, and so cannot become a user to whom rights were once bound.
pub(crate) fn credential_id(token_id: &str) -> String {
    Sha256::digest(token_id).iter().take(ID_CHARS / 2).map(|byte| format!("{byte:02x}")).collect()
}

/// The Secret of a bootstrap token that does not expire.
pub(crate) fn bootstrap_token(id: &str, secret: &str, groups: &str, description: &str) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Secret", "type": SECRET_TYPE,
        "metadata": {"namespace": NAMESPACE, "name": format!("{SECRET_PREFIX}{id}")},
        "stringData": {
            "token-id": id, "token-secret": secret, "usage-bootstrap-authentication": "true",
            "auth-extra-groups": groups, "description": description,
        },
    })
}
