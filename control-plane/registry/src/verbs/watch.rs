//! Watch: the present, the past since a revision, and what comes.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use api::{Reason, Status, objects::Scope};
use futures::stream;
use tokio::time::{Instant, Interval, MissedTickBehavior};
use tokio_util::sync::CancellationToken;

use super::{Core, convert::is_selected_converted, core::check_scope, list::parse_version, withheld};
use crate::{
    Resource,
    contract::{Encoded, Event, EventKind, WatchOptions, WatchStream},
    storage::{Begin, Change, Subscription, behind, codec, selection::Selection, too_old},
};

/// See [`crate::Registry::watch`].
pub(crate) async fn watch(
    core: &Arc<Core>,
    scope: &Scope,
    options: &WatchOptions,
) -> Result<WatchStream, Status> {
    let row = core.row(scope)?;
    if row.location.is_none() || !row.serves("watch") {
        return Err(Status::method_not_allowed(&row.group_resource(), "watch"));
    }
    check_scope(&row, &scope.namespace, false)?;
    let selection =
        Selection::parse(&row, &scope.namespace, &options.label_selector, &options.field_selector)?;
    let version = parse_version(&options.resource_version)?;
    let cache = core.cache(&row)?;
    // Initial events are a list, and a list is current.
    if options.send_initial_events && version.is_some_and(|revision| revision > 0) {
        core.storage.be_current(&cache).await?;
    }
    core.storage.be_not_older(&cache, version).await?;
    let begin = match version {
        Some(revision) if revision > 0 && !options.send_initial_events => Begin::After(revision),
        _ => Begin::Present,
    };
    if let Begin::After(revision) = begin {
        Box::pin(core.storage.backfill(&cache, revision, &selection)).await;
    }
    let converted = is_selected_converted(&row, &selection).then(|| selection.clone());
    let selection = if converted.is_some() { selection.without_fields() } else { selection };
    let subscription = match cache.subscribe(&selection, begin, core.storage.reached()) {
        // The watch begins and says so in its only event, as upstream's does: clients begin anew then, while they give up when it is refused.
        Err(status) if status.is(Reason::Expired) => {
            return Ok(Box::pin(stream::once(async { Err(status) })));
        }
        subscription => subscription?,
    };
    if let Begin::After(revision) = begin {
        let check = withheld::in_replay(core, &row, &cache, &selection, revision, &subscription.past);
        // Clients retry a watch after a 429. After other errors they list again.
        if Box::pin(check).await.map_err(|_| behind())? {
            return Ok(Box::pin(stream::iter([Err(too_old(revision, subscription.revision))])));
        }
    }
    let period = Duration::from_millis(core.options.bookmark_period_ms.max(1));
    let mut watcher = Watcher::new(row, selection, Arc::clone(core), subscription, options, period);
    watcher.converted = converted;
    Ok(Box::pin(stream::unfold(watcher, |mut watcher| async move {
        let event = watcher.next().await?;
        watcher.ended |= event.is_err();
        Some((event, watcher))
    })))
}

struct Watcher {
    row: Arc<Resource>,
    /// What is selected of the stored objects.
    selection: Selection,
    /// What is selected besides, once they have been converted.
    converted: Option<Selection>,
    core: Arc<Core>,
    /// Events known already.
    present: VecDeque<Arc<Encoded>>,
    end_of_present: Option<i64>,
    past: VecDeque<Arc<Change>>,
    queue: tokio::sync::mpsc::Receiver<Arc<Change>>,
    bookmarks: Option<Interval>,
    /// A bookmark that is due once everything up to its revision has been delivered.
    due: Option<i64>,
    /// The newest revision that was delivered or skipped.
    delivered: i64,
    /// Cancelled when the server is stale.
    stale: CancellationToken,
    /// The watch ends once what is queued or due has been delivered.
    is_ending: bool,
    ended: bool,
}

