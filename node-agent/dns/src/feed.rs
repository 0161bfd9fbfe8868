//! The agent's side of cluster DNS: watches the cluster and sends changes to the DNS server.
//!
//! The feed sends batches of the lines described in [`table`], each terminated by an empty line. The first
//! batch is a full snapshot. The server responds to each batch with its metrics, prefixed by a four-byte
//! big-endian length.

use std::{collections::BTreeSet, io, net::IpAddr, sync::Arc, time::Duration};

use async_recursion::async_recursion as boxed;
use client::{
    Informer, Informers, Object, ObjectKey,
    informer::{Changes, Selection},
    peers::Peers,
    protected::DNS,
};
use k8s_openapi::api::{
    core::v1::{ConfigMap, Namespace, Pod, Service},
    discovery::v1::EndpointSlice,
};
use serde_json::{Value, json};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::UnixStream,
    sync::watch,
    time::{sleep, timeout},
};

use crate::{
    config::Config,
    limits,
    table::{self, WireEndpoint, WirePort},
};

/// Watches the objects that cluster DNS needs. Cheap to clone.
#[derive(Clone)]
pub struct Feed {
    informers: Informers,
    node_name: String,
    metrics: watch::Sender<String>,
}

impl Feed {
    /// Creates a feed for the DNS server on `node_name`.
    pub fn new(informers: &Informers, node_name: &str) -> Self {
        Self {
            informers: informers.clone(),
            node_name: node_name.to_owned(),
            metrics: watch::Sender::new(String::new()),
        }
    }

    /// Appends the metrics that the DNS server last reported.
    pub fn write_metrics(&self, to: &mut String) {
        to.push_str(&self.metrics.borrow());
    }

    /// Keeps a [`Server`](crate::Server) up to date. Returns only if the server disconnects or stops
    /// responding.
    #[boxed]
    pub async fn run(&self, mut server: UnixStream) -> io::Result<()> {
        let selection = Selection::of_row(&DNS);
        let mut services = KindWatch::new(table::SERVICE, self.informers.get(), service);
        let mut slices = KindWatch::new(table::SLICE, self.informers.get(), slice);
        let mut namespaces =
            KindWatch::new(table::NAMESPACE, self.informers.get(), |_: &Namespace| Some(json!(true)));
        let mut maps = KindWatch::new(table::CONFIG, self.informers.select(selection), |map: &ConfigMap| {
            client::protected::accept(&DNS, Arc::new(map.clone())).map(|map| json!(map.data))
        });
        let mut pods: Option<KindWatch<Pod>> = None;
        let peers = Peers::follow(&self.informers);
        let mut peer_changes = peers.changes();
        let everything = async {
            peers.wait_synced().await;
            [
                nodes(&peers),
                services.all().await,
                slices.all().await,
                namespaces.all().await,
                maps.all().await,
            ]
            .concat()
        };
        let mut batch = tokio::select! {
            batch = everything => batch,
            _ = server.read_u8() => return Err(io::ErrorKind::ConnectionAborted.into()),
        };
        loop {
            batch.push('\n');
            let metrics = timeout(limits::SERVER_RESPONSE_TIMEOUT, exchange(&mut server, &batch)).await??;
            self.metrics.send_replace(metrics);
            if pods.is_none() && wants_autopath(&maps.informer) {
                let own = Selection::of_fields(&format!("spec.nodeName={}", self.node_name));
                pods = Some(KindWatch::new(table::POD, self.informers.select(own), pod));
            }
            batch = tokio::select! {
                batch = services.next() => batch,
                batch = slices.next() => batch,
                batch = namespaces.next() => batch,
                batch = maps.next() => batch,
                _ = peer_changes.next_batch() => nodes(&peers),
                Some(batch) = async { Some(pods.as_mut()?.next().await) } => batch,
                () = sleep(limits::METRICS_INTERVAL) => String::new(),
                _ = server.read_u8() => return Err(io::ErrorKind::ConnectionAborted.into()),
            };
        }
    }
}

/// Sends a batch of changes to the DNS server and reads its metrics in response. The response is untrusted,
/// because that server parses input from pods.
async fn exchange(server: &mut UnixStream, batch: &str) -> io::Result<String> {
    server.write_all(batch.as_bytes()).await?;
    let length = server.read_u32().await?;
    if length > limits::METRICS_BYTES_MAX {
        return Err(io::Error::other(format!("metrics of {length} bytes are too long")));
    }
    let mut metrics = vec![0; length as usize];
    server.read_exact(&mut metrics).await?;
    String::from_utf8(metrics).map_err(io::Error::other)
}

fn wants_autopath(maps: &Informer<ConfigMap>) -> bool {
    let map = maps.protected(&DNS);
    map.and_then(|map| Config::read(map.data.as_ref()?).ok()).is_some_and(|config| config.autopath)
}

