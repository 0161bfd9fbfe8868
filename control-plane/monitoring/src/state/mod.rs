//! The state of objects as metrics, under the names of kube-state-metrics.
//!
//! Nothing is computed or kept between scrapes. The format wants all series of a family together, and parsing an object is what
//! costs. So each object is parsed once, and each family collects its text compressed.
//!
//! Whoever may `get` the non-resource URL [`PATH`] reads it. So a collector needs no right to list workloads, which would show it their
//! environment variables.

mod families;
mod gzip;
mod limits;
mod render;

use std::sync::Arc;

use api::{GroupVersionResource, Reason, Status, objects::Scope};
use apiserver::endpoint::{Access, Answer, Call, Service, tenant};
use async_trait::async_trait;
use fair_share::Budget;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use http::{HeaderValue, Method, header};
use prometheus_text::Format;
use registry::ListOptions;

/// Where it is served. All servers answer the same, so a collector asks one.
pub const PATH: &str = "/metrics/state";

/// Serves `kube_*` at [`PATH`].
pub struct State {
    access: Access,
    scrapes: Budget,
}

impl State {
    /// Reads the objects of this server.
    pub fn new(access: Access) -> Self {
        Self { access, scrapes: Budget::fair(limits::SCRAPES_MAX) }
    }
}

#[async_trait]
impl Service for State {
    async fn serve(&self, call: Call) -> Result<Answer, Status> {
        if call.method != Method::GET {
            return Err(Status::failure(Reason::MethodNotAllowed, "metrics are read by GET"));
        }
        let busy = || Status::too_many_requests("too many scrapes of the state are under way", 1);
        let permit = Arc::new(self.scrapes.try_acquire(&tenant(&call.caller)).ok_or_else(busy)?);
        let (registry, mut lists) = (self.access.registry(), Vec::new());
        for (index, table) in families::TABLES.iter().enumerate() {
            let resource = GroupVersionResource::new(table.group, table.version, table.resource);
            // A generic control plane has few of them.
            if registry.catalog().get(&resource).is_some() {
                // A consistent list, so that a server which is cut off fails and does not show old states as new.
                let scope = Scope { resource, namespace: String::new() };
                lists.push((index, registry.list(&scope, &ListOptions::default()).await?.items));
            }
        }
        let rendered = stream::iter(lists).then(move |(index, objects)| {
            let permit = permit.clone();
            async move {
                let work = tokio::task::spawn_blocking(move || {
                    let _held = permit;
                    render::compressed(&families::TABLES[index], objects.iter().map(|one| one.json.bytes()))
                });
                work.await.map_err(Status::internal)?.map_err(Status::internal)
            }
        });
        let content_type = Format::Plain.content_type();
        let accepted = call.headers.get(header::ACCEPT_ENCODING).and_then(|value| value.to_str().ok());
        if accepted.is_some_and(|accepted| accepted.split(',').any(|coding| coding.trim() == "gzip")) {
            let answer = Answer::stream(content_type, gzip::joined(rendered));
            return Ok(answer.with_header(header::CONTENT_ENCODING, HeaderValue::from_static("gzip")));
        }
        Ok(Answer::stream(
            content_type,
            rendered.map_ok(|blocks| stream::iter(blocks.inflated())).try_flatten(),
        ))
    }
}

#[cfg(test)]
mod tests;