impl Watcher {
    fn new(
        row: Arc<Resource>,
        selection: Selection,
        core: Arc<Core>,
        subscription: Subscription,
        options: &WatchOptions,
        period: Duration,
    ) -> Self {
        let Subscription { snapshot, past, queue, revision } = subscription;
        let snapshot = snapshot.map(|snapshot| snapshot.narrowed(&selection));
        let present: VecDeque<_> = snapshot
            .iter()
            .flat_map(|snapshot| snapshot.after(&selection.namespace, ""))
            .filter(|(_, object)| selection.matches(object))
            .map(|(_, object)| Arc::clone(object))
            .collect();
        let bookmarks = options.bookmarks.then(|| {
            let first = options.bookmark_phase.map_or(period, |phase| core.until_tick(period, phase));
            let mut interval = tokio::time::interval_at(Instant::now() + first, period);
            interval.set_missed_tick_behavior(MissedTickBehavior::Skip);
            interval
        });
        let tells_end = options.send_initial_events && options.bookmarks;
        let end_of_present = (tells_end && snapshot.is_some()).then_some(revision);
        Self {
            row,
            selection,
            converted: None,
            stale: core.storage.freshness.end_of_watch(),
            is_ending: false,
            core,
            present,
            end_of_present,
            past,
            queue,
            bookmarks,
            due: (options.bookmarks && options.starts_with_bookmark && snapshot.is_none())
                .then_some(revision),
            delivered: revision,
            ended: false,
        }
    }

    async fn next(&mut self) -> Option<Result<Event, Status>> {
        if self.ended {
            return None;
        }
        while let Some(object) = self.present.pop_front() {
            let change = Change { revision: object.revision, object, before: None, deleted: false };
            if let Some(event) = self.seen(&change).await.transpose() {
                return Some(event);
            }
        }
        if let Some(revision) = self.end_of_present.take() {
            return Some(Ok(Event { kind: EventKind::InitialEventsEnd, object: None, revision }));
        }
        loop {
            if let Some(change) = self.past.pop_front().or_else(|| self.queue.try_recv().ok()) {
                if let Some(event) = self.seen(&change).await.transpose() {
                    return Some(event);
                }
                continue;
            }
            if let Some(revision) = self.due.take() {
                // A client that resumed from an older revision would get the changes since then twice.
                let revision = revision.max(self.delivered);
                return Some(Ok(Event { kind: EventKind::Bookmark, object: None, revision }));
            }
            if self.is_ending {
                return None;
            }
            let change = tokio::select! {
                biased;
                change = self.queue.recv() => change,
                () = tick(&mut self.bookmarks) => {
                    // Changes up to here are in the queue already; it is drained before the bookmark goes.
                    self.due = Some(self.core.storage.reached().max(self.delivered));
                    continue;
                }
                () = self.stale.cancelled() => {
                    // C7. With a last bookmark and no error, the client resumes at another server without a list.
                    self.due = self.bookmarks.is_some().then(|| self.core.storage.reached().max(self.delivered));
                    self.is_ending = true;
                    continue;
                }
            };
            match change {
                Some(change) => {
                    if let Some(event) = self.seen(&change).await.transpose() {
                        return Some(event);
                    }
                }
                // It was cut off. Its client resumes, and is told then if the history is gone too: a 410 now would make it list everything.
                None => return None,
            }
        }
    }

    /// What of a change shows through the selection.
    async fn seen(&mut self, change: &Change) -> Result<Option<Event>, Status> {
        self.delivered = self.delivered.max(change.revision);
        let Some(selection) = &self.converted else {
            let Some((kind, object)) = shown(&self.selection, change) else { return Ok(None) };
            // Conversions are boxed, or each of many thousand watches would have room for a call of a webhook.
            let object = match self.row.is_converted() {
                true => Box::pin(self.core.served(&self.row, vec![object])).await?.pop(),
                false => Some(object),
            };
            return Ok(Some(Event { kind, object, revision: change.revision }));
        };
        if self.selection.event(change).is_none() {
            return Ok(None);
        }
        let change = Box::pin(self.core.served_change(&self.row, change)).await?;
        let event = shown(selection, &change);
        Ok(event.map(|(kind, object)| Event { kind, object: Some(object), revision: change.revision }))
    }
}

async fn tick(interval: &mut Option<Interval>) {
    match interval {
        Some(interval) => _ = interval.tick().await,
        None => std::future::pending().await,
    }
}

/// The event that a change is to those who select so.
fn shown(selection: &Selection, change: &Change) -> Option<(EventKind, Arc<Encoded>)> {
    let kind = selection.event(change)?;
    let object = match kind {
        // It ceased to match: the last state that did, at the revision of the change.
        EventKind::Deleted if !change.deleted => {
            change.before.as_ref().map(|before| codec::at_revision(before, change.revision))?
        }
        _ => Arc::clone(&change.object),
    };
    Some((kind, object))
}
