//! Decides which addresses are automatically approved in a node's serving certificate. Upstream requires
//! manual approval for all such requests.
//!
//! A certificate for another machine's address would let a node impersonate the current or a future owner of
//! that address. The addresses in a node's first certificate, one per IP family, are therefore recorded in a
//! Node annotation that the node cannot modify. Any other address is approved only if the request was sent
//! from that address.

use std::net::IpAddr;

use api::{
    certificates::{Name, SigningRequest},
    identity::{self, CERTIFIED_ADDRESSES, SOURCE_ADDRESS},
    protected::SERVERS,
};
use client::{Client, Error, refs, volumes::annotation};
use ipnet::IpNet;
use k8s_openapi::{
    api::{
        certificates::v1::CertificateSigningRequest, coordination::v1::Lease, core::v1::Node,
        networking::v1::ServiceCIDR,
    },
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use serde_json::json;

use crate::joining::{CONTROL_PLANE, SERVER_LEASE};

/// The owners of the cluster's addresses.
struct Owners {
    servers: Vec<IpAddr>,
    nodes: Vec<Node>,
    /// The pod and service CIDRs.
    ranges: Vec<IpNet>,
}

/// The outcome of a request for automatic approval.
pub(super) enum Decision {
    Approve,
    /// Another approver may know more, and a denial would be final.
    Abstain,
    Deny(String),
}

/// Decides on a request, and records approved addresses on the Node. Must not be called concurrently.
pub(super) async fn claim(
    client: &Client,
    object: &CertificateSigningRequest,
    request: &SigningRequest,
    pod_ranges: &[IpNet],
) -> Result<Decision, Error> {
    let name = identity::node_in(&request.subject.common_name).unwrap_or_default();
    let address =
        |name: &Name| if let Name::Address(address) = name { Some(address.to_canonical()) } else { None };
    let Some(requested) = request.names.iter().map(address).collect::<Option<Vec<IpAddr>>>() else {
        return Ok(Decision::Deny("only IP addresses are allowed".to_owned()));
    };
    let Some(own) = &client.all::<Node>().get_opt(name).await? else { return Ok(Decision::Abstain) };
    let known = certified_addresses(&own.metadata);
    if has_two_new_of_a_family(&requested, &known) {
        return Ok(Decision::Abstain);
    }
    let source = object.spec.extra.as_ref().and_then(|extra| parse(extra.get(SOURCE_ADDRESS)?.first()?));
    let leases = client.list_protected::<Lease>(&SERVERS, &format!("{SERVER_LEASE}=true")).await?;
    let services =
        client.all::<ServiceCIDR>().list().await?.into_iter().filter_map(|range| range.spec?.cidrs).flatten();
    let owners = Owners {
        servers: leases.iter().flat_map(|lease| certified_addresses(&lease.metadata)).collect(),
        nodes: client.all::<Node>().list().await?,
        ranges: services.filter_map(|range| range.parse().ok()).chain(pod_ranges.iter().copied()).collect(),
    };
    if let Some(why) = owners.denial_reason(own, &requested, source) {
        return Ok(Decision::Deny(why));
    }
    if requested.iter().any(|address| !known.contains(address)) {
        let all = requested.iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
        let patch = json!({"metadata": {"uid": refs::uid(own), "annotations": {CERTIFIED_ADDRESSES: all}}});
        client.all::<Node>().merge(name, &patch).await?;
    }
    Ok(Decision::Approve)
}

fn has_two_new_of_a_family(requested: &[IpAddr], known: &[IpAddr]) -> bool {
    let new = || requested.iter().filter(|address| !known.contains(address));
    new().filter(|address| address.is_ipv4()).count() > 1
        || new().filter(|address| address.is_ipv6()).count() > 1
}

impl Owners {
    /// Returns the reason to deny node `own` a certificate for these addresses. `source` is the source
    /// address of the request.
    fn denial_reason(&self, own: &Node, requested: &[IpAddr], source: Option<IpAddr>) -> Option<String> {
        let (name, known, own_reports) =
            (refs::name(own), certified_addresses(&own.metadata), reported_addresses(own));
        let is_trusted =
            own.metadata.labels.as_ref().is_some_and(|labels| labels.contains_key(CONTROL_PLANE));
        let allow = |address: &IpAddr| {
            format!(
                "if it belongs to this node, run `kubectl annotate --overwrite node {name} \
                 {CERTIFIED_ADDRESSES}={address}`"
            )
        };
        requested.iter().find_map(|address| {
            if !is_trusted && (address.is_loopback() || self.servers.contains(address)) {
                return Some(format!(
                    "{address} is an address of a server: correct the node's address. Only if the node runs on that \
                     server, trust it with `kubectl label node {name} {CONTROL_PLANE}=`"
                ));
            }
            if known.contains(address) {
                return None;
            }
            if address.is_unspecified() || address.is_multicast() || self.ranges.iter().any(|range| range.contains(address)) {
                return Some(format!("{address} cannot be the address of a node; {}", allow(address)));
            }
            // Any node can list any address in its status. If this request was sent from the address, ignore
            // other nodes that merely list it.
            let is_proven = source == Some(*address);
            let has_it = |node: &&Node| certified_addresses(&node.metadata).contains(address) || !is_proven && reported_addresses(node).contains(address);
            if let Some(other) = self.nodes.iter().filter(|node| refs::name(*node) != name).find(has_it) {
                return Some(format!("{address} is the address of node {}; {}", refs::name(other), allow(address)));
            }
            let is_first = known.is_empty() && (own_reports.is_empty() || own_reports.contains(address));
            if !(is_first || is_proven) {
                return Some(format!("{address} is not known as an address of node {name}; {}", allow(address)));
            }
            None
        })
    }
}

fn certified_addresses(metadata: &ObjectMeta) -> Vec<IpAddr> {
    annotation(metadata, CERTIFIED_ADDRESSES).unwrap_or_default().split(',').filter_map(parse).collect()
}

fn reported_addresses(node: &Node) -> Vec<IpAddr> {
    let addresses = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
    addresses.filter_map(|one| parse(&one.address)).collect()
}

fn parse(text: &str) -> Option<IpAddr> {
    text.trim().parse::<IpAddr>().ok().map(|address| address.to_canonical())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(name: &str, reports: &[&str], certified: &str) -> Node {
        let addresses: Vec<_> =
            reports.iter().map(|address| json!({"type": "InternalIP", "address": address})).collect();
        let labels = if name == "server" { json!({CONTROL_PLANE: ""}) } else { json!({}) };
        let metadata =
            json!({"name": name, "labels": labels, "annotations": {CERTIFIED_ADDRESSES: certified}});
        serde_json::from_value(json!({"metadata": metadata, "status": {"addresses": addresses}})).unwrap()
    }

    #[test]
    fn a_node_gets_certificates_for_its_own_addresses_only() {
        let nodes = vec![
            node("new", &[], ""),
            node("server", &[], ""),
            node("old", &["10.0.0.11"], ""),
            node("known", &["10.0.0.12"], "10.0.0.12"),
            node("liar", &["::ffff:10.0.0.12", "10.0.0.14"], "10.0.0.13"),
        ];
        let owners = Owners {
            servers: vec![[10, 0, 0, 1].into()],
            nodes,
            ranges: vec!["10.96.0.0/16".parse().unwrap()],
        };
        for (name, requested, source, expect) in [
            ("new", "10.0.0.50,fd00::50", "", ""),
            ("new", "::ffff:10.0.0.1", "", "address of a server"),
            ("new", "127.0.0.2", "127.0.0.2", "address of a server"),
            ("new", "0.0.0.0", "", "cannot be"),
            ("new", "10.96.0.10", "", "cannot be"),
            ("new", "10.0.0.11", "", "address of node old"),
            ("new", "10.0.0.13", "10.0.0.13", "address of node liar"),
            ("new", "10.0.0.14", "10.0.0.14", ""),
            ("server", "10.0.0.1", "", ""),
            ("old", "10.0.0.11", "", ""),
            ("old", "10.0.0.50", "10.0.0.11", "not known as"),
            ("known", "10.0.0.12", "", ""),
            ("known", "10.0.0.50", "10.0.0.50", ""),
            ("liar", "10.0.0.14", "10.0.0.13", "not known as"),
        ] {
            let own = owners.nodes.iter().find(|node| refs::name(*node) == name).unwrap();
            let addresses: Vec<IpAddr> = requested.split(',').filter_map(parse).collect();
            let why = owners.denial_reason(own, &addresses, parse(source)).unwrap_or_default();
            assert!(why.contains(expect) && why.is_empty() == expect.is_empty(), "{name} {requested}: {why}");
        }
    }

    #[tokio::test]
    async fn a_request_without_a_node_or_for_two_addresses_of_a_family_stays_pending() {
        let client = Client::new(std::sync::Arc::new(client::fake::Objects::new()));
        client.create(&node("new", &[], "")).await.unwrap();
        for (name, requested, is_pending) in [
            ("absent", "10.0.0.50", true),
            ("new", "10.0.0.50,10.0.0.51", true),
            ("new", "10.0.0.50,fd00::50", false),
        ] {
            let pem = super::super::tests::request(&identity::node_user(name), identity::NODES, &[]);
            let mut request = SigningRequest::read(pem.as_bytes()).unwrap();
            request.names = requested.split(',').filter_map(parse).map(Name::Address).collect();
            let decision =
                claim(&client, &CertificateSigningRequest::default(), &request, &[]).await.unwrap();
            assert_eq!(matches!(decision, Decision::Abstain), is_pending, "{name} {requested}");
        }
    }
}
