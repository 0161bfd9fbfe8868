//! etcd's Watch service: many watches on one gRPC stream.
//!
//! ```text
//!  client ── requests ──────────────────────────┐
//!  timer, changes of users, lost leader ────────┤ signals
//!                                               ▼
//!  watch::Hub ── subscriptions with events ──► Session ── responses ──► connection
//!                                               ▲
//!  database ── events that a watch missed ──────┘ reading
//! ```
//!
//! A session (the server side of one stream) has no task of its own. The connection polls it only when the
//! client can accept another response. Meanwhile each subscription queues events up to a limit, and reads any
//! overflow from the database later. A slow client therefore costs little memory and loses no events. A watch
//! is canceled only if its unread revisions are compacted.

mod requests;
mod responses;
mod server;

use std::collections::{BTreeMap, BTreeSet, HashSet, VecDeque};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures::stream::FuturesUnordered;
use futures::{Stream, StreamExt};
use proto::etcd::etcdserverpb as pb;
use store_client::{Change, ChangeKind, Denial, Error, KeyRange, Revision};
use tokio::sync::watch;
use tokio::time::{Interval, MissedTickBehavior, interval_at};
use tonic::{Request, Response, Status, Streaming};

use super::authentication::{Needs, leader_lost, needs_leader};
use super::{Api, error};
use crate::auth::Caller;
use crate::limits::{
    COMPACTED_WATCH_IDS_MAX, EVENTS_IN_A_ROW_MAX, WATCH_PROGRESS_INTERVAL_DEFAULT,
    WATCH_PROGRESS_INTERVAL_MIN,
};
use crate::member::Handle;
use crate::mvcc::ChangeSet;
use crate::watch::{Delivery, History as _, Step, Subscription, SubscriptionHandle, Wakeups};
use requests::{Admitted, Received, Refused, RequestReader, StreamRequest, stream_failure};
use responses::{EncodedResponse, event, fragments, single_event};
pub use server::Watches;

/// The watch ID for responses that are not tied to a watch, as in etcd.
const NO_WATCH: i64 = -1;

impl Api {
    /// Opens a watch stream.
    async fn watch(self, request: Request<Streaming<pb::WatchRequest>>) -> Result<Response<Session>, Status> {
        let needs_leader = needs_leader(request.metadata());
        self.admit(Needs::ReadyVoter, needs_leader).await?;
        let credentials = self.credentials(&request);
        let requests = RequestReader { requests: request.into_inner(), api: self, credentials };
        Ok(Response::new(Session::new(Box::new(requests), needs_leader)))
    }
}

/// An input to a watch stream other than key changes.
enum Signal {
    /// The client has sent a request, or has closed its half of the stream.
    Received(Received),
    /// Periodic progress notifications are due.
    Tick(Interval),
    /// Users or roles have changed.
    Users(watch::Receiver<u64>),
    /// The member has been without a leader for longer than an election takes.
    NoLeader,
    /// The member has stopped.
    Stopped,
}

/// A subscription that has finished reading from the database.
struct ReadDone {
    id: i64,
    subscription: Subscription,
    outcome: Result<Option<ChangeSet>, Error>,
}

type Waiting<T> = FuturesUnordered<Pin<Box<dyn Future<Output = T> + Send>>>;

struct Session {
    api: Api,
    /// The watches by ID. Clients choose the IDs, and most streams have one watch. Boxing keeps the map's
    /// unused slots small.
    watches: BTreeMap<i64, Box<Entry>>,
    /// Watches that compaction has ended. As in etcd, the client can still cancel them and gets a confirmation.
    compacted: BTreeSet<i64>,
    wakeups: Arc<Wakeups>,
    /// Watches that may have events, in polling order.
    ready: VecDeque<i64>,
    /// The number of events sent since the stream last polled its other inputs (`signals` and history reads).
    events_in_a_row: u32,
    /// Subscriptions with a database read in progress.
    reading: Waiting<ReadDone>,
    signals: Waiting<Signal>,
    /// Responses waiting to be sent.
    responses: VecDeque<Result<EncodedResponse, Status>>,
    next_id: i64,
    /// The pending progress request, if any.
    progress: Option<ProgressRequest>,
    /// The client has closed its half of the stream, but still receives.
    is_half_closed: bool,
    /// Whether the stream ends after the queued responses.
    is_ended: bool,
}

