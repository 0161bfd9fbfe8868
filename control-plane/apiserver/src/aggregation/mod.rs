//! API aggregation: group versions, such as `metrics.k8s.io`, that an APIService delegates to an in-cluster
//! Service.
//!
//! ```text
//!   request --authenticate, authorize--> is there an APIService with a service? --yes--> proxy, with the user in headers
//!                                             |                                             ^
//!                                             no --> registry            availability ------'  probes each one every 30 seconds
//! ```
//!
//! The extension server trusts the headers that identify the user because the connection presents a client
//! certificate from the dedicated front-proxy CA ([`identity`]). It reads that CA from the standard ConfigMap
//! `kube-system/extension-apiserver-authentication`.

mod availability;
mod discovery;
mod identity;
pub mod openapi;
mod proxy;
mod registration;

use std::{collections::BTreeMap, sync::Arc};

use api::GroupVersionResource;
use arc_swap::ArcSwap;
use parking_lot::Mutex;
use registry::Registry;
use serde_json::Value;

pub use availability::{catch_up, follow};
pub use discovery::{Priority, priorities, resources};
pub(crate) use proxy::{call, get, serve};

use self::identity::FrontProxy;
use crate::{
    dialer::Dialer,
    limits,
    webhook::{Connector, Service, lru::LruCache},
};

/// Clients, discovery cache and availability state for extension servers.
pub struct Aggregator {
    registry: Registry,
    connector: Connector,
    /// One HTTP client, with its own connection pool, per extension server.
    clients: LruCache<Backend, http_client::Client>,
    /// The front-proxy certificate, loaded or created at startup. No requests are sent until it is set.
    identity: ArcSwap<Option<FrontProxy>>,
    /// The result of the last probe of each extension server, by group and version.
    discovered: Mutex<BTreeMap<(String, String), DiscoveryResult>>,
    /// The availability and outage counts of each existing APIService, by name.
    outages: Mutex<BTreeMap<String, availability::Outages>>,
}

/// The result of probing an extension server.
struct DiscoveryResult {
    /// The revision of the APIService at the time of the probe.
    revision: i64,
    /// Whether the availability check passed.
    is_available: bool,
    /// The resources of the group version as aggregated discovery entries, if the server lists them.
    resources: Option<Arc<[Value]>>,
    /// The hash of the server's OpenAPI v3 document, if any.
    openapi_v3: Option<String>,
}

/// Connection settings for the extension server of one group version.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Backend {
    /// The Service that receives the requests.
    pub service: Service,
    /// PEM CA bundle that verifies the serving certificate. If empty, the system roots are used.
    pub bundle: Vec<u8>,
    /// Skips verification of the serving certificate.
    pub insecure: bool,
}

impl Aggregator {
    /// Creates an aggregator that resolves Services through the registry.
    pub fn new(registry: &Registry, dialer: Arc<Dialer>) -> Self {
        Self {
            registry: registry.clone(),
            connector: Connector::new(registry, dialer),
            clients: LruCache::new(limits::AGGREGATED_CLIENTS_MAX),
            identity: ArcSwap::from_pointee(None),
            discovered: Mutex::default(),
            outages: Mutex::default(),
        }
    }
}

/// Extracts the group and version from a path under `/apis`.
fn group_version(path: &str) -> Option<(&str, &str)> {
    let mut segments = path.strip_prefix("/apis/")?.split('/');
    Some((segments.next()?, segments.next().filter(|version| !version.is_empty())?))
}

fn api_services() -> GroupVersionResource {
    GroupVersionResource::new("apiregistration.k8s.io", "v1", "apiservices")
}

/// The only built-in group that an APIService may override, so that an installed metrics-server takes
/// precedence.
const OVERRIDABLE_GROUP: &str = "metrics.k8s.io";

/// An extension server and its last known availability.
#[derive(Clone, Debug)]
pub struct ExtensionServer {
    /// The server's connection settings.
    pub backend: Backend,
    /// Whether the last probe succeeded; false before the first probe. While this is false, requests fail
    /// immediately.
    pub is_available: bool,
}

/// Returns the extension server for a path, or `None` if the path is served locally.
pub fn extension_server(registry: &Registry, path: &str) -> Option<ExtensionServer> {
    let (group, version) = group_version(path)?;
    server_of(registry, group, version)
}

/// Returns the aggregated API server that serves a group version, if any. It takes precedence over CRDs.
pub fn server_of(registry: &Registry, group: &str, version: &str) -> Option<ExtensionServer> {
    let catalog = registry.catalog();
    let mut built_in = catalog.rows().iter().filter(|row| !row.is_custom());
    if group.is_empty()
        || group != OVERRIDABLE_GROUP && built_in.any(|row| row.group == group && row.version == version)
    {
        return None;
    }
    let found = registry.cached(&api_services())?.get("", &format!("{version}.{group}"))?.clone();
    // Every request for a custom resource gets here, so its local APIService is not parsed.
    if registration::is_managed(&found) {
        return None;
    }
    let api_service = api::json::trusted::from_slice(&found.json.bytes()).ok()?;
    Some(ExtensionServer { backend: read(&api_service)?, is_available: is_available(&api_service) })
}

fn is_available(api_service: &Value) -> bool {
    let conditions = api_service.pointer("/status/conditions").and_then(Value::as_array);
    conditions
        .into_iter()
        .flatten()
        .any(|condition| condition["type"] == "Available" && condition["status"] == "True")
}

fn read(api_service: &Value) -> Option<Backend> {
    use base64::{Engine as _, engine::general_purpose::STANDARD};
    let spec = api_service.get("spec")?;
    let service = spec.get("service").filter(|service| service.is_object())?;
    let text = |field: &str| service.get(field).and_then(Value::as_str).unwrap_or_default().to_owned();
    let port = service.get("port").and_then(Value::as_u64).and_then(|port| u16::try_from(port).ok());
    let bundle = spec.get("caBundle").and_then(Value::as_str).unwrap_or_default();
    Some(Backend {
        service: Service { namespace: text("namespace"), name: text("name"), port: port.unwrap_or(443) },
        bundle: STANDARD.decode(bundle).unwrap_or_default(),
        insecure: spec.get("insecureSkipTLSVerify") == Some(&Value::Bool(true)),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_api_service_without_a_service_is_local() {
        assert_eq!(read(&json!({"spec": {"group": "apps", "version": "v1"}})), None);
        let metrics = json!({"spec": {"service": {"name": "metrics", "namespace": "kube-system"}, "insecureSkipTLSVerify": true}});
        let backend = read(&metrics).unwrap();
        assert_eq!((backend.service.port, backend.insecure), (443, true));
    }
}
