//! Aggregated API servers: groups and versions that an APIService gives to a service of the cluster, such as `metrics.k8s.io`.
//!
//! ```text
//!   request --authenticate, authorize--> is there an APIService with a service? --yes--> proxy, with the user in headers
//!                                             |                                             ^
//!                                             no --> registry            availability ------'  asks each of them twice a minute
//! ```
//!
//! The server behind believes the headers because the connection shows a certificate of a CA that signs nothing else
//! ([`identity`]). It finds that CA in the ConfigMap `kube-system/extension-apiserver-authentication`, as every extension server does.

mod availability;
mod clients;
mod discovery;
mod identity;
pub mod openapi;
mod proxy;

use std::{collections::BTreeMap, sync::Arc};

use api::GroupVersionResource;
use arc_swap::ArcSwap;
use parking_lot::Mutex;
use registry::Registry;
use serde_json::Value;

pub use availability::{catch_up, follow};
pub use discovery::{group_versions, resources};
pub(crate) use proxy::{call, get, serve};

use self::{clients::Clients, identity::FrontProxy};
use crate::{
    dialer::Dialer,
    webhook::{Endpoints, Service},
};

/// What is known of aggregated API servers.
pub struct Aggregator {
    registry: Registry,
    clients: Clients,
    /// Read or made when the server starts; without it nobody is asked.
    identity: ArcSwap<Option<FrontProxy>>,
    /// What came of the last question to each server, by group and version.
    asked: Mutex<BTreeMap<(String, String), DiscoveryResult>>,
    /// How often each APIService that exists became unavailable, by its name and the reason; and whether it is now.
    outages: Mutex<BTreeMap<String, availability::Outages>>,
}

/// What came of asking an extension server.
struct DiscoveryResult {
    /// The revision of its APIService at that time.
    revision: i64,
    /// None if it did not answer.
    served: Option<Served>,
}

/// What an extension server says that it serves.
struct Served {
    /// Its `APIResourceList`.
    resources: Arc<Value>,
    /// The hash of its OpenAPI v3 document, if it has one.
    openapi_v3: Option<String>,
}

/// One group and version that somebody else serves.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Backend {
    /// Who answers.
    pub service: Service,
    /// CAs of its certificate, in PEM; empty for those of the system.
    pub bundle: Vec<u8>,
    /// Believe every certificate.
    pub insecure: bool,
}

impl Aggregator {
    /// Finds services through the registry.
    pub fn new(registry: &Registry, dialer: Arc<Dialer>) -> Self {
        Self {
            registry: registry.clone(),
            clients: Clients::new(Arc::new(Endpoints::new(registry.downgrade())), dialer),
            identity: ArcSwap::from_pointee(None),
            asked: Mutex::default(),
            outages: Mutex::default(),
        }
    }
}

/// Group and version of a path below `/apis`.
fn group_version(path: &str) -> Option<(&str, &str)> {
    let mut segments = path.strip_prefix("/apis/")?.split('/');
    Some((segments.next()?, segments.next().filter(|version| !version.is_empty())?))
}

/// The resource of APIServices.
fn api_services() -> GroupVersionResource {
    GroupVersionResource::new("apiregistration.k8s.io", "v1", "apiservices")
}

/// The one group of this server that an APIService may give to somebody else: who installs metrics-server wants its figures.
const YIELDED: &str = "metrics.k8s.io";

/// A server behind, and whether it answered when it was last asked.
#[derive(Clone, Debug)]
pub struct Elsewhere {
    /// Which one.
    pub backend: Backend,
    /// Not, until it has answered, and when it no longer does: then nobody waits for it.
    pub is_available: bool,
}

/// Who answers requests for a path, when it is not this server.
pub fn elsewhere(registry: &Registry, path: &str) -> Option<Elsewhere> {
    let (group, version) = group_version(path)?;
    server_of(registry, group, version)
}

/// The aggregated API server of a group version, if it has one.
pub fn server_of(registry: &Registry, group: &str, version: &str) -> Option<Elsewhere> {
    let is_ours = group.is_empty() || group != YIELDED && registry.catalog().has_version(group, version);
    if is_ours {
        return None;
    }
    let found = registry.cached(&api_services())?.get("", &format!("{version}.{group}"))?.clone();
    let api_service = serde_json::from_slice(&found.json.bytes()).ok()?;
    Some(Elsewhere { backend: read(&api_service)?, is_available: is_available(&api_service) })
}

fn is_available(api_service: &Value) -> bool {
    let conditions = api_service.pointer("/status/conditions").and_then(Value::as_array);
    conditions.into_iter().flatten().any(|told| told["type"] == "Available" && told["status"] == "True")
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
    fn an_api_service_without_a_service_is_this_servers() {
        assert_eq!(read(&json!({"spec": {"group": "apps", "version": "v1"}})), None);
        let metrics = json!({"spec": {"service": {"name": "metrics", "namespace": "kube-system"}, "insecureSkipTLSVerify": true}});
        let backend = read(&metrics).unwrap();
        assert_eq!((backend.service.port, backend.insecure), (443, true));
    }
}
