//! Authorized access to current or historical objects for one request.

use api::Status;
use apiserver::endpoint::{Access, Action, Call, Query};
use http::Method;
use jiff::Timestamp;
use registry::{
    Caller, Registry,
    past::{self, PointInTime},
};

/// The data source of a table or search request.
pub(crate) struct View {
    access: Access,
    caller: Caller,
    /// The live registry, or a view of it at the requested time.
    pub(crate) registry: Registry,
    /// The revision of a historical view.
    pub(crate) past: Option<i64>,
    /// The reference time for computing ages.
    pub(crate) now: Timestamp,
}

impl View {
    /// Creates the view for a GET request, at the time given by its `at` parameter.
    pub(crate) async fn of(access: &Access, call: &Call) -> Result<Self, Status> {
        if call.method != Method::GET || !call.path.is_empty() {
            return Err(Status::no_such_resource());
        }
        let (registry, now) = (access.registry().clone(), Timestamp::now());
        let mut view =
            Self { access: access.clone(), caller: call.caller.clone(), registry, past: None, now };
        if let Some(text) = call.query.get("at").filter(|text| !text.is_empty()) {
            let moment = PointInTime::parse(text, now)?;
            let point = access.registry().resolve(moment).await?;
            view.registry = access.registry().at(moment).await?;
            view.past = Some(point.revision);
            view.now = match moment {
                PointInTime::Time(time) => time,
                // An external store does not record when a revision was written, so compute ages from the
                // current time.
                PointInTime::Revision(_) if point.time == Timestamp::UNIX_EPOCH => now,
                PointInTime::Revision(_) => point.time,
            };
        }
        Ok(view)
    }

    /// Checks that the requesting user may list the resource. Historical reads use current permissions and
    /// also require the `history` verb.
    pub(crate) async fn require_list(
        &self,
        group: &str,
        resource: &str,
        namespace: &str,
    ) -> Result<(), Status> {
        let list = Action { verb: "list", group, resource, namespace, ..Action::default() };
        self.access.require(&self.caller, list).await?;
        let Some(revision) = self.past else { return Ok(()) };
        self.access.require(&self.caller, Action { verb: past::VERB, ..list }).await?;
        if namespace.is_empty() {
            return Ok(());
        }
        for verb in ["list", past::VERB] {
            if !self.access.may(&self.caller, Action { verb, namespace: "", ..list }).await {
                return self.access.registry().check_same_namespace(namespace, revision).await;
            }
        }
        Ok(())
    }
}

/// Parses a non-negative integer query parameter.
pub(crate) fn count(query: &Query, name: &str, default: usize) -> Result<usize, Status> {
    match query.get(name).filter(|text| !text.is_empty()) {
        Some(text) => text
            .parse()
            .map_err(|_| Status::bad_request(format!("{name}: {text:?} is not a non-negative integer"))),
        None => Ok(default),
    }
}
