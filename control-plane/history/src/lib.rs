//! Object history for a Kontiki cluster: change attribution, diffs, undelete and rollback.
//!
//! **Internal to Kontiki:** this crate may change in any release.
//!
//! The registry retains earlier object states ([`registry::past`]). This crate turns them into human-readable
//! reports, and into writes that restore them.
//!
//! ```text
//! GET  /kontiki/v1/history   ─┬─ timeline ── registry::past::changes ── fields (what differs)
//! GET  /kontiki/v1/diff      ─┘
//! POST /kontiki/v1/undelete  ─┬─ restore: load (then and now) ── plan, effects (pure) ── apply (requests as the caller)
//! POST /kontiki/v1/rollback  ─┘
//! POST /kontiki/v1/purge     ─── the old values of a Secret
//! ```
//!
//! All parameters are passed in the query string, so the audit log records them. The response types are in
//! [`wire`].
//!
//! # Invariants
//!
//! * The crate has no permissions of its own. To see an object's history, a caller needs current read access
//!   and the `history` verb on it. For a Secret, a reader without that verb sees who changed which key, but
//!   no values.
//! * Every write is sent as the caller and passes through authorization, admission and audit (invariant C1).
//! * A restore and its dry run use the same plan, which accounts for how built-in controllers and the garbage
//!   collector will react. The report lists everything that could not be restored (invariant D3).
//! * A restore is stateless. Repeating the request completes an interrupted restore.
//!
//! The crate runs no background tasks and holds no state between requests.

#![allow(
    clippy::result_large_err,
    reason = "a Status is built once per refused request and moved, never copied"
)]

mod authorship;
mod fields;
mod limits;
mod permissions;
mod restore;
mod selection;
mod timeline;
pub mod wire;

use std::sync::Arc;

use api::{Reason, Status};
use apiserver::endpoint::{Access, Call, Service, ServiceResponse};
use async_trait::async_trait;
use http::Method;

use crate::restore::Mode;

/// Registers this crate's endpoints with the API server.
pub fn serve(access: &Access) {
    for (name, operation, concurrency) in [
        ("history", Operation::History, limits::HISTORIES_MAX),
        ("diff", Operation::Diff, limits::COMPARISONS_MAX),
        ("undelete", Operation::Restore(Mode::Undelete), limits::COMPARISONS_MAX),
        ("rollback", Operation::Restore(Mode::Rollback), limits::COMPARISONS_MAX),
        ("purge", Operation::Purge, limits::COMPARISONS_MAX),
    ] {
        access.serve(name, Arc::new(Route { access: access.clone(), operation, concurrency }));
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
    concurrency: usize,
}

#[async_trait]
impl Service for Route {
    fn calls_max(&self) -> usize {
        self.concurrency
    }

    async fn serve(&self, call: Call) -> Result<ServiceResponse, Status> {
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
            Operation::History => ServiceResponse::json(&Box::pin(timeline::history(access, &call)).await?),
            Operation::Diff => ServiceResponse::json(&Box::pin(timeline::diff(access, &call)).await?),
            Operation::Restore(mode) => {
                ServiceResponse::json(&Box::pin(restore::run(access, &call, mode)).await?)
            }
            Operation::Purge => ServiceResponse::json(&Box::pin(purge(access, &call)).await?),
        }
    }
}

async fn purge(access: &Access, call: &Call) -> Result<wire::Purged, Status> {
    let selection = selection::Selection::of(&call.query, &access.registry().catalog())?;
    let (namespace, name) = (selection.namespace.as_str(), selection.name.as_str());
    let Some(resource) =
        selection.resource.as_ref().filter(|resource| selection::is_secret(resource) && !name.is_empty())
    else {
        return Err(Status::bad_request("only the history of a single Secret can be purged"));
    };
    if call.query.flag("dryRun") {
        return Err(Status::bad_request("purge does not support dry run"));
    }
    permissions::Permissions::new(access, &call.caller).purge(resource, namespace, name).await?;
    let purged = access.registry().purge(resource, namespace, name).await?;
    Ok(wire::Purged { purged: purged.values, differing_copies: purged.differing_copies })
}
