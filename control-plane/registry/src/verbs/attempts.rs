//! Optimistic concurrency.
//!
//! The read-modify-write retry loop behind every write to an existing object.
//!
//! The first attempt uses the watch cache, which may be slightly stale. That is safe because the transaction
//! compares the revision. An error based on cached state is confirmed against fresh state before it is
//! returned.

use std::sync::Arc;

use api::{Status, objects::Target};
use async_trait::async_trait;

use super::Core;
use crate::{Resource, contract::Encoded, limits};

/// The outcome of one write attempt.
pub(super) enum Attempt<T> {
    Done(T),
    /// The write changes nothing, provided that the object it was computed from is still current.
    Unchanged(T),
    /// A concurrent write won. Contains the current object.
    LostRace(Option<Arc<Encoded>>),
    /// A precondition on another key failed, so the write must be retried.
    Again,
}

/// A write that can be retried against any version of its object.
#[async_trait]
pub(super) trait Write: Send {
    type Output: Send;

    /// Whether a webhook rejected the write. The rejection is final unless the object has changed.
    fn is_refused(&self) -> bool;

    /// Attempts the write against `current`. `fresh` means that `current` was read after the request arrived.
    async fn attempt(&mut self, current: &Encoded, fresh: bool) -> Result<Attempt<Self::Output>, Status>;
}

/// Retries the write until it completes. Returns `Ok(None)` if the object does not exist.
pub(super) async fn until_written<W: Write>(
    core: &Core,
    row: &Resource,
    target: &Target,
    write: &mut W,
) -> Result<Option<W::Output>, Status> {
    let (namespace, name) = (&target.scope.namespace, &target.name);
    let cache = core.cache_on_demand(row)?;
    let mut fresh = !cache.is_filled();
    let mut current = match fresh {
        true => core.storage.read(&cache, namespace, name).await?,
        false => cache.get(namespace, name),
    };
    // An attempt that failed with a server error may still have been committed. Retry only if the object's
    // revision is unchanged, because a new revision could be the result of that attempt.
    let mut unanswered: Option<(Option<i64>, Status)> = None;
    let mut attempts = 0;
    while attempts < limits::WRITE_ATTEMPTS_MAX {
        attempts += 1;
        if let Some((_, status)) = unanswered.take_if(|(tried, _)| *tried != revision(&current)) {
            return Err(status);
        }
        crate::offload::report_size(current.as_ref().map_or(0, |current| current.json.len())).await;
        let result = match &current {
            Some(current) => write.attempt(current, fresh).await,
            None if fresh => return Ok(None),
            None => Ok(Attempt::Again),
        };
        match result {
            Ok(Attempt::Done(output)) => return Ok(Some(output)),
            Ok(Attempt::Unchanged(output)) if fresh => return Ok(Some(output)),
            Ok(Attempt::LostRace(found)) => {
                // Another writer has made progress, so only the request's timeout limits these retries.
                attempts -= usize::from(revision(&found) > revision(&current));
                current = found;
            }
            Err(status) if fresh => return Err(final_error(unanswered, status)),
            result => {
                if let Err(status @ Status { code: 500.., .. }) = &result {
                    unanswered = Some((revision(&current), status.clone()));
                }
                let newest = core.storage.read(&cache, namespace, name).await;
                let newest = newest.map_err(|status| final_error(unanswered.take(), status))?;
                let is_newest = revision(&newest) == revision(&current);
                match result {
                    Ok(Attempt::Unchanged(output)) if is_newest => return Ok(Some(output)),
                    Err(status) if is_newest && write.is_refused() => return Err(status),
                    _ => {}
                }
                current = newest;
            }
        }
        fresh = true;
    }
    Err(Status::modified(&row.group_resource(), name))
}

/// Chooses the error for the client. It must not invite a retry if an earlier attempt may have been
/// committed.
fn final_error(unanswered: Option<(Option<i64>, Status)>, last: Status) -> Status {
    let invites_retry = last.details.as_ref().is_some_and(|details| details.retry_after_seconds.is_some());
    unanswered.filter(|_| invites_retry).map_or(last, |(_, earlier)| earlier)
}

fn revision(of: &Option<Arc<Encoded>>) -> Option<i64> {
    of.as_ref().map(|object| object.revision)
}