/// Watches one kind and encodes its changes in the line protocol that updates the DNS server.
struct KindWatch<K> {
    kind: &'static str,
    informer: Informer<K>,
    changes: Changes,
    /// Encodes an object, or returns `None` if it is irrelevant to DNS.
    value: fn(&K) -> Option<Value>,
}

impl<K: Object> KindWatch<K> {
    fn new(kind: &'static str, informer: Informer<K>, value: fn(&K) -> Option<Value>) -> Self {
        Self { kind, changes: informer.changes(), informer, value }
    }

    async fn all(&mut self) -> String {
        self.informer.wait_synced().await;
        timeout(Duration::ZERO, self.next()).await.unwrap_or_default()
    }

    /// Waits for the next changes. Cancel-safe.
    async fn next(&mut self) -> String {
        let keys: BTreeSet<ObjectKey> = self.changes.next_batch().await;
        let mut lines = String::new();
        for key in keys {
            let value = self.informer.get(&key).and_then(|object| (self.value)(&object));
            let key = table::key(self.kind, &key.namespace, &key.name);
            lines.push_str(&Value::Array(vec![key.into(), value.unwrap_or_default()]).to_string());
            lines.push('\n');
        }
        lines
    }
}

/// Builds the update for the DNS server that lists the internal addresses of all nodes.
fn nodes(peers: &Peers) -> String {
    let mut by_name = serde_json::Map::new();
    for node in peers.list() {
        let addresses = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
        let internal = addresses.filter(|one| one.type_ == "InternalIP");
        let ips: Vec<IpAddr> =
            internal.filter_map(|one| one.address.parse().ok()).take(limits::NODE_ADDRESSES_MAX).collect();
        by_name.insert(node.metadata.name.clone().unwrap_or_default(), json!(ips));
    }
    format!("{}\n", json!([table::key(table::NODES, "", ""), by_name]))
}

fn service(service: &Service) -> Option<Value> {
    let spec = service.spec.as_ref()?;
    let external = spec.external_name.as_ref().filter(|_| spec.type_.as_deref() == Some("ExternalName"));
    let is_headless = spec.cluster_ip.as_deref() == Some("None");
    let ips = spec.cluster_ips.as_deref().unwrap_or(spec.cluster_ip.as_slice());
    let ips: Vec<IpAddr> = ips.iter().filter_map(|ip| ip.parse().ok()).collect();
    let ports =
        spec.ports.iter().flatten().filter_map(|p| port(p.name.as_ref(), p.protocol.as_ref(), Some(p.port)));
    let ports: Vec<WirePort> = ports.collect();
    let owner = client::refs::controller_of(&service.metadata).filter(|owner| {
        owner.kind == "ServiceImport" && owner.api_version.starts_with("multicluster.x-k8s.io/")
    });
    let import = owner.map(|owner| &owner.name);
    (external.is_some() || is_headless || !ips.is_empty())
        .then(|| json!([external, is_headless, ips, ports, import]))
}

fn slice(slice: &EndpointSlice) -> Option<Value> {
    let service = slice.metadata.labels.as_ref()?.get("kubernetes.io/service-name")?;
    let ports =
        slice.ports.iter().flatten().filter_map(|p| port(p.name.as_ref(), p.protocol.as_ref(), p.port));
    let (ports, mut endpoints): (Vec<WirePort>, Vec<WireEndpoint>) = (ports.collect(), Vec::new());
    for endpoint in slice.endpoints.iter().flatten() {
        let is_ready = endpoint.conditions.as_ref().and_then(|c| c.ready).unwrap_or(true);
        for ip in endpoint.addresses.iter().filter_map(|ip| ip.parse().ok()) {
            endpoints.push((ip, endpoint.hostname.clone().filter(|name| !name.is_empty()), is_ready));
        }
    }
    let cluster = slice.metadata.labels.as_ref()?.get("multicluster.kubernetes.io/source-cluster");
    Some(json!([service, ports, endpoints, cluster]))
}

fn port(name: Option<&String>, protocol: Option<&String>, port: Option<i32>) -> Option<WirePort> {
    let protocol = protocol.map_or_else(|| "tcp".to_owned(), |p| p.to_ascii_lowercase());
    Some((name.cloned().unwrap_or_default(), protocol, u16::try_from(port?).ok()?))
}

/// Returns the IPs of a pod that uses the default search path. Skips terminated pods, whose IPs may have been
/// reused.
fn pod(pod: &Pod) -> Option<Value> {
    let (spec, status) = (pod.spec.as_ref()?, pod.status.as_ref()?);
    let is_usual = spec.host_network != Some(true)
        && spec.dns_config.is_none()
        && matches!(spec.dns_policy.as_deref(), None | Some("ClusterFirst"));
    let has_ended = matches!(status.phase.as_deref(), Some("Succeeded" | "Failed"));
    let ips: Vec<IpAddr> = status.pod_ips.iter().flatten().filter_map(|one| one.ip.parse().ok()).collect();
    (is_usual && !has_ended).then(|| json!(ips))
}
