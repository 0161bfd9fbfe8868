//! The history of a Kontiki cluster's objects: who changed what, differences, undelete and rollback.
//!
//! The registry keeps the past ([`registry::past`]). This crate turns it into answers for people, and into writes that bring it back.
//!
//! ```text
//! GET  /kontiki/v1/history   ─┬─ timeline ── registry::past::changes ── fields (what differs)
//! GET  /kontiki/v1/diff      ─┘
//! POST /kontiki/v1/undelete  ─┬─ restore: load (then and now) ── plan, effects (pure) ── apply (requests as the caller)
//! POST /kontiki/v1/rollback  ─┘
//! POST /kontiki/v1/purge     ─── the old values of a Secret
//! ```
//!
//! All parameters are in the query, where the audit log sees them. The answers are the types of [`wire`].
//!
//! # Invariants
//!
//! * The crate has no rights. It shows an object's past to who may read the object today and has the verb `history` on it. Of a
//!   Secret, a reader without that verb learns who changed which key, and no value.
//! * Every write is a request of the caller, through authorization, admission and audit (C1).
//! * A restore and its dry run share one plan, which includes what built-in controllers and the garbage collector do next. The report
//!   names everything that could not be restored (D3).
//! * A restore keeps no state. One that was cut off is finished by asking again.
//!
//! Nothing runs and nothing is held between requests.

#![allow(
    clippy::result_large_err,
    reason = "a Status is built once per refused request and moved, never copied"
)]

mod authorship;
mod fields;
mod limits;
mod restore;
mod rights;
mod selection;
mod timeline;
pub mod wire;

use std::sync::Arc;

use api::{Reason, Status};
use apiserver::endpoint::{Access, Answer, Call, Service};
use async_trait::async_trait;
use http::Method;

use crate::restore::Mode;

/// Has the API server answer the paths of this crate.
pub fn serve(access: &Access) {
    for (name, operation, at_once) in [
        ("history", Operation::History, limits::HISTORIES_MAX),
        ("diff", Operation::Diff, limits::COMPARISONS_MAX),
        ("undelete", Operation::Restore(Mode::Undelete), limits::COMPARISONS_MAX),
        ("rollback", Operation::Restore(Mode::Rollback), limits::COMPARISONS_MAX),
        ("purge", Operation::Purge, limits::COMPARISONS_MAX),
    ] {
        access.serve(name, Arc::new(Route { access: access.clone(), operation, at_once }));
    }
}

#[derive(Clone, Copy)]
enum Operation {
    History,
    Diff,
    Restore(Mode),
    Purge,
}

struct Route {
    access: Access,
    operation: Operation,
    at_once: usize,
}

#[async_trait]
impl Service for Route {
    fn calls_max(&self) -> usize {
        self.at_once
    }

    async fn serve(&self, call: Call) -> Result<Answer, Status> {
        if !call.path.is_empty() {
            return Err(Status::no_such_resource());
        }
        let method = match self.operation {
            Operation::History | Operation::Diff => Method::GET,
            Operation::Restore(_) | Operation::Purge => Method::POST,
        };
        if call.method != method {
            return Err(Status::failure(Reason::MethodNotAllowed, format!("only {method} is allowed")));
        }
        let access = &self.access;
        match self.operation {
            Operation::History => Answer::json(&Box::pin(timeline::history(access, &call)).await?),
            Operation::Diff => Answer::json(&Box::pin(timeline::diff(access, &call)).await?),
            Operation::Restore(mode) => Answer::json(&Box::pin(restore::run(access, &call, mode)).await?),
            Operation::Purge => Answer::json(&Box::pin(purge(access, &call)).await?),
        }
    }
}

async fn purge(access: &Access, call: &Call) -> Result<wire::Purged, Status> {
    let selection = selection::Selection::of(&call.query, &access.registry().catalog())?;
    let (namespace, name) = (selection.namespace.as_str(), selection.name.as_str());
    let Some(resource) =
        selection.resource.as_ref().filter(|resource| selection::is_secret(resource) && !name.is_empty())
    else {
        return Err(Status::bad_request("only the past of one Secret can be purged"));
    };
    if call.query.flag("dryRun") {
        return Err(Status::bad_request("a purge has no dry run"));
    }
    let mut rights = rights::Rights::new(access, &call.caller);
    for verb in ["delete", registry::past::VERB] {
        rights.require(verb, resource, namespace, name).await?;
    }
    let purged = access.registry().purge(resource, namespace, name).await?;
    Ok(wire::Purged { purged: purged.values, differing_copies: purged.differing_copies })
}
