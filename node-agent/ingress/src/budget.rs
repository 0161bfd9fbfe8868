//! Limits the total size of one namespace's objects that the agent sends to the ingress proxy, so that the
//! namespace cannot exhaust the shared proxy's memory.

use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    sync::Arc,
};

use client::Object;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};

use crate::snapshot::Snapshot;

/// Drops the newest objects of each namespace whose JSON exceeds `bytes_max`. Returns the affected
/// namespaces.
pub fn enforce(snapshot: &mut Snapshot, bytes_max: usize) -> BTreeSet<String> {
    let mut entries = Vec::new();
    retain(snapshot, &mut |kind, metadata, bytes| {
        entries.push(Entry {
            is_optional: kind != "BackendTLSPolicy",
            created: metadata.creation_timestamp.clone(),
            id: id(kind, metadata),
            bytes: bytes(),
        });
        true
    });
    entries.sort_unstable();
    let (mut used, mut left_out) = (BTreeMap::<&str, usize>::new(), HashSet::new());
    for entry in &entries {
        let bytes = used.entry(entry.id.0.as_str()).or_default();
        *bytes += entry.bytes;
        if *bytes > bytes_max {
            left_out.insert(&entry.id);
        }
    }
    retain(snapshot, &mut |kind, metadata, _| !left_out.contains(&id(kind, metadata)));
    left_out.into_iter().map(|(namespace, ..)| namespace.clone()).collect()
}

/// Namespace, name and kind.
type Id = (String, String, &'static str);

/// Given an object's kind, its metadata and a function that returns its size, decides whether to keep it.
type Filter<'a> = dyn FnMut(&'static str, &ObjectMeta, &dyn Fn() -> usize) -> bool + 'a;

/// An object that counts against its namespace's budget. Entries sort in the order in which objects are
/// admitted, which is the same on all nodes.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Entry {
    /// False for BackendTLSPolicies, so that they sort first. If a Service fit within the size limit but its
    /// policy did not, the proxy would contact it without TLS.
    is_optional: bool,
    created: Option<Time>,
    id: Id,
    bytes: usize,
}

fn id(kind: &'static str, metadata: &ObjectMeta) -> Id {
    (metadata.namespace.clone().unwrap_or_default(), metadata.name.clone().unwrap_or_default(), kind)
}

fn retain(snapshot: &mut Snapshot, filter: &mut Filter<'_>) {
    fn of<K: Object + k8s_openapi::Resource>(objects: &mut Vec<Arc<K>>, filter: &mut Filter<'_>) {
        objects.retain(|object| {
            let bytes = || serde_json::to_vec(&**object).map_or(0, |json| json.len());
            filter(K::KIND, object.metadata(), &bytes)
        });
    }
    of(&mut snapshot.ingresses, filter);
    of(&mut snapshot.services, filter);
    of(&mut snapshot.slices, filter);
    let Some(api) = &mut snapshot.gateway_api else { return };
    of(&mut api.gateways, filter);
    of(&mut api.listener_sets, filter);
    of(&mut api.http_routes, filter);
    of(&mut api.grpc_routes, filter);
    of(&mut api.tls_routes, filter);
    of(&mut api.tcp_routes, filter);
    of(&mut api.udp_routes, filter);
    of(&mut api.backend_tls_policies, filter);
    of(&mut api.grants, filter);
    of(&mut api.services, filter);
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn object<K: Object>(namespace: &str, year: u16) -> Arc<K> {
        let metadata = json!({"namespace": namespace, "name": format!("{namespace}-{year}"),
            "creationTimestamp": format!("{year}-01-01T00:00:00Z"), "annotations": {"a": "x".repeat(1000)}});
        Arc::new(serde_json::from_value(json!({"metadata": metadata})).unwrap())
    }

    #[test]
    fn only_the_namespace_over_its_budget_loses_its_newest_objects() {
        let mut snapshot = Snapshot {
            ingresses: vec![object("a", 2023), object("a", 2020), object("b", 2024)],
            services: vec![object("a", 2022), object("a", 2021)],
            ..Snapshot::default()
        };
        assert_eq!(Vec::from_iter(enforce(&mut snapshot, 3000)), ["a"]);
        assert_eq!(snapshot.ingresses, [object("a", 2020), object("b", 2024)]);
        assert_eq!(snapshot.services, [object("a", 2021)]);
    }
}
