//! Exports object state as metrics, using the metric names of kube-state-metrics.
//!
//! Nothing is computed or cached between scrapes. The Prometheus text format requires all series of a metric
//! family to be contiguous, but parsing the objects again for each family would be too expensive. Each object
//! is therefore parsed once, and each family buffers its text in compressed form.
//!
//! Reading the metrics requires `get` on the non-resource URL [`PATH`]. A collector needs no permission to
//! list workloads, which would expose their environment variables.

mod families;
mod gzip;
mod limits;
mod render;

use std::sync::Arc;

use api::{GroupVersionResource, Reason, Status, objects::Scope};
use apiserver::endpoint::{Access, Call, Service, ServiceResponse, tenant};
use async_trait::async_trait;
use fair_share::Budget;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use http::{HeaderValue, Method, header};
use prometheus_text::Format;
use registry::ListOptions;

/// The endpoint path. All servers return the same metrics, so a collector needs to scrape only one.
pub const PATH: &str = "/metrics/state";

/// Serves the `kube_*` metrics at [`PATH`].
pub struct State {
    access: Access,
    scrapes: Budget,
}

impl State {
    /// Creates a service that exports this server's objects.
    pub fn new(access: Access) -> Self {
        Self { access, scrapes: Budget::fair(limits::SCRAPES_MAX) }
    }
}

#[async_trait]
impl Service for State {
    async fn serve(&self, call: Call) -> Result<ServiceResponse, Status> {
        if call.method != Method::GET {
            return Err(Status::failure(Reason::MethodNotAllowed, "only GET is allowed"));
        }
        let busy = || Status::too_many_requests("too many concurrent scrapes of state metrics", 1);
        let permit = Arc::new(self.scrapes.try_acquire(&tenant(&call.caller)).ok_or_else(busy)?);
        let (registry, mut lists) = (self.access.registry(), Vec::new());
        for (index, table) in families::TABLES.iter().enumerate() {
            let resource = GroupVersionResource::new(table.group, table.version, table.resource);
            // A generic control plane serves only a few of these resources.
            if registry.catalog().get(&resource).is_some() {
                // Use a consistent list, so that a partitioned server fails instead of reporting stale state.
                let scope = Scope { resource, namespace: String::new() };
                lists.push((index, registry.list(&scope, &ListOptions::default()).await?.items));
            }
        }
        let rendered = stream::iter(lists).then(move |(index, objects)| {
            let permit = permit.clone();
            async move {
                let work = tokio::task::spawn_blocking(move || {
                    let _permit = permit;
                    render::render_compressed(
                        &families::TABLES[index],
                        objects.iter().map(|one| one.json.bytes()),
                    )
                });
                work.await.map_err(Status::internal)?.map_err(Status::internal)
            }
        });
        let content_type = Format::Plain.content_type();
        let accepted = call.headers.get(header::ACCEPT_ENCODING).and_then(|value| value.to_str().ok());
        if accepted.is_some_and(|accepted| accepted.split(',').any(|coding| coding.trim() == "gzip")) {
            let response = ServiceResponse::stream(content_type, gzip::concatenate(rendered));
            return Ok(response.with_header(header::CONTENT_ENCODING, HeaderValue::from_static("gzip")));
        }
        Ok(ServiceResponse::stream(
            content_type,
            rendered.map_ok(|blocks| stream::iter(blocks.decompress())).try_flatten(),
        ))
    }
}

#[cfg(test)]
mod tests;
