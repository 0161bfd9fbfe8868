//! The server's view of the cluster, and the line protocol that the agent uses to update it. Performs no I/O.
//!
//! A line is the JSON array `[key, value]`, with the key `kind/namespace/name`. A null value removes the
//! entry. Agent and server are always the same binary.
//!
//! | kind | value |
//! |---|---|
//! | `service` | `[external name or null, is headless, [address], [port], the import that it is derived from or null]` |
//! | `slice` | `[service, [port], [[address, host name or null, is ready]], source cluster or null]` |
//! | `namespace` | `true` |
//! | `pod` | `[address]` of a local pod that uses the default search path |
//! | `nodes` | `{name: [address]}` of all nodes |
//! | `config` | the data of the ConfigMap |
//!
//! A port is `[name, protocol, number]`.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    net::IpAddr,
    sync::Arc,
};

use api::json::trusted::from_value;
use serde_json::Value;

use crate::{
    cluster_set, config,
    zone::{Endpoint, Port, Service, Source, address_label},
};

pub const SERVICE: &str = "service";
pub const SLICE: &str = "slice";
pub const NAMESPACE: &str = "namespace";
pub const POD: &str = "pod";
pub const NODES: &str = "nodes";
pub const CONFIG: &str = "config";

/// The key prefix for ServiceImports. They have no table entries of their own, and appear only in the
/// `by_service` index.
const IMPORT: &str = "import";

pub type WirePort = (String, String, u16);
pub type WireEndpoint = (IpAddr, Option<String>, bool);

pub fn key(kind: &str, namespace: &str, name: &str) -> String {
    format!("{kind}/{namespace}/{name}")
}

/// Services, endpoints, namespaces and pods.
#[derive(Default)]
pub struct Table {
    entries: HashMap<Arc<str>, Entry>,
    by_ip: BTreeSet<(IpAddr, Arc<str>)>,
    /// Maps each Service to its EndpointSlices, and each ServiceImport to its derived Service, by table key.
    by_service: BTreeSet<(String, Arc<str>)>,
    /// Whether the initial snapshot has arrived. Until then, a missing name may still exist.
    pub is_complete: bool,
}

enum Entry {
    Service { service: Service, import: Option<String> },
    Slice { service: String, ports: Arc<[Port]>, endpoints: Vec<WireEndpoint>, cluster: Option<String> },
    Namespace,
    Pod(Vec<IpAddr>),
    Nodes(BTreeMap<String, Vec<IpAddr>>),
    Config(BTreeMap<String, String>),
}

impl Table {
    pub fn apply(&mut self, line: &[u8]) -> serde_json::Result<()> {
        let (key, value): (String, Value) = api::json::trusted::from_slice(line)?;
        let (entry, key) = (Entry::decode(&key, value)?, Arc::<str>::from(key));
        if let Some(old) = self.entries.remove(&key) {
            for ip in old.addresses() {
                self.by_ip.remove(&(ip, key.clone()));
            }
            if let Entry::Slice { service, .. } | Entry::Service { import: Some(service), .. } = old {
                self.by_service.remove(&(service, key.clone()));
            }
        }
        if let Some(entry) = entry {
            self.by_ip.extend(entry.addresses().into_iter().map(|ip| (ip, key.clone())));
            if let Entry::Slice { service, .. } | Entry::Service { import: Some(service), .. } = &entry {
                self.by_service.insert((service.clone(), key.clone()));
            }
            self.entries.insert(key, entry);
        }
        Ok(())
    }

    /// Returns the data in the DNS ConfigMap.
    pub fn config(&self) -> BTreeMap<String, String> {
        let Some(Entry::Config(data)) = self.get(CONFIG, config::NAMESPACE, config::NAME) else {
            return BTreeMap::new();
        };
        data.clone()
    }

    /// Returns a node's addresses. Nodes choose their own names, so names that could refer to another host
    /// are ignored.
    pub fn node(&self, name: &str) -> Option<&[IpAddr]> {
        let Entry::Nodes(nodes) = self.get(NODES, "", "")? else { return None };
        let is_safe = !name.contains('.') && name != "localhost";
        nodes.get(name).map(Vec::as_slice).filter(|ips| is_safe && !ips.is_empty())
    }

