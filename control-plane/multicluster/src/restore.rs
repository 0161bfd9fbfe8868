//! Handles a hub restored from a backup (invariant D3).
//!
//! The backup may contain credentials for members that were later removed, and the hub cannot identify them.
//! A restore therefore suspends all member credentials until the administrator reviews the members and calls
//! [`admin::resume`](crate::admin::resume).

use api::bootstrap_token::{NAMESPACE, SECRET_TYPE};
use client::{Client, Error, refs};
use k8s_openapi::{ByteString, api::core::v1::Secret};
use serde_json::{Value, json};

use crate::names::{MEMBER_LABEL, MEMBERS_GROUP, TOKENS_GROUP};

/// The instructions shown to the administrator of a restored hub.
pub const ADVICE: &str = "this hub was restored from a backup and refuses its members. Run `kontiki clusterset remove` for those \
                          that were removed after the backup, and then `kontiki clusterset resume`";
/// Label that marks a token as suspended.
const SUSPENDED: &str = "multicluster.kontiki.io/suspended";
/// A bootstrap token authenticates only while this key is `true`.
const USAGE: &str = "usage-bootstrap-authentication";

/// Disables a restored Secret if it is a member credential or a join token. A join token may have been used
/// after the backup.
pub fn suspend(secret: &mut Value) {
    if secret["type"] != SECRET_TYPE {
        return;
    }
    let groups: ByteString =
        api::json::from_value(secret["data"]["auth-extra-groups"].clone()).unwrap_or_default();
    if String::from_utf8_lossy(&groups.0)
        .split(',')
        .any(|group| [MEMBERS_GROUP, TOKENS_GROUP].contains(&group))
    {
        secret["data"][USAGE] = json!(ByteString(b"false".to_vec()));
        secret["metadata"]["labels"][SUSPENDED] = json!("true");
    }
}

/// The suspended credentials of members. Join tokens are never resumed.
pub(crate) async fn suspended_credentials(client: &Client) -> Result<Vec<Secret>, Error> {
    client.namespaced(NAMESPACE).list_labeled(&format!("{SUSPENDED},{MEMBER_LABEL}")).await
}

/// Enables the credentials again, and returns the names of their members.
pub(crate) async fn resume(client: &Client) -> Result<Vec<String>, Error> {
    let mut members = Vec::new();
    for credential in suspended_credentials(client).await? {
        let labels = credential.metadata.labels.as_ref();
        let member = labels.and_then(|labels| labels.get(MEMBER_LABEL)).cloned().unwrap_or_default();
        // The revision at which the credential was suspended uniquely identifies the restore.
        crate::placement::mark_restored(client, &member, refs::revision(&credential.metadata)).await?;
        let patch = json!({"metadata": {"labels": {SUSPENDED: null}}, "stringData": {USAGE: "true"}});
        client.merge_if_unchanged(&credential, patch).await?;
        members.push(member);
    }
    Ok(members)
}
