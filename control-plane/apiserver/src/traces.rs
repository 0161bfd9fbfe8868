//! Tracing spans for requests. Each costs only a comparison unless a `tracing` subscriber enables the target
//! `kontiki::trace`.

use http::HeaderMap;
use tracing::{Span, field::Empty};

use crate::{authn::Identity, request::Attributes};

/// The groups whose `traceparent` decides whether a request is traced, as in kube-apiserver.
const TRUSTED: [&str; 2] = ["system:masters", "system:monitoring"];

/// Creates the span of an authenticated action. Omits the query, because an exec command may contain secrets.
pub fn request(requester: &Identity, what: &Attributes, headers: Option<&HeaderMap>) -> Span {
    let header = |name: &str| headers?.get(name)?.to_str().ok();
    tracing::debug_span!(
        target: "kontiki::trace",
        parent: None,
        "request",
        traceparent = header("traceparent"),
        is_trusted = requester.caller.groups.iter().any(|group| TRUSTED.contains(&group.as_str())),
        audit_id = header("audit-id"),
        user = requester.caller.user.as_str(),
        verb = what.verb.as_str(),
        group = what.group.as_str(),
        resource = what.resource.as_str(),
        subresource = what.subresource.as_str(),
        namespace = what.namespace.as_str(),
        object = what.name.as_str(),
        path = what.path.as_str(),
        code = Empty,
    )
}

/// Creates a tracing span for one stage of handling the current request.
pub fn stage(stage: &'static str) -> Span {
    tracing::debug_span!(target: "kontiki::trace", "stage", stage)
}
