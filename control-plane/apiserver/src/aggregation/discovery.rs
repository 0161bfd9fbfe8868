//! Discovery information for extension servers.

use std::sync::Arc;

use registry::Registry;
use serde_json::Value;

use super::{Aggregator, availability::registered_services};

/// Returns the group versions served by extension servers, available or not, in order of priority.
pub fn group_versions(registry: &Registry) -> Vec<(String, String)> {
    let mut all = registered_services(registry).unwrap_or_default();
    all.sort_by_cached_key(|one| {
        let priority = |field: &str| one.api_service["spec"][field].as_i64().unwrap_or_default();
        (-priority("groupPriorityMinimum"), -priority("versionPriority"), one.key.clone())
    });
    all.into_iter().map(|one| one.key).collect()
}

/// Returns the cached `APIResourceList` of an extension server, or `None` if the server is unavailable.
pub fn resources(aggregator: &Aggregator, group: &str, version: &str) -> Option<Arc<Value>> {
    let discovered = aggregator.discovered.lock();
    Some(Arc::clone(&discovered.get(&(group.to_owned(), version.to_owned()))?.served.as_ref()?.resources))
}
