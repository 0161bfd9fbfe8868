//! Requests that end at a node agent or a pod: logs, exec, attach, port-forward, proxy.
//!
//! The server authorizes, finds the node and the container, and then passes bytes through. What is spoken inside an
//! upgraded connection (WebSocket `v5.channel.k8s.io`, SPDY/3.1, SPDY tunnelled in WebSocket) is between client
//! and agent; to the server it is an opaque tunnel.

mod admission;
pub mod container;
mod links;
pub mod node;
mod pod;
mod proxy;

pub(crate) mod forwarding;
pub(crate) mod tunnel;

use api::Status;
use http::Request;
use tonic::body::Body as RequestBody;

use self::node::NodeClient;
use crate::{authz::Authorizer, context::Context, reply::Reply, request::Attributes};

/// Whether a request ends here.
pub fn handles(what: &Attributes) -> bool {
    matches!(
        (what.group.as_str(), what.resource.as_str(), what.subresource.as_str()),
        ("", "pods", "log" | "exec" | "attach" | "portforward" | "proxy")
            | ("", "services" | "nodes", "proxy")
    )
}

/// Connects.
pub async fn dispatch(
    nodes: &NodeClient,
    authorizer: &Authorizer,
    context: &Context,
    request: Request<RequestBody>,
) -> Reply {
    let what = &context.what;
    match (what.resource.as_str(), what.subresource.as_str()) {
        ("pods", "log") => pod::log(nodes, context, request).await,
        ("pods", "exec" | "attach" | "portforward") => {
            require_create(authorizer, context).await?;
            admission::admit(context).await?;
            pod::stream(nodes, context, request).await
        }
        ("pods" | "services", "proxy") => {
            // Opening a connection to an application is a read when it is asked for by GET, as upstream has it.
            if context.what.verb != "get" && tunnel::is_upgrade(request.headers()) {
                require_create(authorizer, context).await?;
            }
            admission::admit(context).await?;
            match what.resource.as_str() {
                "pods" => proxy::pod(nodes, context, request).await,
                _ => proxy::service(nodes, context, request).await,
            }
        }
        ("nodes", "proxy") => {
            // Metrics are read; commands need a connection.
            if tunnel::is_upgrade(request.headers()) {
                require_create(authorizer, context).await?;
            }
            admission::admit(context).await?;
            proxy::node(nodes, context, request).await
        }
        _ => Err(Status::no_such_resource()),
    }
}

/// A WebSocket opens with GET, yet running a command is no read: whatever the method, the right to create is needed.
async fn require_create(authorizer: &Authorizer, context: &Context) -> Result<(), Status> {
    let mut what = context.what.clone();
    what.verb = "create".into();
    authorizer.require(&context.who, &what).await
}
