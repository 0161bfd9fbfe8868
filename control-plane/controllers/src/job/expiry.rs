//! The TTL-after-finished controller. Deletes a finished Job, with its pods, once its
//! `ttlSecondsAfterFinished` has passed.

use std::{sync::Arc, time::Duration};

use client::{Context, Error, Permissions, clock, driver::After, refs, typed::DeleteParams};
use jiff::Timestamp;
use k8s_openapi::api::batch::v1::Job;

use super::plan::finished_at;
use crate::{Options, catalog::READ};

pub(crate) fn permissions() -> Permissions {
    Permissions::new().allow(READ, "batch", &["jobs"]).allow(&["delete"], "batch", &["jobs"])
}

pub(crate) fn start(context: &Context, _: &Options) {
    context.controller("ttl-after-finished").reconciles(&context.informers.get::<Job>()).run_fn(reconcile);
}

async fn reconcile(job: Arc<Job>, context: Context) -> Result<After, Error> {
    match time_left(&job, clock::now()) {
        None => {}
        Some(Duration::ZERO) => {
            // The cache may not show yet that the TTL was extended.
            let live =
                context.client.namespaced::<Job>(refs::namespace(&*job)).get_opt(refs::name(&*job)).await?;
            if live.is_some_and(|live| live.metadata.generation == job.metadata.generation) {
                context.client.delete_seen_with(&*job, DeleteParams::foreground()).await?;
            }
        }
        Some(left) => return Ok(After::Delay(left)),
    }
    Ok(After::Change)
}

/// Returns the time until the Job must be deleted, or `None` if it does not expire.
pub(super) fn time_left(job: &Job, now: Timestamp) -> Option<Duration> {
    let ttl = job.spec.as_ref()?.ttl_seconds_after_finished.filter(|_| !refs::is_terminating(job))?;
    let end = finished_at(job).filter(|end| *end != Timestamp::MAX)?;
    let left = end.as_second() + i64::from(ttl) - now.as_second();
    Some(Duration::from_secs(u64::try_from(left).unwrap_or(0)))
}
