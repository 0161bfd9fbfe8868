//! The objects that a call is about, now or at a moment, and the caller's right to list them.

use api::Status;
use apiserver::endpoint::{Access, Action, Call, Query};
use http::Method;
use jiff::Timestamp;
use registry::{
    Caller, Registry,
    past::{self, Moment},
};

/// What a table or a search reads from.
pub(crate) struct View {
    access: Access,
    caller: Caller,
    /// Of the present, or of the moment.
    pub(crate) registry: Registry,
    /// The revision of the moment, if it is in the past.
    pub(crate) past: Option<i64>,
    /// What ages are counted from.
    pub(crate) now: Timestamp,
}

impl View {
    /// For a GET, at the moment of its parameter `at`.
    pub(crate) async fn of(access: &Access, call: &Call) -> Result<Self, Status> {
        if call.method != Method::GET || !call.path.is_empty() {
            return Err(Status::no_such_resource());
        }
        let (registry, now) = (access.registry().clone(), Timestamp::now());
        let mut view =
            Self { access: access.clone(), caller: call.caller.clone(), registry, past: None, now };
        if let Some(text) = call.query.get("at").filter(|text| !text.is_empty()) {
            let moment = Moment::parse(text, now)?;
            let point = access.registry().resolve(moment).await?;
            view.registry = access.registry().at(moment).await?;
            view.past = Some(point.revision);
            view.now = match moment {
                Moment::Time(time) => time,
                // An external store tells no times.
                Moment::Revision(_) if point.time == Timestamp::UNIX_EPOCH => now,
                Moment::Revision(_) => point.time,
            };
        }
        Ok(view)
    }

    /// Fails as the list would for the caller. The past is read with today's rights, and takes a verb of its own.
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

/// A parameter that is a count.
pub(crate) fn count(query: &Query, name: &str, default: usize) -> Result<usize, Status> {
    match query.get(name).filter(|text| !text.is_empty()) {
        Some(text) => text.parse().map_err(|_| Status::bad_request(format!("{name}: {text:?} is no count"))),
        None => Ok(default),
    }
}
