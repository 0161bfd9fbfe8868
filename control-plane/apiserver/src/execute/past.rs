//! Historical reads under `/kontiki/v1/at/TIME`. They run the usual handlers against the registry's state
//! at that time.

use api::{Reason, Status};
use registry::{
    Registry, ServedBy,
    past::{self, PointInTime},
};

use crate::{authn::Identity, readiness::Readiness, request::Attributes};

/// Returns the registry's state at the point in time of an authorized request.
pub async fn view(server: &Readiness, requester: &Identity, what: &Attributes) -> Result<Registry, Status> {
    let served_by = server.registry.catalog().get(&what.gvr()).map(|row| row.served_by(&what.subresource));
    let moment = what.moment.filter(|_| what.is_read_only() && served_by != Some(ServedBy::Connection));
    let registry = match server.registry.at(moment.ok_or_else(past::read_only)?).await {
        // If the requested point in time is invalid or unavailable, serve the current discovery documents.
        // Clients hide the cause of discovery errors, so it is better to report the error on their first
        // resource read.
        Err(status) if !what.is_resource() && is_about_moment(&status) => server.registry.clone(),
        registry => registry?,
    };
    if let Some(revision) = registry.revision().filter(|_| !what.namespace.is_empty()) {
        let everywhere = Attributes { namespace: String::new(), ..what.clone() };
        if !server.authorizer.authorize(requester, &everywhere).await.is_allowed() {
            server.registry.check_same_namespace(&what.namespace, revision).await?;
        }
    }
    Ok(registry)
}

/// Returns the parse error if the path contains an invalid point in time.
pub fn bad_path(path: &str) -> Option<Status> {
    let moment = path.strip_prefix(past::PREFIX)?.split('/').next()?;
    crate::query::decode(moment, false).parse::<PointInTime>().err()
}

/// Whether the request creates an authentication or authorization review. Reviews store nothing and always
/// use the current state, because historical reads are authorized with current permissions.
pub fn is_review(what: &Attributes) -> bool {
    what.verb == "create" && matches!(what.group.as_str(), "authentication.k8s.io" | "authorization.k8s.io")
}

fn is_about_moment(status: &Status) -> bool {
    status.is(Reason::Expired) || status.is(Reason::BadRequest) || status.is(Reason::NotFound)
}
