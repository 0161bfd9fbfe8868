//! Optimistic concurrency.
//!
//! The loop behind every write of an object that exists: read, decide, compare and write, or begin again.
//!
//! The first attempt starts from the watch cache, which may be a moment old. That is safe, because the
//! transaction compares the revision; an error found on such a state is checked on a fresh one before the
//! caller hears of it.

use std::sync::Arc;

use api::{Status, objects::Target};
use async_trait::async_trait;

use super::Core;
use crate::{Resource, contract::Encoded, limits};

/// What became of one attempt.
pub(super) enum Attempt<T> {
    Done(T),
    /// There is nothing to write, if this state is the newest.
    Unchanged(T),
    /// Somebody was faster; this is what is there now.
    Beaten(Option<Arc<Encoded>>),
    /// Something beside the object was in the way.
    Again,
}

/// A write that can be tried on any state of its object.
#[async_trait]
pub(super) trait Write: Send {
    type Answer: Send;

    /// Whether a webhook refused. It is not asked about the same state again, so that stands if nothing has changed.
    fn is_refused(&self) -> bool;

    /// Tries it on `current`. `fresh`: the state is not older than the request.
    async fn attempt(&mut self, current: &Encoded, fresh: bool) -> Result<Attempt<Self::Answer>, Status>;
}

/// Tries until the write is through. `Ok(None)`: there is no such object.
pub(super) async fn until_written<W: Write>(
    core: &Core,
    row: &Resource,
    target: &Target,
    write: &mut W,
) -> Result<Option<W::Answer>, Status> {
    let (namespace, name) = (&target.scope.namespace, &target.name);
    let cache = core.cache_on_demand(row)?;
    let mut fresh = !cache.is_filled();
    let mut current = match fresh {
        true => core.storage.read(&cache, namespace, name).await?,
        false => cache.get(namespace, name),
    };
    // An attempt that ended in a server error may have been committed. Repeating it is safe only on the same revision: any change may be its own.
    let mut unanswered: Option<(Option<i64>, Status)> = None;
    for _ in 0..limits::WRITE_ATTEMPTS_MAX {
        if let Some((_, status)) = unanswered.take_if(|(tried, _)| *tried != revision(&current)) {
            return Err(status);
        }
        crate::offload::weigh(current.as_ref().map_or(0, |current| current.json.len())).await;
        let result = match &current {
            Some(current) => write.attempt(current, fresh).await,
            None if fresh => return Ok(None),
            None => Ok(Attempt::Again),
        };
        match result {
            Ok(Attempt::Done(answer)) => return Ok(Some(answer)),
            Ok(Attempt::Unchanged(answer)) if fresh => return Ok(Some(answer)),
            Ok(Attempt::Beaten(found)) => current = found,
            Err(status) if fresh => return Err(status),
            result => {
                let newest = core.storage.read(&cache, namespace, name).await?;
                let is_newest = revision(&newest) == revision(&current);
                match result {
                    Ok(Attempt::Unchanged(answer)) if is_newest => return Ok(Some(answer)),
                    Err(status) if is_newest && write.is_refused() => return Err(status),
                    Err(status) if status.code >= 500 => {
                        unanswered = Some((revision(&current), status));
                    }
                    _ => {}
                }
                current = newest;
            }
        }
        fresh = true;
    }
    Err(Status::modified(&row.group_resource(), name))
}

fn revision(of: &Option<Arc<Encoded>>) -> Option<i64> {
    of.as_ref().map(|object| object.revision)
}
