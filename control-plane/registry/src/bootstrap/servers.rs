//! The built-in Services `default/kubernetes`, with its endpoints, and `kube-system/kube-dns`. Neither exists
//! if Services are not served.

use std::net::{IpAddr, SocketAddr};

use api::{Reason, Status, objects::Target};
use async_recursion::async_recursion as boxed;
use serde_json::{Value, json};

use super::{create_missing, replace, target_of, unless_refused, write_options};
use crate::{Apis, Caller, PatchBody, Registry, tree::set};

const NAME: &str = "kubernetes";
const NAMESPACE: &str = "default";
const DEFAULT_PORT: u16 = api::listeners::API_SERVER.port;

/// Creates the Service `default/kubernetes` for servers that listen on `port`.
#[boxed]
pub async fn publish_api(registry: &Registry, port: u16) -> Result<(), Status> {
    if registry.options().apis == Apis::Generic {
        return Ok(());
    }
    create_absent(registry, service(registry, port)).await
}

/// Publishes the addresses of the live servers as the endpoints of `default/kubernetes`. They must share one
/// IP family. The first endpoint's port is used for all.
#[boxed]
pub async fn publish_servers(registry: &Registry, endpoints: &[SocketAddr]) -> Result<(), Status> {
    if registry.options().apis == Apis::Generic {
        return Ok(());
    }
    let port = endpoints.first().map_or(DEFAULT_PORT, SocketAddr::port);
    create_missing(registry, service(registry, port)).await?;
    let mut addresses: Vec<IpAddr> = endpoints.iter().map(SocketAddr::ip).collect();
    addresses.sort_unstable();
    addresses.dedup();
    put(registry, slice(&addresses, port)).await?;
    put(registry, legacy_endpoints(&addresses, port)).await
}

/// Republishes the Service `default/kubernetes` and its endpoints if one of them is missing or lists none of
/// the live servers. Smaller differences are left alone, because servers can disagree about which are live.
#[boxed]
pub async fn restore_servers(registry: &Registry, endpoints: &[SocketAddr]) -> Result<(), Status> {
    let Some(first) = endpoints.first().filter(|_| registry.options().apis != Apis::Generic) else {
        return Ok(());
    };
    publish_api(registry, first.port()).await?;
    // Loopback addresses are not valid endpoints.
    if first.ip().is_loopback() {
        return Ok(());
    }
    for object in [slice(&[], 0), legacy_endpoints(&[], 0)] {
        let stored = match registry.get(&target_of(registry, &object)?, "").await {
            Err(status) if status.is(Reason::NotFound) => String::new(),
            stored => String::from_utf8_lossy(&stored?).into_owned(),
        };
        if !endpoints.iter().any(|server| stored.contains(&format!("\"{}\"", server.ip()))) {
            return publish_servers(registry, endpoints).await;
        }
    }
    Ok(())
}

/// Creates the Service `kube-system/kube-dns`, which advertises the cluster DNS `address`. Every node serves
/// that address locally, so the Service has no endpoints and is labeled for service proxies to ignore.
#[boxed]
pub async fn publish_dns(registry: &Registry, address: IpAddr) -> Result<(), Status> {
    if registry.options().apis == Apis::Generic {
        return Ok(());
    }
    let labels = json!({"k8s-app": "kube-dns", "kubernetes.io/cluster-service": "true", "kubernetes.io/name": "KubeDNS",
        "service.kubernetes.io/service-proxy-name": "kontiki-dns"});
    let port = |name: &str, protocol: &str| json!({"name": name, "port": 53, "protocol": protocol, "targetPort": 53});
    let service = json!({"apiVersion": "v1", "kind": "Service",
        "metadata": {"name": "kube-dns", "namespace": "kube-system", "labels": labels},
        "spec": {"type": "ClusterIP", "clusterIP": address.to_string(), "ports": [port("dns", "UDP"), port("dns-tcp", "TCP")]}});
    create_absent(registry, service).await
}

