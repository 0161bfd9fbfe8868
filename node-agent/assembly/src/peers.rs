//! Configures a node's pod network with the addresses and pod CIDRs of the other nodes.

use std::{path::Path, time::Duration};

use api::identity::BUILT_IN_NETWORK;
use base64::{Engine as _, engine::general_purpose::STANDARD};
use client::{
    Client, Informers,
    error::chain,
    peers::{Peers, WIREGUARD_PUBLIC_KEY},
};
use k8s_openapi::api::core::v1::Node;
use network::pod::{Peer, PodNetwork};
use operations::files::write_private;
use tokio::time::Instant;
use tracing::warn;

use crate::{Error, Options};

/// Route resync interval, for changes that the pod network does not watch, such as a new route to a node.
const RESYNC: Duration = Duration::from_secs(30);

/// Maintains routes to the pods on other nodes. Returns only if a CNI plugin is responsible for them.
pub(crate) async fn follow(own: &str, network: &PodNetwork, informers: &Informers) {
    let Some(network) = network.built_in() else { return };
    let nodes = Peers::follow(informers);
    let mut changes = nodes.changes();
    nodes.wait_synced().await;
    let (mut tried, mut due, mut backoff) = (None, Instant::now(), retry::REQUEST.up_to(RESYNC).backoff());
    loop {
        let others = nodes.list().into_iter().filter(|node| node.metadata.name.as_deref() != Some(own));
        let mut wanted: Vec<Peer> = others.filter_map(|node| peer(&node)).collect();
        wanted.sort();
        if tried.as_ref() != Some(&wanted) || Instant::now() >= due {
            match network.set_peers(wanted.clone()).await {
                Ok(()) => {
                    backoff.reset();
                    due = Instant::now() + RESYNC;
                }
                Err(why) => {
                    warn!(error = chain(&why), "routes to other nodes could not be set");
                    due = Instant::now() + backoff.next_delay();
                }
            }
            tried = Some(wanted);
        }
        tokio::select! {
            () = tokio::time::sleep_until(due) => {}
            _ = changes.next_batch() => {}
        }
    }
}

/// If WireGuard is enabled, generates the key if missing, creates the device, and returns the public key.
pub(crate) async fn start_wireguard(
    options: &Options,
    network: &PodNetwork,
) -> Result<Option<String>, Error> {
    let Some(network) = network.built_in() else {
        let why = "WireGuard cannot be used with a CNI configuration: use the plugin's encryption";
        return options.wireguard().map_or(Ok(None), |_| Err(Error::options(why)));
    };
    if let Some(settings) = options.wireguard().filter(|settings| !settings.key_file.exists()) {
        create_key(&settings.key_file).map_err(Error::network)?;
    }
    network.start_wireguard().await.map_err(Error::network)
}

/// Writes a new private key for WireGuard.
pub(crate) fn create_key(file: &Path) -> Result<(), operations::files::FileError> {
    let mut key: [u8; 32] = rand::random();
    // Clamp the key as in RFC 7748, so that it matches the key that the WireGuard device reports.
    key[0] &= 0xf8;
    key[31] = (key[31] & 0x7f) | 0x40;
    write_private(file, STANDARD.encode(key).as_bytes())
}

/// Maintains the WireGuard key and the [`BUILT_IN_NETWORK`] label on the Node, even if it is recreated. Never
/// returns.
pub(crate) async fn publish(
    own: &str,
    key: Option<&str>,
    is_built_in: bool,
    client: &Client,
    informers: &Informers,
) {
    let nodes = Peers::follow(informers);
    let mut changes = nodes.changes();
    loop {
        let mut patch =
            serde_json::json!({"metadata": {"labels": {BUILT_IN_NETWORK: is_built_in.then_some("true")}}});
        if let Some(key) = key {
            patch["metadata"]["annotations"][WIREGUARD_PUBLIC_KEY] = key.into();
        }
        let node = nodes.list().into_iter().find(|node| node.metadata.name.as_deref() == Some(own));
        let is_outdated = node.is_some_and(|node| {
            node.metadata.labels.iter().any(|labels| labels.contains_key(BUILT_IN_NETWORK)) != is_built_in
                || key.is_some() && public_key(&node) != key
        });
        if is_outdated && let Err(why) = client.all::<Node>().merge(own, &patch).await {
            warn!(error = chain(&why), "the node's network settings could not be published");
        }
        _ = tokio::time::timeout(RESYNC, changes.next_batch()).await;
    }
}

fn public_key(node: &Node) -> Option<&str> {
    node.metadata.annotations.as_ref()?.get(WIREGUARD_PUBLIC_KEY).map(String::as_str)
}

/// Converts a Node to a network peer. Returns `None` if the node has no pod network to route to.
pub(crate) fn peer(node: &Node) -> Option<Peer> {
    let spec = node.spec.as_ref()?;
    let ranges = spec.pod_cidrs.clone().or_else(|| Some(vec![spec.pod_cidr.clone()?]))?;
    let addresses = node.status.as_ref()?.addresses.iter().flatten().filter(|one| one.type_ == "InternalIP");
    Some(Peer {
        public_key: public_key(node).map(str::to_owned),
        addresses: addresses.filter_map(|one| one.address.parse().ok()).collect(),
        pod_cidrs: ranges.iter().filter_map(|range| range.parse().ok()).collect(),
    })
}
