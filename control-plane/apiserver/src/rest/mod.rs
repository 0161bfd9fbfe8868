//! The verbs over HTTP. Each function turns an authorized request into one call of the registry, and its outcome
//! into an answer.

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
mod read;
pub mod review;
mod watch;
mod write;

pub use frames::Frames;
pub use object::refusal;
pub use watch::{Counted, Review};

use api::Status;
use http::{Method, Request};
use hyper::body::Incoming;

use registry::Resource;

use crate::{
    connect,
    gateway::Context,
    reply::{self, Response},
    served,
};

/// Executes a request for a resource.
pub async fn dispatch(context: &Context, request: Request<Incoming>) -> Result<Response, Status> {
    let what = &context.what;
    let row = served::find(&context.gateway.registry, what).await?;
    if connect::handles(what) {
        return connect::dispatch(context, request).await;
    }
    let mut answer = execute(context, &row, request).await?;
    if let Some(why) = deprecation(&row) {
        reply::warn(&mut answer, &[why.to_owned()]);
    }
    Ok(answer)
}

/// What everybody is told who uses a resource that has had its day.
fn deprecation(row: &Resource) -> Option<&str> {
    let builtin = DEPRECATED.iter().find(|(kind, _)| row.group.is_empty() && *kind == row.kind);
    row.deprecation.as_deref().or(builtin.map(|(_, why)| *why))
}

/// Kinds of the core group that have had their day.
const DEPRECATED: [(&str, &str); 2] = [
    ("ComponentStatus", "v1 ComponentStatus is deprecated in v1.19+"),
    ("Endpoints", "v1 Endpoints is deprecated in v1.33+; use discovery.k8s.io/v1 EndpointSlice"),
];

async fn execute(context: &Context, row: &Resource, request: Request<Incoming>) -> Result<Response, Status> {
    if request.method() == Method::HEAD {
        // As upstream. Whoever may read is told what they would read by GET.
        return Err(Status::method_not_allowed(&row.group_resource(), "head"));
    }
    match context.what.verb.as_str() {
        "get" => read::get(context, row).await,
        "list" => read::list(context, row).await,
        "watch" => watch::watch(context, row, request).await,
        "create" => write::create(context, row, request.into_body()).await,
        "update" => write::update(context, row, request.into_body()).await,
        "patch" => write::patch(context, row, request.into_body()).await,
        "delete" => write::delete(context, row, request.into_body()).await,
        "deletecollection" => write::delete_collection(context, row, request.into_body()).await,
        verb => Err(Status::method_not_allowed(&row.group_resource(), verb)),
    }
}