/// The state of one watch on the stream.
struct Entry {
    subscription: Location,
    owner: Option<Owner>,
    /// Whether the `created` response has been sent.
    is_announced: bool,
    fragment: bool,
    progress_notify: bool,
    /// Whether an event was sent since the last progress tick, which makes a notification unnecessary.
    was_active: bool,
    no_put: bool,
    no_delete: bool,
}

/// Where a watch's subscription currently is: held by the stream, or moved into a database read.
enum Location {
    Here(Subscription),
    /// The subscription has moved into a database read; see [`ReadDone`].
    Reading(SubscriptionHandle),
}

impl Location {
    fn keys(&self) -> KeyRange {
        match self {
            Self::Here(subscription) => subscription.keys(),
            Self::Reading(handle) => handle.keys(),
        }
    }

    fn concerns(&self, change: &Change) -> bool {
        match self {
            Self::Here(subscription) => subscription.concerns(change),
            Self::Reading(handle) => handle.concerns(change),
        }
    }

    /// Requests a progress notification.
    fn request_progress(&self) {
        match self {
            Self::Here(subscription) => subscription.handle().request_progress(),
            Self::Reading(handle) => handle.request_progress(),
        }
    }

    /// Whether `subscription` still belongs to this watch, which may have been canceled and its ID reused.
    fn owns_subscription(&self, subscription: &Subscription) -> bool {
        matches!(self, Self::Reading(handle) if handle.is_of(subscription))
    }

    /// Takes ownership of the subscription for a database read.
    fn take(&mut self) -> Option<Subscription> {
        let Self::Here(subscription) = self else { return None };
        let reading = Self::Reading(subscription.handle());
        match std::mem::replace(self, reading) {
            Self::Here(subscription) => Some(subscription),
            Self::Reading(_) => None,
        }
    }
}

/// The user who created a watch. Boxed so that `Option<Owner>` is pointer-sized, because most watches have no
/// owner.
struct Owner(Box<Caller>);

impl Owner {
    fn new(caller: Caller) -> Option<Self> {
        match caller {
            Caller::Anonymous => None,
            Caller::Trusted | Caller::User(_) => Some(Self(Box::new(caller))),
        }
    }
}

impl Entry {
    /// Whether a change matches the watch's key range and filters.
    fn matches_change(&self, change: &Change) -> bool {
        let is_filtered = match change.kind {
            ChangeKind::Put => self.no_put,
            ChangeKind::Delete => self.no_delete,
        };
        !is_filtered && self.subscription.concerns(change)
    }

    /// Checks that the user who created the watch may still read its keys.
    fn check(&self, handle: &Handle) -> Result<(), Denial> {
        if !handle.auth().is_required() {
            return Ok(());
        }
        let Some(Owner(caller)) = &self.owner else { return Err(Denial::UserEmpty) };
        handle.auth().check_watch(caller, &self.subscription.keys())
    }
}

/// A progress request for all watches of the stream. The response is one revision that all watches have
/// reached, and it must not be older than any event already sent. A watch that reaches the revision is
/// therefore paused until all other watches have reached it too.
struct ProgressRequest {
    /// The revision that all watches must reach.
    revision: i64,
    /// Watches that have not yet reached the revision that the progress notification will report.
    waiting: HashSet<i64>,
    /// Watches that have reached `revision` and are paused until the progress notification is sent. They may
    /// have more events.
    held: Vec<i64>,
    /// The client's later requests, which are not read until this one is finished. A new watch could start
    /// after `revision`, and would make it impossible to respond.
    requests: Box<RequestReader>,
}

