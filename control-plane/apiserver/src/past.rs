//! Historical reads under `/kontiki/v1/at/TIME`. They run the usual handlers against the registry's state
//! at that time.

use api::{Reason, Status};
use http::Request;
use registry::past::{self, PointInTime};
use tonic::body::Body as RequestBody;

use crate::{
    authz::Authorizer, connect, context::Context, discovery, reply::Response, request::Attributes, rest,
};

/// Executes an authorized request for a point in time.
pub async fn serve(
    verbs: &rest::Handler,
    documents: &discovery::Handler,
    authorizer: &Authorizer,
    context: &Context,
    request: Request<RequestBody>,
) -> Result<Response, Status> {
    let what = &context.what;
    if is_review(what) {
        return Box::pin(rest::dispatch(verbs, context, request)).await;
    }
    let _permit = verbs.inflight.enter_past(&context.requester).await?;
    let moment = what.moment.filter(|_| what.is_read_only() && !connect::handles(what));
    let registry = match context.registry.at(moment.ok_or_else(past::read_only)?).await {
        // If the requested point in time is invalid or unavailable, serve the current discovery documents.
        // Clients hide the cause of discovery errors, so it is better to report the error on their first
        // resource read.
        Err(status) if !what.is_resource() && is_about_moment(&status) => context.registry.clone(),
        registry => registry?,
    };
    if let Some(revision) = registry.revision().filter(|_| !what.namespace.is_empty()) {
        let everywhere = Box::new(Attributes { namespace: String::new(), ..what.clone() });
        if !Box::pin(authorizer.authorize(&context.requester, &everywhere)).await.is_allowed() {
            context.registry.check_same_namespace(&what.namespace, revision).await?;
        }
    }
    let then = Context {
        registry,
        lifecycle: context.lifecycle.clone(),
        requester: context.requester.clone(),
        what: what.clone(),
        query: context.query.clone(),
        headers: context.headers.clone(),
        remote: context.remote,
        audit: context.audit.clone(),
    };
    match what.is_resource() {
        true => Box::pin(rest::dispatch(verbs, &then, request)).await,
        false => Box::pin(discovery::serve(documents, &then)).await,
    }
}

/// Returns the parse error if the path contains an invalid point in time.
pub fn bad_path(path: &str) -> Option<Status> {
    let moment = path.strip_prefix(past::PREFIX)?.split('/').next()?;
    crate::query::decode(moment, false).parse::<PointInTime>().err()
}

/// Whether the request creates an authentication or authorization review. Reviews store nothing and always
/// use the current state, because historical reads are authorized with current permissions.
fn is_review(what: &Attributes) -> bool {
    what.verb == "create" && matches!(what.group.as_str(), "authentication.k8s.io" | "authorization.k8s.io")
}

fn is_about_moment(status: &Status) -> bool {
    status.is(Reason::Expired) || status.is(Reason::BadRequest) || status.is(Reason::NotFound)
}