    /// Returns the namespace of the pod with this IP, if there is exactly one.
    pub fn namespace_of(&self, ip: IpAddr) -> Option<&str> {
        let mut pods = self.with_address(ip).filter(|(_, entry)| matches!(entry, Entry::Pod(_)));
        let (key, _) = pods.next()?;
        key.split('/').nth(1).filter(|_| pods.next().is_none())
    }

    /// Returns the name of the Service that is derived from a ServiceImport.
    pub fn derived_service(&self, namespace: &str, import: &str) -> Option<&str> {
        self.names_under(key(IMPORT, namespace, import)).next()?.rsplit('/').next()
    }

    /// Returns a Service's ready endpoints sorted by address, each with its source cluster if imported.
    pub fn ready_endpoints(&self, namespace: &str, service: &str) -> Vec<(Endpoint, Option<&str>)> {
        let mut found = Vec::new();
        for slice in self.names_under(key(SERVICE, namespace, service)) {
            let Some(Entry::Slice { ports, endpoints, cluster, .. }) = self.entries.get(slice) else {
                continue;
            };
            for (ip, hostname, _) in endpoints.iter().filter(|(.., is_ready)| *is_ready) {
                let endpoint = Endpoint { ip: *ip, hostname: hostname.clone(), ports: ports.clone() };
                found.push((endpoint, cluster.as_deref()));
            }
        }
        found.sort_by_key(|(endpoint, _)| endpoint.ip);
        found
    }

    fn names_under(&self, parent: String) -> impl Iterator<Item = &str> {
        let from = self.by_service.range((parent.clone(), Arc::<str>::from(""))..);
        from.take_while(move |(of, _)| *of == parent).map(|(_, key)| &**key)
    }

    fn get(&self, kind: &str, namespace: &str, name: &str) -> Option<&Entry> {
        self.entries.get(key(kind, namespace, name).as_str())
    }

    fn with_address(&self, ip: IpAddr) -> impl Iterator<Item = (&str, &Entry)> {
        let keys = self.by_ip.range((ip, Arc::<str>::from(""))..).take_while(move |(of, _)| *of == ip);
        keys.filter_map(|(_, key)| Some((&**key, self.entries.get(key)?)))
    }
}

impl Entry {
    fn decode(of: &str, value: Value) -> serde_json::Result<Option<Self>> {
        let ports = |ports: Vec<WirePort>| -> Arc<[Port]> {
            ports.into_iter().map(|(name, protocol, port)| Port { name, protocol, port }).collect()
        };
        let mut parts = of.split('/');
        let (kind, namespace) = (parts.next().unwrap_or_default(), parts.next().unwrap_or_default());
        Ok(Some(match kind {
            _ if value.is_null() => return Ok(None),
            SERVICE => {
                let (external, is_headless, ips, wire, import): (Option<String>, bool, _, _, Option<String>) =
                    from_value(value)?;
                let service = match external {
                    Some(name) => Service::External(name),
                    None if is_headless => Service::Headless,
                    None => Service::Cluster { ips, ports: ports(wire) },
                };
                // The ServiceImport's name comes from an owner reference, which is not validated. A dot in it
                // could create a DNS name in another namespace.
                let import = import.filter(|name| !name.contains(['.', '/']));
                Self::Service { service, import: import.map(|name| key(IMPORT, namespace, &name)) }
            }
            SLICE => {
                let (service, wire, endpoints, cluster): (String, _, _, _) = from_value(value)?;
                Self::Slice {
                    service: key(SERVICE, namespace, &service),
                    ports: ports(wire),
                    endpoints,
                    cluster,
                }
            }
            NAMESPACE => Self::Namespace,
            POD => Self::Pod(from_value(value)?),
            NODES => Self::Nodes(from_value(value)?),
            CONFIG => Self::Config(from_value(value)?),
            _ => return Ok(None),
        }))
    }

    fn addresses(&self) -> Vec<IpAddr> {
        match self {
            Self::Service { service: Service::Cluster { ips, .. }, .. } | Self::Pod(ips) => ips.clone(),
            Self::Slice { endpoints, .. } => endpoints.iter().map(|(ip, ..)| *ip).collect(),
            Self::Service { service: Service::Headless | Service::External(_), .. }
            | Self::Namespace
            | Self::Nodes(_)
            | Self::Config(_) => Vec::new(),
        }
    }
}

