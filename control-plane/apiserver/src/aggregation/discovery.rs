//! Discovery information for extension servers.

use std::{collections::BTreeMap, sync::Arc};

use registry::Registry;
use serde_json::{Value, json};

use super::{Aggregator, Backend, availability::own_identity, proxy, registration};
use crate::limits;

const AGGREGATED: &str = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList,\
    application/json;g=apidiscovery.k8s.io;v=v2beta1;as=APIGroupDiscoveryList";

/// The place of a group version in discovery. Higher priorities come first.
pub struct Priority {
    pub group: i64,
    pub version: i64,
    /// Whether an extension server serves the group version.
    pub is_remote: bool,
}

impl Priority {
    /// The priority of every custom resource, as upstream.
    pub const CUSTOM: Self = Self { group: 1000, version: 100, is_remote: false };
}

/// Returns the priorities of the APIServices, available or not, by group and version. Those of CRDs are omitted.
pub fn priorities(registry: &Registry) -> BTreeMap<(String, String), Priority> {
    let priority = |(api_service, _): (Value, i64)| {
        let spec = &api_service["spec"];
        let number = |field: &str| spec[field].as_i64().unwrap_or_default();
        let (group, version) = (number("groupPriorityMinimum"), number("versionPriority"));
        (registration::key(&api_service), Priority { group, version, is_remote: spec["service"].is_object() })
    };
    registration::unmanaged(registry).unwrap_or_default().into_iter().map(priority).collect()
}

/// Returns the cached resources of an extension server as aggregated discovery entries, or `None` if its last
/// probe did not find them.
pub fn resources(aggregator: &Aggregator, group: &str, version: &str) -> Option<Arc<[Value]>> {
    aggregator.discovered.lock().get(&(group.to_owned(), version.to_owned()))?.resources.clone()
}

/// Fetches the entries of a group version from an extension server's own aggregated discovery.
pub(super) async fn fetch_aggregated(
    aggregator: &Aggregator,
    backend: &Backend,
    group: &str,
    version: &str,
) -> Option<Vec<Value>> {
    let (requester, bytes_max) = (own_identity(), limits::DISCOVERY_BYTES_MAX);
    let response = proxy::read(aggregator, &requester, backend, "/apis", AGGREGATED, bytes_max).await;
    let (_, body) = response.ok().filter(|(code, _)| code.is_success())?;
    from_group_list(&api::json::from_slice::<Value>(&body).ok()?, group, version)
}

/// Returns the entries of a group version in an `APIGroupDiscoveryList`, or `None` if it has no such version.
fn from_group_list(list: &Value, group: &str, version: &str) -> Option<Vec<Value>> {
    let group = list["items"].as_array()?.iter().find(|one| one["metadata"]["name"] == group)?;
    let version = group["versions"].as_array()?.iter().find(|one| one["version"] == version)?;
    let mut entries = version["resources"].as_array().cloned().unwrap_or_default();
    // client-go v0.26 panics if an entry has no `responseKind`.
    let add_kind = |entry: &mut Value| {
        entry.as_object_mut()?.entry("responseKind").or_insert_with(|| json!({}));
        Some(())
    };
    for entry in &mut entries {
        add_kind(entry)?;
        entry
            .get_mut("subresources")
            .and_then(Value::as_array_mut)
            .into_iter()
            .flatten()
            .try_for_each(add_kind)?;
    }
    Some(entries)
}

/// Converts an `APIResourceList` to aggregated discovery entries. Returns `None` for any other document, so
/// that it is not mistaken for an empty group.
pub(super) fn from_resource_list(list: &Value) -> Option<Vec<Value>> {
    let listed = match &list["resources"] {
        Value::Array(listed) => listed.as_slice(),
        Value::Null if list["kind"] == "APIResourceList" => &[],
        _ => return None,
    };
    let mut entries = BTreeMap::new();
    for (position, resource) in listed.iter().enumerate() {
        let own = |field: &str| resource[field].as_str().unwrap_or_default().to_owned();
        let kind = json!({"group": own("group"), "version": own("version"), "kind": resource["kind"]});
        let name = resource["name"].as_str()?;
        let (parent, subresource) = name.split_once('/').unwrap_or((name, ""));
        // The custom metrics API lists `pods/NAME` but not `pods`. Clients skip a parent whose kind is empty.
        let (_, entry) = entries.entry(parent).or_insert_with(|| {
            let entry = json!({
                "resource": parent,
                "responseKind": {"group": "", "version": "", "kind": ""},
                "scope": if resource["namespaced"] == true { "Namespaced" } else { "Cluster" },
                "singularResource": "",
                "verbs": [],
                "subresources": [],
            });
            (position, entry)
        });
        if subresource.is_empty() {
            entry["responseKind"] = kind;
            entry["singularResource"] = own("singularName").into();
            for field in ["verbs", "shortNames", "categories"] {
                if resource[field].is_array() {
                    entry[field] = resource[field].clone();
                }
            }
        } else if let Some(all) = entry["subresources"].as_array_mut() {
            all.push(json!({"subresource": subresource, "responseKind": kind, "verbs": resource["verbs"]}));
        }
    }
    let by_position: BTreeMap<usize, Value> = entries.into_values().collect();
    Some(by_position.into_values().collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_resource_list_keeps_its_order_and_gains_no_group_version() {
        let list = json!({"resources": [{"name": "b", "kind": "B"}, {"name": "a", "kind": "A"}]});
        let entries = from_resource_list(&list).unwrap();
        assert_eq!(entries[0]["responseKind"], json!({"group": "", "version": "", "kind": "B"}));
    }
}
