//! Watch: initial objects or replayed history, followed by live changes.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use api::{Reason, Status, objects::Scope};
use futures::stream;
use tokio::time::{Instant, Interval, MissedTickBehavior};
use tokio_util::sync::CancellationToken;

use super::{
    Core, convert::is_selected_converted, core::check_scope, list::parse_version, unsent::Unsent, withheld,
};
use crate::{
    Resource,
    contract::{Encoded, Event, EventKind, WatchOptions, WatchStream},
    limits,
    storage::{Change, Queued, Subscription, WatchStart, behind, codec, selection::Selection, too_old},
};

/// See [`crate::Registry::watch`].
pub(crate) async fn watch(
    core: &Arc<Core>,
    scope: &Scope,
    options: &WatchOptions,
) -> Result<WatchStream, Status> {
    let row = core.row(scope)?;
    row.require_verb("watch")?;
    check_scope(&row, &scope.namespace, false)?;
    let selection =
        Selection::parse(&row, &scope.namespace, &options.label_selector, &options.field_selector)?;
    let version = parse_version(&options.resource_version)?;
    let cache = core.cache(&row)?;
    // Initial events are equivalent to a list, so they must be up to date.
    if options.send_initial_events && version.is_some_and(|revision| revision > 0) {
        core.storage.wait_current(&cache).await?;
    }
    core.storage.wait_not_older(&cache, version).await?;
    let begin = match version {
        Some(revision) if revision > 0 && !options.send_initial_events => WatchStart::After(revision),
        _ => WatchStart::Present,
    };
    if let WatchStart::After(revision) = begin {
        Box::pin(core.storage.backfill(&cache, revision, &selection)).await;
    }
    let converted = is_selected_converted(&row, &selection).then(|| selection.clone());
    let selection = if converted.is_some() { selection.without_fields() } else { selection };
    let subscription = match cache.subscribe(&selection, begin, core.storage.applied_revision()) {
        // As upstream, report an expired resource version as the watch's only event. Clients restart after an
        // error event, but give up if the request is rejected.
        Err(status) if status.is(Reason::Expired) => {
            return Ok(Box::pin(stream::once(async { Err(status) })));
        }
        subscription => subscription?,
    };
    if let WatchStart::After(revision) = begin {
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
    /// The selectors applied to objects in their storage version.
    selection: Selection,
    /// Additional selectors, applied after conversion to the requested API version.
    converted: Option<Selection>,
    core: Arc<Core>,
    /// The objects still to be sent as initial events.
    present: Unsent<Arc<Encoded>>,
    end_of_present: Option<i64>,
    past: Unsent<Arc<Change>>,
    queue: tokio::sync::mpsc::Receiver<Arc<Queued>>,
    bookmarks: Option<Interval>,
    /// When the last bookmark before the watch's timeout is due.
    last_bookmark_at: Option<Instant>,
    /// The revision of a pending bookmark, which is sent once all events up to that revision have been
    /// delivered.
    due: Option<i64>,
    /// The newest revision that was delivered or skipped.
    delivered: i64,
    /// Canceled when this server can no longer keep up with the store.
    stale: CancellationToken,
    /// Whether the watch ends after delivering the queued events and the pending bookmark.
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
        let until_last = options.timeout.and_then(|timeout| timeout.checked_sub(limits::BOOKMARK_LEAD));
        let last_bookmark_at = until_last.and_then(|delay| Instant::now().checked_add(delay));
        let bookmarks = options.bookmarks.then(|| {
            let first = options.bookmark_phase.map_or(period, |phase| core.until_tick(period, phase));
            let first = first.min(until_last.unwrap_or(Duration::MAX));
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
            present: Unsent::new(present, |object| object.json.len()),
            end_of_present,
            past: Unsent::new(past, |change| change.object.json.len()),
            queue,
            bookmarks,
            last_bookmark_at,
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
        while let Some(object) = self.present.pop() {
            // The client must not resume from the last object that it received.
            let Some(object) = object else {
                return Some(Err(Status::expired("the initial events were not read in time")));
            };
            let change = Change { revision: object.revision, object, before: None, deleted: false };
            if let Some(event) = self.event_for(&change).await.transpose() {
                return Some(event);
            }
        }
        if let Some(revision) = self.end_of_present.take() {
            return Some(Ok(Event { kind: EventKind::InitialEventsEnd, object: None, revision }));
        }
        loop {
            let ready = self.past.pop();
            if let Some(change) = ready.or_else(|| self.queue.try_recv().ok().map(|queued| queued.change())) {
                let change = change?;
                if let Some(event) = self.event_for(&change).await.transpose() {
                    return Some(event);
                }
                continue;
            }
            if let Some(revision) = self.due.take() {
                // Never send a bookmark older than the last delivered revision, or a resuming client would
                // receive duplicate events.
                let revision = revision.max(self.delivered);
                return Some(Ok(Event { kind: EventKind::Bookmark, object: None, revision }));
            }
            if self.is_ending {
                return None;
            }
            let change = tokio::select! {
                biased;
                queued = self.queue.recv() => queued.and_then(|queued| queued.change()),
                () = tick(&mut self.bookmarks, self.last_bookmark_at) => {
                    // All changes up to this revision are already queued, and the queue is drained before the
                    // bookmark is sent.
                    self.due = Some(self.core.storage.applied_revision().max(self.delivered));
                    continue;
                }
                () = self.stale.cancelled() => {
                    // A stale server closes its watches (invariant C7). End with a bookmark and no error, so
                    // that the client resumes on another server without relisting.
                    self.due = self.bookmarks.is_some().then(|| self.core.storage.applied_revision().max(self.delivered));
                    self.is_ending = true;
                    continue;
                }
            };
            // Without a change, the cache has disconnected this watcher. End the stream without a 410, which
            // would force a relist. The client resumes the watch, and gets a 410 only if its resource version
            // is no longer in the history.
            let change = change?;
            if let Some(event) = self.event_for(&change).await.transpose() {
                return Some(event);
            }
        }
    }

    /// Converts a change to a watch event, or returns `None` if the watch's selectors exclude it.
    async fn event_for(&mut self, change: &Change) -> Result<Option<Event>, Status> {
        self.delivered = self.delivered.max(change.revision);
        let Some(selection) = &self.converted else {
            let Some((kind, object)) = to_event(&self.selection, change) else { return Ok(None) };
            // Box the conversion, or each of thousands of watch futures would reserve space for a webhook
            // call.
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
        let event = to_event(selection, &change);
        Ok(event.map(|(kind, object)| Event { kind, object: Some(object), revision: change.revision }))
    }
}

/// Waits until a bookmark is due, and moves the next one forward to `last_at` if that is sooner.
async fn tick(interval: &mut Option<Interval>, last_at: Option<Instant>) {
    let Some(interval) = interval else { return std::future::pending().await };
    interval.tick().await;
    let now = Instant::now();
    if let Some(last_at) = last_at.filter(|at| now < *at && *at < now + interval.period()) {
        interval.reset_at(last_at);
    }
}

/// Returns the event type and object that a change produces for a watch with the given selectors.
fn to_event(selection: &Selection, change: &Change) -> Option<(EventKind, Arc<Encoded>)> {
    let kind = selection.event(change)?;
    let object = match kind {
        // The object no longer matches the selectors. Send its last matching state at the revision of the
        // change.
        EventKind::Deleted if !change.deleted => {
            change.before.as_ref().map(|before| codec::at_revision(before, change.revision))?
        }
        _ => Arc::clone(&change.object),
    };
    Some((kind, object))
}
