//! REST handlers. Each decodes an authorized request for one verb of [`Authorized`], and encodes the result.

pub mod body;
pub mod cbor;
mod form;
mod frames;
mod list;
pub mod negotiate;
mod object;
pub mod options;
mod protobuf_items;
mod watch;
mod write;

pub use object::{refusal, write as encoded};

use std::sync::Arc;

use api::Status;
use http::{Method, Request};
use registry::ServedBy;
use tonic::body::Body as RequestBody;

use self::frames::Frames;
use crate::{
    connect::{self, node::NodeClient},
    context::Context,
    execute::Authorized,
    inflight::Inflight,
    reply::Reply,
};

/// The state that REST handlers share.
pub struct Handler {
    /// Connects to nodes for logs, exec and proxy requests.
    pub nodes: Arc<NodeClient>,
    /// Limits the memory of request bodies that are being read.
    pub inflight: Arc<Inflight>,
    /// Encoded watch events shared among watchers.
    pub frames: Arc<Frames>,
}

/// Serves a request for a resource.
pub async fn dispatch(
    handler: &Handler,
    authorized: &Authorized<'_>,
    context: &Context,
    request: Request<RequestBody>,
) -> Reply {
    let row = authorized.row();
    if authorized.served_by() == ServedBy::Connection {
        if context.query.get("dryRun").is_some() && context.what.subresource != "log" {
            return Err(Status::bad_request("dryRun is not supported"));
        }
        return connect::dispatch(&handler.nodes, authorized, context, request).await;
    }
    if request.method() == Method::HEAD {
        // As upstream, HEAD is not supported on resources. Clients use GET.
        return Err(Status::method_not_allowed(&row.group_resource(), "head"));
    }
    context.warnings.lock().extend(row.deprecation.clone());
    let wanted = object::negotiate_representation(context, row)?;
    match context.what.verb.as_str() {
        "get" if context.query.flag("export") => {
            Err(Status::bad_request("the export parameter is no longer supported"))
        }
        "get" => {
            let json = authorized.get(context.query.get("resourceVersion").unwrap_or_default()).await?;
            object::respond(context, authorized, wanted, 200, json)
        }
        "list" => {
            list::respond(
                context,
                authorized,
                wanted,
                authorized.list(&options::list(&context.query)?).await?,
            )
            .await
        }
        "watch" => watch::watch(handler, authorized, context, wanted, request).await,
        "deletecollection" => {
            write::delete_collection(handler, authorized, context, wanted, request.into_body()).await
        }
        _ => write::write(handler, authorized, context, wanted, request.into_body()).await,
    }
}