impl Stream for Session {
    type Item = Result<EncodedResponse, Status>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let session = &mut *self;
        loop {
            if let Some(response) = session.responses.pop_front() {
                return Poll::Ready(Some(response));
            }
            if session.is_ended || (session.is_half_closed && session.watches.is_empty()) {
                return Poll::Ready(None);
            }
            // Prioritize events, because polling the stream's other inputs (such as client requests and
            // history reads) costs as much as sending an event. `EVENTS_IN_A_ROW_MAX` keeps those inputs from
            // starving.
            if session.events_in_a_row < EVENTS_IN_A_ROW_MAX && session.next_event(context) {
                session.events_in_a_row += 1;
                continue;
            }
            let was_quiet = std::mem::take(&mut session.events_in_a_row) < EVENTS_IN_A_ROW_MAX;
            let mut idle = true;
            if let Poll::Ready(Some(signal)) = session.signals.poll_next_unpin(context) {
                session.signal(signal);
                idle = false;
            }
            if !session.reading.is_empty()
                && let Poll::Ready(Some(done)) = session.reading.poll_next_unpin(context)
            {
                session.read_done(done);
                idle = false;
            }
            if idle && (was_quiet || !session.next_event(context)) {
                return Poll::Pending;
            }
        }
    }
}

impl Session {
    fn new(requests: Box<RequestReader>, needs_leader: bool) -> Self {
        let api = requests.api.clone();
        let signals: Waiting<Signal> = FuturesUnordered::new();
        signals.push(Box::pin(next_request(requests)));
        signals.push(Box::pin(tick(progress_ticks(&api.handle))));
        signals.push(Box::pin(users(api.handle.auth().changes())));
        signals.push(Box::pin(stopped(api.handle.clone())));
        if needs_leader {
            signals.push(Box::pin(no_leader(api.handle.clone())));
        }
        Self {
            api,
            watches: BTreeMap::new(),
            compacted: BTreeSet::new(),
            wakeups: Arc::default(),
            ready: VecDeque::new(),
            events_in_a_row: 0,
            reading: FuturesUnordered::new(),
            signals,
            responses: VecDeque::new(),
            next_id: 0,
            progress: None,
            is_half_closed: false,
            is_ended: false,
        }
    }

    /// Advances the next ready watch or refills the ready list. Returns `false` if none is ready, in which
    /// case the next event wakes the task.
    fn next_event(&mut self, context: &mut Context<'_>) -> bool {
        match self.ready.pop_front() {
            Some(id) => {
                self.advance(id);
                true
            }
            None => self.wakeups.poll_woken(context, &mut self.ready).is_ready(),
        }
    }

    fn signal(&mut self, signal: Signal) {
        match signal {
            Signal::Received(Received::Request(requests, request)) => self.request(request, requests),
            // A client may close its half of the stream and still receive events.
            Signal::Received(Received::Closed) => self.is_half_closed = true,
            Signal::Received(Received::Broken(status)) => self.fail(status),
            // Send an error, because etcd clients do not reconnect a stream that ends cleanly.
            Signal::Stopped => self.fail(Status::unavailable("etcdserver: server stopped")),
            Signal::Tick(ticks) => {
                self.notify_progress();
                self.signals.push(Box::pin(tick(ticks)));
            }
            Signal::Users(changes) => {
                self.check_permissions();
                self.signals.push(Box::pin(users(changes)));
            }
            // Fail the stream so that the client switches to another member.
            Signal::NoLeader => self.fail(error::no_leader()),
        }
    }

    /// Cancels the watches of users who may no longer read the keys.
    fn check_permissions(&mut self) {
        let handle = &self.api.handle;
        let denied = self.watches.iter().filter_map(|(id, entry)| Some((*id, entry.check(handle).err()?)));
        for (id, denial) in denied.collect::<Vec<_>>() {
            self.cancel_because(id, denial.into());
        }
    }

    /// Handles a request, and continues with the following `requests`.
    fn request(&mut self, request: StreamRequest, requests: Box<RequestReader>) {
        match request {
            StreamRequest::Create(create, admitted) => self.create(&create, admitted),
            StreamRequest::Cancel(id) => self.cancel(id),
            StreamRequest::Progress if !self.watches.is_empty() => return self.request_progress(requests),
            StreamRequest::Progress | StreamRequest::Nothing => {}
        }
        self.signals.push(Box::pin(next_request(requests)));
    }

