//! The resource metrics API.
//!
//! Serves the current CPU and memory usage of nodes and pods as `metrics.k8s.io`, for `kubectl top` and
//! autoscalers.
//!
//! ```text
//!   GET pods --> find the nodes of pods --> two scrapes of each node --> CPU rate between them, memory from the last
//!                                                     ^
//!                                                     '-- /metrics/resource of the node's agent
//! ```
//!
//! Nodes are scraped only on demand, and results are cached for [`limits::USAGE_AGE_MAX`]. The objects match
//! those of metrics-server. An installed metrics-server, or an adapter with its own APIService, takes
//! precedence: see [`crate::aggregation`].

mod exposition;
mod samples;
mod usage;

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
};

use api::{GroupResource, GroupVersionResource, Status, names::is_dns_subdomain, objects::Scope};
use bytes::Bytes;
use futures::future::join_all;
use registry::{Encoded, ListOptions, Registry};
use serde_json::{Value, json, value::RawValue};

use self::{samples::Samples, usage::Window};
use crate::{connect::node::NodeClient, request::Attributes};

/// The API group.
pub const GROUP: &str = "metrics.k8s.io";

/// The resource metrics API: the nodes to scrape, and their last samples.
pub struct ResourceMetrics {
    registry: Registry,
    nodes: Arc<NodeClient>,
    samples: Samples,
}

impl ResourceMetrics {
    /// Creates the API with an empty sample cache.
    pub fn new(registry: Registry, nodes: Arc<NodeClient>) -> Self {
        Self { registry, nodes, samples: Samples::default() }
    }
}

/// Returns the metrics of one node or pod, or 404 if there are none.
pub async fn get_metrics(metrics: &ResourceMetrics, what: &Attributes) -> Result<Arc<Encoded>, Status> {
    let not_found = |group: &str, resource: &str, name: &str| {
        Status::not_found(&GroupResource { group: group.into(), resource: resource.into() }, name)
    };
    let name = what.name.as_str();
    let selector = format!("metadata.name={name}");
    let found = match is_dns_subdomain(name) {
        true => selected_objects(metrics, what, &selector, "").await?,
        false => Vec::new(),
    };
    if found.is_empty() {
        return Err(not_found("", &what.resource, name));
    }
    let measured = metrics_of(metrics, what, &found).await;
    measured.into_iter().next().ok_or_else(|| match what.resource.as_str() {
        "nodes" => not_found(GROUP, "nodemetrics", name),
        _ => not_found(GROUP, "podmetrics", &format!("{}/{name}", what.namespace)),
    })
}

/// Returns the metrics of the selected nodes or pods, omitting those without data.
pub async fn list_metrics(metrics: &ResourceMetrics, what: &Attributes) -> Result<Vec<Arc<Encoded>>, Status> {
    let found = selected_objects(metrics, what, &what.field_selector, &what.label_selector).await?;
    Ok(metrics_of(metrics, what, &found).await)
}

/// Encodes the result of [`list_metrics`] as one JSON document.
pub fn encode_list(what: &Attributes, items: &[Arc<Encoded>]) -> Result<Bytes, Status> {
    let texts: Result<Vec<Box<RawValue>>, _> =
        items.iter().map(|item| api::json::trusted::from_slice(&item.json.bytes())).collect();
    let kind = if what.resource == "nodes" { "NodeMetricsList" } else { "PodMetricsList" };
    let head = json!({"kind": kind, "apiVersion": api_version(what), "metadata": {}}).to_string();
    let items = serde_json::to_string(&texts.map_err(Status::internal)?).map_err(Status::internal)?;
    // Insert `items` before the closing brace of `head`.
    Ok(format!("{},\"items\":{items}}}", &head[..head.len() - 1]).into())
}

/// Lists the nodes or pods that a request selects.
async fn selected_objects(
    metrics: &ResourceMetrics,
    what: &Attributes,
    field_selector: &str,
    label_selector: &str,
) -> Result<Vec<Arc<Encoded>>, Status> {
    let resource = GroupVersionResource::new("", "v1", &what.resource);
    let scope = Scope { resource, namespace: what.namespace.clone() };
    let options = ListOptions {
        field_selector: field_selector.to_owned(),
        label_selector: label_selector.to_owned(),
        resource_version: "0".into(),
        ..ListOptions::default()
    };
    Ok(metrics.registry.list(&scope, &options).await?.items)
}

/// Returns the node to scrape for an object.
fn node_of<'a>(resource: &str, object: &'a Encoded) -> &'a str {
    if resource == "nodes" { &object.name } else { object.fields.get("spec.nodeName").unwrap_or_default() }
}

/// Returns the response's `apiVersion`, the only difference between `v1` and `v1beta1`.
fn api_version(what: &Attributes) -> String {
    format!("{GROUP}/{}", what.version)
}

async fn metrics_of(
    metrics: &ResourceMetrics,
    what: &Attributes,
    selected: &[Arc<Encoded>],
) -> Vec<Arc<Encoded>> {
    let resource = what.resource.as_str();
    metrics.samples.forget_old();
    let nodes: BTreeSet<&str> =
        selected.iter().map(|object| node_of(resource, object)).filter(|node| !node.is_empty()).collect();
    let scrapes =
        nodes.into_iter().map(|node| async move { Some((node, metrics.samples.of(metrics, node).await?)) });
    let windows: HashMap<&str, Window> = join_all(scrapes).await.into_iter().flatten().collect();
    let object = |of: &Arc<Encoded>| {
        let window = windows.get(node_of(resource, of))?;
        let mut usage = match resource {
            "nodes" => window.of_node(),
            _ => window.of_pod(&of.namespace, &of.name),
        }?;
        usage["apiVersion"] = api_version(what).into();
        Some(encoded(of, usage))
    };
    selected.iter().filter_map(object).collect()
}

/// Builds a metrics object with the name and labels of the measured object.
fn encoded(of: &Encoded, mut usage: Value) -> Arc<Encoded> {
    let labels: serde_json::Map<String, Value> =
        of.labels.iter().map(|(key, value)| (key.clone(), value.as_str().into())).collect();
    let now = usage::time(jiff::Timestamp::now().as_millisecond());
    usage["metadata"] = json!({"name": of.name, "creationTimestamp": now});
    if !of.namespace.is_empty() {
        usage["metadata"]["namespace"] = of.namespace.as_str().into();
    }
    if !labels.is_empty() {
        usage["metadata"]["labels"] = labels.into();
    }
    Arc::new(Encoded {
        namespace: of.namespace.clone(),
        name: of.name.clone(),
        labels: of.labels.clone(),
        ..Encoded::unstored(usage.to_string())
    })
}
