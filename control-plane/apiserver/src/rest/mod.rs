//! REST handlers. Each converts an authorized request into one registry call, and its result into a response.

pub mod body;
pub mod cbor;
mod components;
mod form;
mod frames;
mod list;
mod metrics;
pub mod negotiate;
mod object;
pub mod options;
mod protobuf_items;
mod read;
pub mod review;
mod watch;
mod write;

pub use object::refusal;
pub use watch::{GaugeGuard, Review};

use std::sync::Arc;

use api::Status;
use http::{Method, Request};
use prometheus_client::metrics::gauge::Gauge;
use registry::Resource;
use tonic::body::Body as RequestBody;

use self::frames::Frames;
use crate::{
    authn::Authenticator,
    authz::Authorizer,
    connect::{self, node::NodeClient},
    context::Context,
    inflight::Inflight,
    reply::{self, Reply},
    resource_metrics::ResourceMetrics,
    served,
};

/// The state that REST handlers need, besides the registry.
pub struct Handler {
    /// Serves TokenReviews and TokenRequests.
    pub authenticator: Arc<Authenticator>,
    /// Serves access reviews, checks for escalation, and reauthorizes open watches.
    pub authorizer: Authorizer,
    /// Connects to nodes for logs, exec and proxy requests.
    pub nodes: Arc<NodeClient>,
    /// Serves `metrics.k8s.io`.
    pub resource_metrics: Arc<ResourceMetrics>,
    /// Limits the number of open watches.
    pub inflight: Arc<Inflight>,
    /// Counts the open watches.
    pub watches: Gauge,
    /// Encoded watch events shared among watchers.
    pub frames: Arc<Frames>,
}

/// Executes a request for a resource.
pub async fn dispatch(handler: &Handler, context: &Context, request: Request<RequestBody>) -> Reply {
    let what = &context.what;
    let row = served::find(&context.registry, what).await?;
    if connect::handles(what) {
        return connect::dispatch(&handler.nodes, &handler.authorizer, context, request).await;
    }
    let mut response = execute(handler, context, &row, request).await?;
    if let Some(why) = deprecation(&row) {
        reply::warn(&mut response, &[why.to_owned()]);
    }
    Ok(response)
}

/// Returns the deprecation warning of a resource, if any.
fn deprecation(row: &Resource) -> Option<&str> {
    let builtin = DEPRECATED.iter().find(|(kind, _)| row.group.is_empty() && *kind == row.kind);
    row.deprecation.as_deref().or(builtin.map(|(_, why)| *why))
}

/// Deprecated kinds in the core group, with their warnings.
const DEPRECATED: [(&str, &str); 2] = [
    ("ComponentStatus", "v1 ComponentStatus is deprecated in v1.19+"),
    ("Endpoints", "v1 Endpoints is deprecated in v1.33+; use discovery.k8s.io/v1 EndpointSlice"),
];

async fn execute(
    handler: &Handler,
    context: &Context,
    row: &Resource,
    request: Request<RequestBody>,
) -> Reply {
    if request.method() == Method::HEAD {
        // As upstream, HEAD is not supported on resources. Clients use GET.
        return Err(Status::method_not_allowed(&row.group_resource(), "head"));
    }
    match context.what.verb.as_str() {
        "get" => read::get(handler, context, row).await,
        "list" => read::list(handler, context, row).await,
        "watch" => watch::watch(handler, context, row, request).await,
        "create" => write::create(handler, context, row, request.into_body()).await,
        "update" => write::update(handler, context, row, request.into_body()).await,
        "patch" => write::patch(handler, context, row, request.into_body()).await,
        "delete" => write::delete(handler, context, row, request.into_body()).await,
        "deletecollection" => write::delete_collection(handler, context, row, request.into_body()).await,
        verb => Err(Status::method_not_allowed(&row.group_resource(), verb)),
    }
}