    fn create(&mut self, create: &pb::WatchCreateRequest, admitted: Result<Admitted, Refused>) {
        let admitted = match admitted {
            Ok(admitted) => Ok(admitted),
            Err(Refused::Cancelled(error)) => Err(error),
            Err(Refused::NotCreated(reason)) => return self.refuse(&reason),
            Err(Refused::Unavailable(status)) => return self.fail(status),
        };
        let id = match self.choose_id(create.watch_id) {
            Ok(id) => id,
            Err(reason) => return self.refuse(reason),
        };
        self.compacted.remove(&id);
        let Admitted { caller, subscription } = match admitted {
            Ok(admitted) => admitted,
            Err(error) => {
                self.send(pb::WatchResponse { watch_id: id, created: true, ..self.response(None) });
                return self.cancel_because(id, error);
            }
        };
        subscription.set_wakeups(self.wakeups.clone(), id);
        let filtered = |kind: pb::watch_create_request::FilterType| create.filters.contains(&kind.into());
        let entry = Entry {
            subscription: Location::Here(subscription),
            owner: Owner::new(caller),
            is_announced: false,
            fragment: create.fragment,
            progress_notify: create.progress_notify,
            was_active: false,
            no_put: filtered(pb::watch_create_request::FilterType::Noput),
            no_delete: filtered(pb::watch_create_request::FilterType::Nodelete),
        };
        self.watches.insert(id, Box::new(entry));
        // Poll the new watch immediately, so that its `created` response precedes the responses to later
        // requests.
        self.advance(id);
    }

