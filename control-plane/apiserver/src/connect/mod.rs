//! Requests forwarded to a node agent or a pod: logs, exec, attach, port-forward and proxy.
//!
//! The server authorizes the request, resolves the node and container, and then relays bytes. The protocol
//! inside an upgraded connection (WebSocket `v5.channel.k8s.io`, SPDY/3.1, or SPDY tunneled over WebSocket)
//! is opaque to the server.

mod admission;
pub mod container;
mod links;
pub mod node;
mod pod;
mod proxy;

pub(crate) mod forwarding;
pub(crate) mod tunnel;

use api::{GroupVersionResource, Status, objects::Target};
use http::Request;
use serde_json::Value;
use tonic::body::Body as RequestBody;

use self::node::NodeClient;
use crate::{
    context::Context,
    execute::Authorized,
    reply::{self, Reply},
};

/// Serves a request. The warnings of admission are returned even if the connection then fails.
pub async fn dispatch(
    nodes: &NodeClient,
    authorized: &Authorized<'_>,
    context: &Context,
    request: Request<RequestBody>,
) -> Reply {
    let mut warnings = Vec::new();
    let mut response = match route(nodes, authorized, context, request, &mut warnings).await {
        Err(status) if !warnings.is_empty() => reply::status(&status),
        outcome => outcome?,
    };
    reply::warn(&mut response, &warnings);
    Ok(response)
}

/// Routes a request to the handler for its subresource.
async fn route(
    nodes: &NodeClient,
    authorized: &Authorized<'_>,
    context: &Context,
    request: Request<RequestBody>,
    warnings: &mut Vec<String>,
) -> Reply {
    let what = &context.what;
    match (what.resource.as_str(), what.subresource.as_str()) {
        ("pods", "log") => pod::log(nodes, context, request).await,
        ("pods", "exec" | "attach" | "portforward") => {
            authorized.require_create().await?;
            let options = admission::admit(authorized, context, warnings).await?;
            pod::stream(nodes, context, &options, request).await
        }
        ("pods" | "services", "proxy") => {
            // As in Kubernetes, a protocol upgrade that is proxied to an application is authorized as a read
            // if it uses GET.
            if context.what.verb != "get" && tunnel::is_upgrade(request.headers()) {
                authorized.require_create().await?;
            }
            let path = admission::admit(authorized, context, warnings).await?.encoded_path();
            match what.resource.as_str() {
                "pods" => proxy::pod(nodes, context, &path, request).await,
                _ => proxy::service(nodes, context, &path, request).await,
            }
        }
        ("nodes", "proxy") => {
            // Ordinary requests to the node agent, such as metrics scrapes, are reads. A protocol upgrade can
            // run commands, so it requires the `create` verb.
            if tunnel::is_upgrade(request.headers()) {
                authorized.require_create().await?;
            }
            let path = admission::admit(authorized, context, warnings).await?.encoded_path();
            proxy::node(nodes, context, &path, request).await
        }
        _ => Err(Status::no_such_resource()),
    }
}

/// Reads a pod or Service in the request's namespace.
async fn get(context: &Context, resource: &str, name: &str) -> Result<Value, Status> {
    let target = Target::new(GroupVersionResource::new("", "v1", resource), &context.what.namespace, name);
    let json = context.registry.get(&target, "").await?;
    api::json::trusted::from_slice(&json).map_err(Status::internal)
}
