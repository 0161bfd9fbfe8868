//! Discovery information for extension servers.

use std::{collections::BTreeMap, sync::Arc};

use registry::Registry;
use serde_json::Value;

use super::{Aggregator, registration};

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

/// Returns the cached `APIResourceList` of an extension server, or `None` if the server is unavailable.
pub fn resources(aggregator: &Aggregator, group: &str, version: &str) -> Option<Arc<Value>> {
    let discovered = aggregator.discovered.lock();
    Some(Arc::clone(&discovered.get(&(group.to_owned(), version.to_owned()))?.served.as_ref()?.resources))
}