    fn choose_id(&mut self, requested: i64) -> Result<i64, &'static str> {
        if requested != 0 {
            let taken = self.watches.contains_key(&requested);
            return if taken {
                Err("mvcc: duplicate watch ID provided on the WatchStream")
            } else {
                Ok(requested)
            };
        }
        while self.watches.contains_key(&self.next_id) {
            self.next_id += 1;
        }
        self.next_id += 1;
        Ok(self.next_id - 1)
    }

    fn refuse(&mut self, reason: &str) {
        let refused = pb::WatchResponse {
            watch_id: NO_WATCH,
            created: true,
            canceled: true,
            cancel_reason: reason.to_owned(),
            ..self.response(None)
        };
        self.send(refused);
    }

    fn cancel(&mut self, id: i64) {
        let entry = self.watches.remove(&id);
        if entry.is_none() && !self.compacted.remove(&id) {
            return;
        }
        if entry.is_some_and(|entry| !entry.is_announced) {
            // The client expects a `created` response before the `canceled` one.
            self.send(pb::WatchResponse { watch_id: id, created: true, ..self.response(None) });
        }
        self.send(pb::WatchResponse { watch_id: id, canceled: true, ..self.response(None) });
        self.has_reached_progress(id);
    }

    /// Cancels a watch and sends the reason to the client.
    fn cancel_because(&mut self, id: i64, reason: Error) {
        if let Some(status) = stream_failure(&reason) {
            return self.fail(status);
        }
        self.watches.remove(&id);
        let compact_revision = match reason {
            Error::Compacted { oldest } => {
                if self.compacted.len() == COMPACTED_WATCH_IDS_MAX {
                    self.compacted.pop_first();
                }
                self.compacted.insert(id);
                oldest.0
            }
            _ => 0,
        };
        let cancel_reason = error::watch_reason(reason);
        let ended = pb::WatchResponse {
            watch_id: id,
            canceled: true,
            compact_revision,
            cancel_reason,
            ..self.response(None)
        };
        self.send(ended);
        self.has_reached_progress(id);
    }

    /// Polls a watch's subscription and sends its next response, if any.
    fn advance(&mut self, id: i64) {
        let Some(entry) = self.watches.get_mut(&id) else { return };
        let Location::Here(subscription) = &mut entry.subscription else { return };
        if let Some(progress) = &mut self.progress
            && subscription.has_delivered(progress.revision)
        {
            progress.held.push(id);
            return self.has_reached_progress(id);
        }
        let step = match subscription.step() {
            Step::Deliver(Delivery::Changes(revised)) => match subscription.try_message(revised) {
                Ok(revised) => Step::Deliver(Delivery::Changes(revised)),
                Err(revised) => {
                    let Some(mut subscription) = entry.subscription.take() else { return };
                    return self.reading.push(Box::pin(async move {
                        let outcome = subscription.with_prev_kvs(revised).await.map(Some);
                        ReadDone { id, subscription, outcome }
                    }));
                }
            },
            other => other,
        };
        match step {
            // There is nothing to send, perhaps because the watch begins at a future revision.
            Step::Wait | Step::Ended => self.drop_progress_request(),
            Step::ReadHistory => {
                self.drop_progress_request();
                let Some(entry) = self.watches.get_mut(&id) else { return };
                let Some(mut subscription) = entry.subscription.take() else { return };
                self.reading.push(Box::pin(async move {
                    let outcome = subscription.read_history().await.map(|()| None);
                    ReadDone { id, subscription, outcome }
                }));
            }
            Step::Deliver(delivery) => {
                // Requeue the watch behind the others.
                if self.progress.is_some() || subscription.may_have_more() {
                    self.ready.push_back(id);
                }
                match delivery {
                    Delivery::Created(revision) => self.created(id, revision),
                    Delivery::Progress(revision) => {
                        self.send(pb::WatchResponse { watch_id: id, ..self.response(Some(revision)) });
                    }
                    Delivery::Changes(revised) => self.deliver(id, &revised),
                }
            }
        }
    }

    fn read_done(&mut self, done: ReadDone) {
        let ReadDone { id, subscription, outcome } = done;
        let entry =
            self.watches.get_mut(&id).filter(|entry| entry.subscription.owns_subscription(&subscription));
        let Some(entry) = entry else { return };
        entry.subscription = Location::Here(subscription);
        self.ready.push_back(id);
        match outcome {
            Ok(None) => {}
            Ok(Some(revised)) => self.deliver(id, &revised),
            Err(reason) => self.cancel_because(id, reason),
        }
    }

    fn created(&mut self, id: i64, revision: Revision) {
        if let Some(entry) = self.watches.get_mut(&id) {
            entry.is_announced = true;
            self.send(pb::WatchResponse { watch_id: id, created: true, ..self.response(Some(revision)) });
        }
    }

    /// Sends the changes of a revision that match a watch.
    fn deliver(&mut self, id: i64, revised: &ChangeSet) {
        let Some(entry) = self.watches.get_mut(&id) else { return };
        // The user may have lost permission since the changes were read.
        if let Err(denial) = entry.check(&self.api.handle) {
            return self.cancel_because(id, denial.into());
        }
        if let [change] = &revised.changes[..] {
            if entry.matches_change(change) {
                entry.was_active = true;
                self.api.handle.machine().metrics().events.inc();
                let header = || self.api.header(revised.revision).unwrap_or_default();
                let encoded = revised.encoded(0, |change| single_event(&header(), change)).clone();
                self.send(EncodedResponse::SingleEvent { watch_id: id, encoded });
            }
            return;
        }
        let wanted = revised.changes.iter().enumerate().filter(|(_, change)| entry.matches_change(change));
        let events: Vec<_> = wanted.map(|(at, _)| revised.encoded(at, event).clone()).collect();
        let fragment = entry.fragment;
        if !events.is_empty() {
            entry.was_active = true;
            self.send_events(id, revised.revision, events, fragment);
        }
    }

    fn send_events(&mut self, id: i64, revision: Revision, events: Vec<Bytes>, fragment: bool) {
        self.api.handle.machine().metrics().events.inc_by(events.len() as u64);
        let whole = pb::WatchResponse { watch_id: id, ..self.response(Some(revision)) };
        if !fragment {
            return self.send(EncodedResponse::with(whole, events));
        }
        let parts = fragments(&whole, events, super::message_bytes_max(&self.api.handle));
        let last = parts.len() - 1;
        for (number, events) in parts.into_iter().enumerate() {
            self.send(EncodedResponse::with(
                pb::WatchResponse { fragment: number < last, ..whole.clone() },
                events,
            ));
        }
    }

    /// Requests a progress notification for each watch that set `progress_notify` and has been idle since the
    /// last tick.
    fn notify_progress(&mut self) {
        for entry in self.watches.values_mut() {
            if entry.progress_notify && !std::mem::take(&mut entry.was_active) {
                entry.subscription.request_progress();
            }
        }
    }

    /// Starts handling a progress request for all watches.
    fn request_progress(&mut self, requests: Box<RequestReader>) {
        let revision = self.api.handle.machine().hub().settled();
        let has_reached = |entry: &Entry| match &entry.subscription {
            Location::Here(subscription) => subscription.has_delivered(revision),
            Location::Reading(_) => false,
        };
        let behind = self.watches.iter().filter(|(_, entry)| !has_reached(entry));
        let waiting: HashSet<i64> = behind.map(|(id, _)| *id).collect();
        self.ready.extend(&waiting);
        self.progress = Some(ProgressRequest { revision, waiting, held: Vec::new(), requests });
        self.send_progress();
    }

    /// Records that a watch has reached the progress request's revision or has ended.
    fn has_reached_progress(&mut self, id: i64) {
        if let Some(progress) = &mut self.progress {
            progress.waiting.remove(&id);
            self.send_progress();
        }
    }

    fn send_progress(&mut self) {
        let Some(progress) = self.progress.as_ref().filter(|progress| progress.waiting.is_empty()) else {
            return;
        };
        let response = self.response(Some(Revision(progress.revision)));
        self.send(pb::WatchResponse { watch_id: NO_WATCH, ..response });
        self.drop_progress_request();
    }

    /// Drops the pending progress request, and resumes the watches and the client's requests. As in etcd, a
    /// request gets no response if a watch is catching up or has not reached its start revision, because
    /// waiting for that watch could stall the others. Clients retry the request.
    fn drop_progress_request(&mut self) {
        if let Some(progress) = self.progress.take() {
            self.ready.extend(progress.held);
            self.signals.push(Box::pin(next_request(progress.requests)));
        }
    }

    fn response(&self, revision: Option<Revision>) -> pb::WatchResponse {
        let header = revision.map_or_else(|| self.api.header_now(), |revision| self.api.header(revision));
        pb::WatchResponse { header, ..Default::default() }
    }

    /// Terminates the stream and all of its watches with an error.
    fn fail(&mut self, status: Status) {
        self.responses.push_back(Err(status));
        self.is_ended = true;
    }

    fn send(&mut self, response: impl Into<EncodedResponse>) {
        self.responses.push_back(Ok(response.into()));
    }
}

