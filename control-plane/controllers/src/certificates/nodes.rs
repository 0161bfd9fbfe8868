//! What nodes may have certified without asking people: a name that is free or that they still have, and addresses that are their own.
//!
//! Upstream's approver gives the holder of a bootstrap token any name, and leaves all serving certificates to people.

use std::net::IpAddr;

use api::certificates::{Name, SigningRequest};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use client::{Client, Error, refs, typed::Deletion};
use k8s_openapi::{
    api::{
        certificates::v1::CertificateSigningRequest,
        coordination::v1::Lease,
        core::v1::{ConfigMap, Node},
    },
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};

use super::rules::{NODE_PREFIX, NODE_SERVER};
use crate::joining::{
    CERTIFIED_ADDRESSES, CONTROL_PLANE, JOIN_KEY, LEFT_NAMESPACE, NODE_TOKENS, SERVER_LEASE, SERVER_TOKENS,
};

/// Why a request is denied although its author may make such requests; `None` if it is to be approved.
pub(super) async fn objection(
    client: &Client,
    object: &CertificateSigningRequest,
    request: &SigningRequest,
) -> Result<Option<String>, Error> {
    let name = request.common_name.strip_prefix(NODE_PREFIX).unwrap_or_default();
    let is_in = |group: &str| object.spec.groups.iter().flatten().any(|of| of == group);
    if object.spec.signer_name == NODE_SERVER {
        let servers = client.list::<Lease>("kube-system", &format!("{SERVER_LEASE}=true")).await?;
        let nodes = client.list::<Node>("", "").await?;
        Ok(foreign_address(name, &request.names, &servers, &nodes))
    } else if is_in(NODE_TOKENS) {
        reserve(client, &joining(name, request, is_in(SERVER_TOKENS))).await
    } else if object.spec.username.as_ref() == Some(&request.common_name) {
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
        annotations: Some([(JOIN_KEY.to_owned(), STANDARD.encode(&request.public_key))].into()),
        labels: is_server.then(|| [(CONTROL_PLANE.to_owned(), String::new())].into()),
        ..ObjectMeta::default()
    };
    Node { metadata, ..Node::default() }
}

/// Makes the Node, which only one of all who ask for a name can do. The same key may ask again.
async fn reserve(client: &Client, node: &Node) -> Result<Option<String>, Error> {
    let name = refs::name(node);
    if !api::selector::is_dns_subdomain(name) {
        return Ok(Some(format!("{name:?} cannot be the name of a node")));
    }
    let key = |node: &Node| annotation(&node.metadata, JOIN_KEY).map(str::to_owned);
    // A machine that has left may have kept its certificate, and could pass for the next one of its name.
    let left = client.find::<ConfigMap>(LEFT_NAMESPACE, name).await?;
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
    match client.delete::<ConfigMap>(LEFT_NAMESPACE, name, &Deletion::of_uid(refs::uid(&left))).await {
        Err(error) if !error.is_not_found() => Err(error),
        Ok(()) | Err(_) => Ok(None),
    }
}

/// Says which of the addresses is another's. With a certificate for it, a node could pass for the API or for another node.
fn foreign_address(name: &str, asked: &[Name], servers: &[Lease], nodes: &[Node]) -> Option<String> {
    let Some(own) = nodes.iter().find(|node| refs::name(*node) == name) else {
        return Some(no_node(name));
    };
    let is_trusted = own.metadata.labels.as_ref().is_some_and(|labels| labels.contains_key(CONTROL_PLANE));
    asked.iter().find_map(|asked| {
        let Name::Address(address) = asked else { return Some("only addresses are certified".to_owned()) };
        let is = |text: &str| text.parse::<IpAddr>().is_ok_and(|other| other.to_canonical() == address.to_canonical());
        let certified = servers.iter().filter_map(|lease| annotation(&lease.metadata, CERTIFIED_ADDRESSES));
        let is_of_server = address.is_loopback() || certified.flat_map(|all| all.split(',')).any(is);
        if is_of_server && !is_trusted {
            return Some(format!(
                "{address} is an address of a server: allow that with `kubectl label node {name} {CONTROL_PLANE}=`"
            ));
        }
        let has_it = |node: &&Node| {
            let mut addresses = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
            addresses.any(|reported| is(&reported.address))
        };
        let other = nodes.iter().filter(|node| refs::name(*node) != name).find(has_it)?;
        Some(format!("{address} is the address of node {}", refs::name(other)))
    })
}

fn no_node(name: &str) -> String {
    format!("the cluster has no node {name}")
}

fn annotation<'a>(metadata: &'a ObjectMeta, key: &str) -> Option<&'a str> {
    metadata.annotations.as_ref()?.get(key).map(String::as_str)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn node(name: &str, address: &str, labels: Value) -> Node {
        let status = json!({"addresses": [{"type": "InternalIP", "address": address}]});
        serde_json::from_value(json!({"metadata": {"name": name, "labels": labels}, "status": status}))
            .unwrap()
    }

    #[test]
    fn a_node_gets_no_certificate_for_the_address_of_another() {
        let lease = json!({"metadata": {"annotations": {CERTIFIED_ADDRESSES: "10.0.0.1,10.96.0.1"}}});
        let servers = [serde_json::from_value(lease).unwrap()];
        let nodes = [
            node("n1", "10.0.0.11", json!({})),
            node("n2", "10.0.0.12", json!({})),
            node("s2", "10.0.0.2", json!({CONTROL_PLANE: ""})),
        ];
        let refused = |name: &str, address: &str| {
            foreign_address(name, &[Name::Address(address.parse().unwrap())], &servers, &nodes)
        };
        assert_eq!(refused("n1", "10.0.0.11"), None);
        assert_eq!(refused("n1", "10.0.0.99"), None);
        assert_eq!(refused("s2", "10.0.0.1"), None);
        assert_eq!(refused("n1", "10.0.0.12").unwrap(), "10.0.0.12 is the address of node n2");
        assert_eq!(refused("n3", "10.0.0.13").unwrap(), "the cluster has no node n3");
        for of_server in ["10.0.0.1", "10.96.0.1", "127.0.0.1", "::ffff:10.0.0.1"] {
            assert!(refused("n1", of_server).unwrap().contains("address of a server"), "{of_server}");
        }
    }
}