/// Creates an object that the store lacks, such as a Service with a fixed cluster IP.
pub(super) async fn create_absent(registry: &Registry, object: Value) -> Result<(), Status> {
    let target = target_of(registry, &object)?;
    // Creating a Service a second time fails because its cluster IP is taken, not with `AlreadyExists`.
    // Check whether it exists first, and check again after a failure in case another server created it
    // concurrently.
    match registry.get(&target, "").await {
        Err(status) if status.is(Reason::NotFound) => {}
        found => return found.map(drop),
    }
    let created = create_missing(registry, object).await;
    if created.is_err() && registry.get(&target, "").await.is_ok() {
        return Ok(());
    }
    unless_refused(&target.name, created)
}

fn service(registry: &Registry, port: u16) -> Value {
    // For IPv6, `hosts()` starts with the network address, which a Service cannot use.
    let ranges = &registry.options().service_cidrs;
    let first = ranges.first().and_then(|cidr| cidr.hosts().find(|host| *host != cidr.network()));
    let mut service = json!({"apiVersion": "v1", "kind": "Service",
        "metadata": {"name": NAME, "namespace": NAMESPACE, "labels": {"component": "apiserver", "provider": NAME}},
        "spec": {"type": "ClusterIP", "sessionAffinity": "None",
            "ports": [{"name": "https", "port": 443, "protocol": "TCP", "targetPort": port}]}});
    if let Some(first) = first {
        set(&mut service, &["spec", "clusterIP"], first.to_string());
    }
    service
}

fn slice(addresses: &[IpAddr], port: u16) -> Value {
    let family = if addresses.first().is_some_and(IpAddr::is_ipv6) { "IPv6" } else { "IPv4" };
    let endpoints: Vec<Value> = addresses
        .iter()
        .map(|ip| json!({"addresses": [ip.to_string()], "conditions": {"ready": true}}))
        .collect();
    json!({"apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
        "metadata": {"name": NAME, "namespace": NAMESPACE, "labels": {"kubernetes.io/service-name": NAME}},
        "addressType": family, "endpoints": endpoints,
        "ports": [{"name": "https", "port": port, "protocol": "TCP"}]})
}

fn legacy_endpoints(addresses: &[IpAddr], port: u16) -> Value {
    let addresses: Vec<Value> = addresses.iter().map(|ip| json!({"ip": ip.to_string()})).collect();
    let subsets = match addresses.is_empty() {
        true => json!([]),
        false => {
            json!([{"addresses": addresses, "ports": [{"name": "https", "port": port, "protocol": "TCP"}]}])
        }
    };
    json!({"apiVersion": "v1", "kind": "Endpoints",
        "metadata": {"name": NAME, "namespace": NAMESPACE,
            "labels": {"endpointslice.kubernetes.io/skip-mirror": "true"}},
        "subsets": subsets})
}

/// Writes the Endpoints or the EndpointSlice. The Endpoints keep the labels and annotations that users added.
async fn put(registry: &Registry, object: Value) -> Result<(), Status> {
    let target: Target = target_of(registry, &object)?;
    let (server, options) = (Caller::server(), write_options());
    let written = if object["kind"] == "Endpoints" {
        registry.patch(&server, &target, PatchBody::Merge(object.clone()), &options).await
    } else {
        registry.update(&server, &target, object.clone(), &options).await
    };
    match written {
        Err(status) if status.is(Reason::NotFound) => create_missing(registry, object).await,
        Err(status) if status.is(Reason::Invalid) => {
            // The address type of a slice is immutable.
            let stored: Value = api::json::from_slice(&registry.get(&target, "").await?).unwrap_or_default();
            if stored["addressType"] == object["addressType"] {
                return Err(status);
            }
            replace(registry, &target, &stored, object).await
        }
        Err(status) => Err(status),
        Ok(_) => Ok(()),
    }
}