async fn next_request(requests: Box<RequestReader>) -> Signal {
    Signal::Received(requests.next().await)
}

fn progress_ticks(handle: &Handle) -> Interval {
    let period = progress_period(handle.options().progress_notify_interval_ms, rand::random());
    let mut ticks = interval_at(tokio::time::Instant::now() + period, period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks
}

/// Adds up to 10%, as etcd does, so that streams that were opened together are not notified together. `jitter`
/// is between 0 and 1.
fn progress_period(interval_ms: u64, jitter: f64) -> Duration {
    let period = match interval_ms {
        0 => WATCH_PROGRESS_INTERVAL_DEFAULT,
        _ => Duration::from_millis(interval_ms).max(WATCH_PROGRESS_INTERVAL_MIN),
    };
    period + (period / 10).mul_f64(jitter)
}

async fn tick(mut ticks: Interval) -> Signal {
    ticks.tick().await;
    Signal::Tick(ticks)
}

async fn users(mut changes: watch::Receiver<u64>) -> Signal {
    match changes.changed().await {
        Ok(()) => Signal::Users(changes),
        Err(_stopped) => Signal::Stopped,
    }
}

async fn no_leader(handle: Handle) -> Signal {
    match leader_lost(handle).await {
        Ok(()) => Signal::NoLeader,
        Err(_stopped) => Signal::Stopped,
    }
}

async fn stopped(handle: Handle) -> Signal {
    handle.draining().child_token().cancelled().await;
    Signal::Stopped
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_progress_period_has_a_default_a_minimum_and_jitter() {
        for (interval_ms, jitter, expected_ms) in [(0, 0.0, 600_000), (1, 0.0, 100), (10_000, 0.5, 10_500)] {
            assert_eq!(progress_period(interval_ms, jitter), Duration::from_millis(expected_ms));
        }
    }
}
