//! gRPC discovery: the contents of `/api` and `/apis` in one message.

use api::{
    GroupVersionResource, Status,
    discovery::{ApiResource, Discovery, FailedGroup},
};
use http::Method;
use proto::objects as wire;
use registry::{Conversion, Resource};
use serde_json::Value;

use super::Call;
use crate::{
    aggregation,
    discovery::groups,
    execute::{Output, Route},
    request::Attributes,
};

/// The non-resource URL used to authorize and audit the call.
pub const PATH: &str = "/apis";

/// Returns all served resources. If the client's cached copy is current, returns only the discovery tag,
/// which works like an ETag.
pub async fn discover(call: &Call, request: wire::DiscoverRequest) -> Result<wire::DiscoverResponse, Status> {
    let what = Attributes::of_path(&Method::GET, PATH);
    let action = |route| async move {
        // Unlike REST discovery, this needs a quorum: a stale response could mislead the garbage collector.
        if matches!(route, Route::Path { is_current: false, .. }) {
            call.handler.registry.definitions_current().await?;
        }
        aggregation::catch_up(&call.handler.aggregator).await;
        let discovery = collect(call);
        // A client that discovers a custom resource must also see its CRD as `Established`.
        call.handler.registry.definitions_settled().await;
        Ok(Output::new(200, discovery))
    };
    let (discovery, _) = Box::pin(call.execute(&what, action)).await?;
    if discovery.tag == request.tag {
        return Ok(wire::DiscoverResponse { tag: request.tag, ..wire::DiscoverResponse::default() });
    }
    Ok(encode(discovery))
}

fn collect(call: &Call) -> Discovery {
    let registry = &call.handler.registry;
    let groups = groups::all_groups(registry);
    let catalog = registry.catalog();
    let (mut resources, mut failed) = (Vec::new(), Vec::new());
    for (group, versions) in std::iter::once((String::new(), vec!["v1".to_owned()])).chain(groups) {
        for version in &versions {
            let Some(server) = aggregation::server_of(registry, &group, version) else {
                let rows = catalog.rows().iter().filter(|row| row.group == group && row.version == *version);
                resources.extend(rows.map(|row| own(row)));
                continue;
            };
            let list = aggregation::resources(&call.handler.aggregator, &group, version);
            match list.filter(|_| server.is_available) {
                Some(entries) => {
                    resources.extend(entries.iter().filter_map(|one| aggregated(one, &group, version)))
                }
                None => failed.push(FailedGroup::new(
                    &group,
                    version,
                    "the aggregated API server is not available",
                )),
            }
        }
    }
    Discovery::new(resources, failed)
}

fn own(row: &Resource) -> ApiResource {
    let name = GroupVersionResource::new(&row.group, &row.version, &row.plural);
    let mut resource = ApiResource::new(name, &row.kind, row.namespaced, &[]);
    resource.verbs.clone_from(&row.verbs);
    resource.subresources = row.subresources.iter().map(|sub| sub.name.clone()).collect();
    resource.custom = !matches!(row.conversion, Conversion::Builtin);
    resource.storage_version =
        resource.custom && row.location.as_ref().is_some_and(|location| location.kind.version == row.version);
    resource
}

/// Converts an aggregated discovery entry. Returns `None` for one that only holds subresources.
fn aggregated(entry: &Value, group: &str, version: &str) -> Option<ApiResource> {
    let items = |field: &str| entry[field].as_array().into_iter().flatten();
    let verbs: Vec<&str> = items("verbs").filter_map(Value::as_str).collect();
    let kind = entry["responseKind"]["kind"].as_str().unwrap_or_default();
    if kind.is_empty() && verbs.is_empty() {
        return None;
    }
    let name = GroupVersionResource::new(group, version, entry["resource"].as_str()?);
    let mut resource = ApiResource::new(name, kind, entry["scope"] == "Namespaced", &verbs);
    resource.aggregated = true;
    resource.subresources =
        items("subresources").filter_map(|one| one["subresource"].as_str().map(str::to_owned)).collect();
    Some(resource)
}

fn encode(discovery: Discovery) -> wire::DiscoverResponse {
    let resources = discovery.resources.into_iter().map(|one| {
        let GroupVersionResource { group, version, resource } = one.resource;
        wire::ApiResource {
            resource: Some(wire::Resource { group, version, resource }),
            kind: one.kind,
            namespaced: one.namespaced,
            verbs: one.verbs,
            subresources: one.subresources,
            storage_version: one.storage_version,
            custom: one.custom,
            aggregated: one.aggregated,
        }
    });
    let failed = discovery.failed.into_iter();
    let failed =
        failed.map(|one| wire::FailedGroup { group: one.group, version: one.version, message: one.message });
    wire::DiscoverResponse { tag: discovery.tag, resources: resources.collect(), failed: failed.collect() }
}
