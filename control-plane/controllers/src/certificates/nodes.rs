//! Automatic approval of nodes' CSRs.
//!
//! A request is approved only if the node name is unused or still belongs to the requester.
//!
//! In contrast, upstream's approver lets a bootstrap token holder request any node name.

use api::{
    certificates::SigningRequest,
    identity::{self, RESERVED},
    protected::DEPARTED_NODES,
};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use client::{Client, Error, refs, volumes::annotation};
use k8s_openapi::{
    api::{
        certificates::v1::CertificateSigningRequest,
        core::v1::{ConfigMap, Node},
    },
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};

use crate::{
    joining::{CONTROL_PLANE, JOIN_KEY, LEFT_NAMESPACE, NODE_TOKENS, SERVER_TOKENS},
    writes::if_found,
};

/// Returns the reason to deny a request from a node that has left the cluster. Left pending, the request would be
/// approved when the name is released, and its certificate would be newer than the node's revocation.
pub(super) async fn departure(
    client: &Client,
    object: &CertificateSigningRequest,
) -> Result<Option<String>, Error> {
    let requester = object.spec.username.as_deref().and_then(identity::node_in);
    let Some(name) = requester.filter(|name| api::names::is_dns_subdomain(name)) else { return Ok(None) };
    let left = client.find_protected::<ConfigMap>(&DEPARTED_NODES, LEFT_NAMESPACE, name).await?;
    Ok(left.map(|_| format!("node {name} has left the cluster")))
}

/// Returns the reason to deny an authorized request for a client certificate, or `None` to approve it.
pub(super) async fn denial_reason(
    client: &Client,
    object: &CertificateSigningRequest,
    request: &SigningRequest,
) -> Result<Option<String>, Error> {
    let name = identity::node_in(&request.subject.common_name).unwrap_or_default();
    let is_in = |group: &str| object.spec.groups.iter().flatten().any(|of| of == group);
    if is_in(NODE_TOKENS) {
        reserve(client, &joining(name, request, is_in(SERVER_TOKENS))).await
    } else {
        // A renewal needs no Node, which a node could recreate.
        Ok(None)
    }
}

/// Builds the Node for a joining machine. If the machine joined with a server token, the Node gets the
/// control plane label, which allows its serving certificate to include a server's address.
fn joining(name: &str, request: &SigningRequest, is_server: bool) -> Node {
    let metadata = ObjectMeta {
        name: Some(name.to_owned()),
        annotations: Some(
            [
                (JOIN_KEY.to_owned(), STANDARD.encode(&request.public_key)),
                (RESERVED.to_owned(), String::new()),
            ]
            .into(),
        ),
        labels: is_server.then(|| [(CONTROL_PLANE.to_owned(), String::new())].into()),
        ..ObjectMeta::default()
    };
    Node { metadata, ..Node::default() }
}

/// Reserves a node name by creating the Node, which succeeds for only one requester. A retry with the same
/// public key also succeeds.
async fn reserve(client: &Client, node: &Node) -> Result<Option<String>, Error> {
    let name = refs::name(node);
    if !api::names::is_dns_subdomain(name) {
        return Ok(Some(format!("{name:?} is not a valid node name")));
    }
    let key = |node: &Node| annotation(&node.metadata, JOIN_KEY).map(str::to_owned);
    // Do not reuse the name of a node that has left the cluster. That machine may still have its certificate
    // and could impersonate the new node.
    let left = client.find_protected::<ConfigMap>(&DEPARTED_NODES, LEFT_NAMESPACE, name).await?;
    if left.as_ref().is_some_and(|left| annotation(&left.metadata, JOIN_KEY) != key(node).as_deref()) {
        return Ok(Some(format!(
            "node name {name} was used by another machine, which may still have its certificate: \
             choose another name with --name. If that machine is erased or trusted, release the name with \
             `kubectl -n {LEFT_NAMESPACE} delete configmap {name}`"
        )));
    }
    let stored = match client.create(node).await {
        Err(error) if error.is_already_exists() => client.all::<Node>().get(name).await?,
        result => result?,
    };
    if key(&stored) != key(node) {
        return Ok(Some(name_in_use(&stored)));
    }
    let Some(left) = left else { return Ok(None) };
    if_found(client.delete_seen(&*left).await)?;
    Ok(None)
}

/// Suggests deleting the Node only if its machine has stopped responding.
fn name_in_use(node: &Node) -> String {
    let name = refs::name(node);
    let mut conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let replacement = match conditions.any(|of| of.type_ == "Ready" && of.status == "Unknown") {
        true => format!("delete the Node and its pods with `kubectl delete node {name}`"),
        false => "power it off, and try again in a minute".to_owned(),
    };
    format!(
        "node {name} already exists: choose another name with --name, or change this machine's host name. \
         Only if this machine replaces that one, {replacement}"
    )
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn only_a_silent_node_is_suggested_for_deletion() {
        for (ready, is_suggested) in [("True", false), ("False", false), ("Unknown", true)] {
            let node = json!({"status": {"conditions": [{"type": "Ready", "status": ready}]}});
            assert_eq!(name_in_use(&from_value(node).unwrap()).contains("kubectl delete"), is_suggested);
        }
    }
}
