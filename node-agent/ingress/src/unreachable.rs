//! Filters unreachable endpoints out of EndpointSlices. Performs no I/O.

use std::{collections::BTreeSet, sync::Arc};

use client::remote_nodes::{Reachability, SOURCE_CLUSTER};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointSlice};

use crate::watched_objects::service_of;

/// Removes unreachable endpoints, unless their Service has no other ready endpoint. Endpoints of refused
/// clusters are always removed.
pub fn remove_unreachable(slices: &mut Vec<Arc<EndpointSlice>>, reachability: &Reachability) {
    slices.retain(|slice| {
        let source = slice.metadata.labels.as_ref().and_then(|labels| labels.get(SOURCE_CLUSTER));
        source.is_none_or(|source| !reachability.refused.contains(source))
    });
    if reachability.clusters.is_empty() {
        return;
    }
    let is_lost = |endpoint: &Endpoint| {
        endpoint.addresses.iter().any(|text| text.parse().is_ok_and(|ip| reachability.is_unreachable(ip)))
    };
    let serves = |endpoint: &Endpoint| {
        !is_lost(endpoint) && endpoint.conditions.as_ref().is_none_or(|of| of.ready != Some(false))
    };
    let serving = slices.iter().filter(|slice| slice.endpoints.iter().flatten().any(serves));
    let served: BTreeSet<_> = serving.filter_map(|slice| service_of(slice)).collect();
    for slice in slices {
        if slice.endpoints.iter().flatten().any(is_lost)
            && service_of(slice).is_some_and(|service| served.contains(&service))
            && let Some(endpoints) = &mut Arc::make_mut(slice).endpoints
        {
            endpoints.retain(|endpoint| !is_lost(endpoint));
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_unreachable_endpoint_is_used_only_when_no_other_is_ready() {
        let slice = |(service, address, ready): (&str, &str, bool)| {
            let labels = json!({"kubernetes.io/service-name": service, SOURCE_CLUSTER: address});
            let metadata = json!({"namespace": "shop", "labels": labels});
            let endpoints = json!([{"addresses": [address], "conditions": {"ready": ready}}]);
            let slice = json!({"metadata": metadata, "addressType": "IPv4", "endpoints": endpoints});
            Arc::new(serde_json::from_value::<EndpointSlice>(slice).unwrap())
        };
        let mut slices = [
            ("a", "10.1.0.2", true),
            ("a", "10.2.0.2", true),
            ("b", "10.1.0.3", false),
            ("b", "10.2.0.3", true),
            ("b", "192.168.0.3", true),
        ]
        .map(slice)
        .to_vec();
        // Each cluster is named after its one endpoint.
        let (clusters, refused) =
            (["10.2.0.0/16".parse().unwrap()].into(), ["192.168.0.3".to_owned()].into());
        remove_unreachable(&mut slices, &Reachability { clusters, responsive: BTreeSet::new(), refused });
        let counts: Vec<usize> =
            slices.iter().map(|slice| slice.endpoints.iter().flatten().count()).collect();
        assert_eq!(counts, [1, 0, 1, 1]);
    }
}
