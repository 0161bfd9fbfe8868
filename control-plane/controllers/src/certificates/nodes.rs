//! Automatic approval of nodes' CSRs.
//!
//! What nodes may have certified without asking people: a name that is free, or that they still have.
//!
//! Upstream's approver gives the holder of a bootstrap token any name.

use std::sync::Arc;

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
    writes::{delete_seen, if_found},
};

/// Why a request for a client certificate is denied although its author may make such requests; `None` if it is to be approved.
pub(super) async fn objection(
    client: &Client,
    object: &CertificateSigningRequest,
    request: &SigningRequest,
) -> Result<Option<String>, Error> {
    let name = identity::node_in(&request.subject.common_name).unwrap_or_default();
    let is_in = |group: &str| object.spec.groups.iter().flatten().any(|of| of == group);
    if is_in(NODE_TOKENS) {
        reserve(client, &joining(name, request, is_in(SERVER_TOKENS))).await
    } else if object.spec.username.as_ref() == Some(&request.subject.common_name) {
        // A node renews its own. An agent whose Node was deleted registers again, unless its departure is recorded.
        let node = client.find::<Node>("", name).await?;
        Ok(node.is_none().then(|| no_node(name)))
    } else {
        Ok(None)
    }
}

/// The Node of a machine that joins. Who has the token of a server may run a node at the address of a server.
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

/// Makes the Node, which only one of all who ask for a name can do. The same key may ask again.
async fn reserve(client: &Client, node: &Node) -> Result<Option<String>, Error> {
    let name = refs::name(node);
    if !api::names::is_dns_subdomain(name) {
        return Ok(Some(format!("{name:?} cannot be the name of a node")));
    }
    let key = |node: &Node| annotation(&node.metadata, JOIN_KEY).map(str::to_owned);
    // A machine that has left may have kept its certificate, and could pass for the next one of its name.
    let left = client.find::<ConfigMap>(LEFT_NAMESPACE, name).await?;
    let left = left.and_then(|map| client::protected::accept(&DEPARTED_NODES, Arc::new(map)));
    if left.as_ref().is_some_and(|left| annotation(&left.metadata, JOIN_KEY) != key(node).as_deref()) {
        return Ok(Some(format!(
            "another machine was the node {name} and may still have its certificate: choose another name, or free this one \
             with `kubectl -n {LEFT_NAMESPACE} delete configmap {name}`"
        )));
    }
    let stored = match client.create(node).await {
        Err(error) if error.is_already_exists() => client.get::<Node>("", name).await?,
        made => made?,
    };
    if key(&stored) != key(node) {
        return Ok(Some(format!(
            "the cluster has a node {name} already: choose another name, or remove that one with `kubectl delete node {name}`"
        )));
    }
    let Some(left) = left else { return Ok(None) };
    if_found(delete_seen(client, &*left).await)?;
    Ok(None)
}

pub(super) fn no_node(name: &str) -> String {
    format!("the cluster has no node {name}")
}
