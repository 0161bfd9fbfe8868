//! Discovery information for extension servers.

use std::sync::Arc;

use registry::Registry;
use serde_json::Value;

use super::{Aggregator, api_services, read};

/// Returns the group versions served by extension servers, available or not, in order of priority.
pub fn group_versions(registry: &Registry) -> Vec<(String, String)> {
    let Some(all) = registry.cached(&api_services()) else { return Vec::new() };
    let mut found: Vec<(i64, i64, String, String)> = Vec::new();
    for object in all.iter() {
        let Ok(api_service) = api::json::trusted::from_slice::<Value>(&object.json.bytes()) else { continue };
        if read(&api_service).is_none() {
            continue;
        }
        let spec = &api_service["spec"];
        let text = |field: &str| spec[field].as_str().unwrap_or_default().to_owned();
        let number = |field: &str| spec[field].as_i64().unwrap_or_default();
        found.push((
            -number("groupPriorityMinimum"),
            -number("versionPriority"),
            text("group"),
            text("version"),
        ));
    }
    found.sort();
    found.into_iter().map(|(_, _, group, version)| (group, version)).collect()
}

/// Returns the cached `APIResourceList` of an extension server, or `None` if the server is unavailable.
pub fn resources(aggregator: &Aggregator, group: &str, version: &str) -> Option<Arc<Value>> {
    let discovered = aggregator.discovered.lock();
    Some(Arc::clone(&discovered.get(&(group.to_owned(), version.to_owned()))?.served.as_ref()?.resources))
}