/// Converts a Service key to a name such as `web.default.svc`.
fn relative_name(service: &str) -> String {
    service.rsplit('/').take(2).chain(["svc"]).collect::<Vec<_>>().join(".")
}

/// Converts an import key to a name such as `web.default.svc.clusterset.local.`.
fn imported_name(import: &str) -> String {
    format!("{}.{}", relative_name(import), cluster_set::DOMAIN)
}

impl Source for Table {
    fn service(&self, namespace: &str, name: &str) -> Option<Service> {
        let Entry::Service { service, .. } = self.get(SERVICE, namespace, name)? else { return None };
        Some(service.clone())
    }

    fn endpoints(&self, namespace: &str, service: &str) -> Vec<Endpoint> {
        self.ready_endpoints(namespace, service).into_iter().map(|(endpoint, _)| endpoint).collect()
    }

    fn has_namespace(&self, namespace: &str) -> bool {
        self.get(NAMESPACE, "", namespace).is_some()
    }

    fn names_of(&self, ip: IpAddr) -> Vec<String> {
        let (mut names, mut imported) = (BTreeSet::new(), BTreeSet::new());
        for (key, entry) in self.with_address(ip) {
            match entry {
                Entry::Service { import: Some(import), .. } => return vec![imported_name(import)],
                Entry::Service { import: None, .. } => return vec![relative_name(key)],
                Entry::Slice { service, endpoints, cluster, .. } => {
                    for (_, hostname, _) in
                        endpoints.iter().filter(|(of, _, is_ready)| *of == ip && *is_ready)
                    {
                        let label = hostname.clone().unwrap_or_else(|| address_label(ip));
                        match (self.entries.get(service.as_str()), cluster) {
                            (
                                Some(Entry::Service { service: derived, import: Some(import) }),
                                Some(cluster),
                            ) => {
                                let name = format!("{label}.{cluster}.{}", imported_name(import));
                                imported.extend((*derived == Service::Headless).then_some(name));
                            }
                            _ => _ = names.insert(format!("{label}.{}", relative_name(service))),
                        }
                    }
                }
                Entry::Namespace | Entry::Pod(_) | Entry::Nodes(_) | Entry::Config(_) => {}
            }
        }
        // Prefer names in the cluster domain to those in `clusterset.local`, so that exporting a Service does
        // not change reverse lookups.
        Vec::from_iter(if names.is_empty() { imported } else { names })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_share_the_ports_of_their_slice() {
        let line = br#"["slice/a/s", ["web", [["p", "tcp", 1]], [["10.0.0.1", null, true], ["10.0.0.2", null, true]], null]]"#;
        let mut table = Table::default();
        table.apply(line).unwrap();
        let endpoints = table.endpoints("a", "web");
        assert!(Arc::ptr_eq(&endpoints[0].ports, &endpoints[1].ports));
    }

    #[test]
    fn an_updated_or_deleted_slice_leaves_no_stale_records() {
        let (mut table, ip) = (Table::default(), IpAddr::from([10, 0, 0, 1]));
        let first =
            br#"["slice/ns/a", ["db", [], [["10.0.0.1", "db-0", true], ["10.0.0.2", null, false]], null]]"#;
        table.apply(first).unwrap();
        assert_eq!(table.endpoints("ns", "db").len(), 1);
        assert_eq!(table.names_of(ip), ["db-0.db.ns.svc"]);
        assert!(table.names_of([10, 0, 0, 2].into()).is_empty(), "an unready endpoint has no name");
        table.apply(br#"["slice/ns/a", ["web", [], [["10.0.0.1", null, true]], null]]"#).unwrap();
        assert!(table.endpoints("ns", "db").is_empty());
        assert_eq!(table.names_of(ip), ["10-0-0-1.web.ns.svc"]);
        table.apply(br#"["slice/ns/a", null]"#).unwrap();
        assert!(table.entries.is_empty() && table.by_ip.is_empty() && table.by_service.is_empty());
    }
}
