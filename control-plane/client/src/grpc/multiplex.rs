//! Multiplexes narrow watches (of one object or one node) onto a single stream.
//!
//! A node watches dozens of individual objects that rarely change, and a dedicated HTTP/2 stream would cost
//! client and server more than the watch itself. A single task reads the shared stream and never waits for a
//! consumer, so watches cannot block each other. If a consumer falls behind, its watch ends after the
//! buffered events and can be resumed from the last one.

use std::{
    collections::{HashMap, VecDeque},
    pin::{Pin, pin},
    sync::Arc,
    task::{Context, Poll, Waker, ready},
    time::Duration,
};

use api::{
    Reason, Status,
    objects::{WatchEvent, WatchOptions, WatchStream},
};
use futures::{Stream, StreamExt};
use parking_lot::Mutex;
use proto::objects::{self as wire, watch_request::Action};
use tasks::Task;
use tokio::{sync::Notify, time::Instant};
use tokio_util::sync::CancellationToken;

use super::{convert, status, stream};
use crate::limits;

/// Whether a watch can use a shared stream. It must select one object or one node, because wider watches need
/// their own flow control. It must also request bookmarks, and either resume from a resource version or
/// request initial events, so that the server acknowledges its start with a bookmark.
pub(super) fn is_suitable(options: &WatchOptions) -> bool {
    let is_narrow = |term: &str| match term.split_once('=') {
        Some(("metadata.name" | "spec.nodeName", value)) => !value.trim_start_matches('=').is_empty(),
        _ => false,
    };
    options.bookmarks
        && (options.send_initial_events || !matches!(options.resource_version.as_str(), "" | "0"))
        && options.field_selector.split(',').any(is_narrow)
}

/// A gRPC stream shared by multiple watches. It closes when the last watch is dropped.
pub(super) struct SharedStream {
    table: Arc<Table>,
    left: CancellationToken,
    _reader: Task,
}

/// A handle to one watch on a shared stream. Dropping the handle stops the watch.
pub(super) struct Watch {
    id: u64,
    stream: Arc<SharedStream>,
}

struct Table {
    state: Mutex<State>,
    requests: stream::Requests,
    /// Notifies the task that reads the stream that there are watches to stop.
    stopping: Notify,
}

struct State {
    inboxes: HashMap<u64, Inbox>,
    last_id: u64,
    /// Number of this stream's watches that are still open on the server, including those being stopped.
    open: usize,
    /// IDs of watches whose stop request is pending.
    to_stop: Vec<u64>,
    /// Whether the stream no longer accepts new watches.
    is_retired: bool,
}

/// The buffered events of one watch.
struct Inbox {
    /// Buffered events. An error, if present, is always the last item.
    events: VecDeque<Result<WatchEvent, Box<Status>>>,
    /// Bytes that have arrived since `events` was last empty.
    bytes: usize,
    has_ended: bool,
    last_received: Instant,
    consumer: Option<Waker>,
}

impl SharedStream {
    /// Turns a newly opened stream into a shared stream and returns its first watch.
    pub(super) fn adopt(opened: stream::Watch) -> Watch {
        let state = State {
            inboxes: HashMap::from([(stream::FIRST_WATCH_ID, Inbox::new())]),
            last_id: stream::FIRST_WATCH_ID,
            open: 1,
            to_stop: Vec::new(),
            is_retired: false,
        };
        let requests = opened.requests.clone();
        let table = Arc::new(Table { state: Mutex::new(state), requests, stopping: Notify::new() });
        let left = opened.route.left.clone();
        let reader = tasks::spawn("watch stream", read(Arc::clone(&table), opened));
        Watch { id: stream::FIRST_WATCH_ID, stream: Arc::new(Self { table, left, _reader: reader }) }
    }

    /// Starts another watch, or returns `None` if a new stream is needed.
    pub(super) fn start(self: Arc<Self>, start: &wire::WatchStart) -> Option<Watch> {
        let mut state = self.table.state.lock();
        if state.is_retired || self.left.is_cancelled() || state.open >= limits::STREAM_WATCHES_MAX {
            return None;
        }
        let id = state.last_id + 1;
        let action = Some(Action::Start(start.clone()));
        self.table.requests.try_send(Box::new(wire::WatchRequest { watch_id: id, action })).ok()?;
        state.last_id = id;
        state.open += 1;
        state.inboxes.insert(id, Inbox::new());
        drop(state);
        Some(Watch { id, stream: self })
    }
}

impl Watch {
    pub(super) fn stream(&self) -> &Arc<SharedStream> {
        &self.stream
    }

    /// Waits for the server's first response and returns the event stream. Because of this wait, a caller
    /// that limits how many watches it opens concurrently also limits the load on the server.
    pub(super) async fn opened(self) -> WatchStream {
        let first_response = std::future::poll_fn(|context| self.poll_inbox(context, |_| ()).map(drop));
        // An overloaded server may respond later. If it never does, the idle timeout ends the watch.
        let _ = tokio::time::timeout(limits::WATCH_OPEN_WAIT, first_response).await;
        self.boxed()
    }

    /// Calls `read_fn` once this watch has a buffered event or has ended.
    fn poll_inbox<T>(&self, context: &Context<'_>, read_fn: impl FnOnce(&mut Inbox) -> T) -> Poll<Option<T>> {
        let mut state = self.stream.table.state.lock();
        let Some(inbox) = state.inboxes.get_mut(&self.id) else { return Poll::Ready(None) };
        if inbox.events.is_empty() && !inbox.has_ended {
            inbox.consumer = Some(context.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(Some(read_fn(inbox)))
    }
}

impl Stream for Watch {
    type Item = Result<WatchEvent, Status>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let event = ready!(self.poll_inbox(context, Inbox::take)).flatten();
        Poll::Ready(event.map(|event| event.map_err(|status| *status)))
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        let table = &self.stream.table;
        let mut state = table.state.lock();
        if state.inboxes.remove(&self.id).is_some_and(|inbox| !inbox.has_ended) {
            state.to_stop.push(self.id);
            table.stopping.notify_one();
        }
    }
}

/// Reads the stream until it fails, and then ends all its watches.
async fn read(table: Arc<Table>, opened: stream::Watch) {
    let stream::Watch { mut incoming, endpoints, route, idle_timeout, .. } = opened;
    // A single timer flushes stop requests and detects stalled watches.
    let mut timer = pin!(tokio::time::sleep(limits::WATCH_IDLE_TIMEOUT));
    let mut left = pin!(route.left.cancelled());
    let (status, fault) = loop {
        tokio::select! {
            biased;
            () = &mut left => break (status::failover_error(), None),
            () = table.stopping.notified() => {
                let due = timer.deadline().min(Instant::now() + limits::WATCH_STOP_DELAY);
                timer.as_mut().reset(due);
            }
            message = incoming.message() => match message {
                Ok(Some(message)) => table.deliver(message),
                Ok(None) => break (stream::ended_by_server(), None),
                Err(failure) => {
                    let verdict = status::classify(&failure);
                    break (verdict.status, verdict.fault);
                }
            },
            () = &mut timer => {
                table.send_stops();
                let remaining = idle_timeout.saturating_sub(table.longest_silence());
                if remaining.is_zero() {
                    break stream::silent();
                }
                timer.as_mut().reset(Instant::now() + remaining.min(limits::WATCH_IDLE_TIMEOUT));
            }
        }
    };
    if let Some(fault) = fault {
        endpoints.failed(&route, fault);
    }
    let mut state = table.state.lock();
    state.is_retired = true;
    // Notify the watches in the order in which they were started, to keep simulations deterministic.
    let mut inboxes: Vec<_> = state.inboxes.iter_mut().collect();
    inboxes.sort_unstable_by_key(|(id, _)| **id);
    for (_, inbox) in inboxes {
        inbox.put(Err(status.clone()));
    }
}

impl Table {
    fn deliver(&self, message: wire::WatchResponse) {
        let mut guard = self.state.lock();
        let state = &mut *guard;
        state.open = state.open.saturating_sub(usize::from(message.ended));
        let Some(inbox) = state.inboxes.get_mut(&message.watch_id).filter(|inbox| !inbox.has_ended) else {
            return;
        };
        if message.ended {
            let status = stream::end_status(&message);
            // After a 503 or 401, make later watches open a new stream. A stale or terminating server rejects
            // the new stream, which triggers failover. A refreshed token can also be sent only on a new
            // stream.
            state.is_retired |= status.is(Reason::ServiceUnavailable) || status.is(Reason::Unauthorized);
            inbox.put(Err(status));
            return;
        }
        inbox.last_received = Instant::now();
        if inbox.bytes >= limits::WATCH_INBOX_BYTES_MAX {
            inbox.put(Err(Status::unavailable("the consumer of the watch has fallen behind")));
        }
        for event in message.events {
            inbox.bytes += size_of::<wire::WatchEvent>() + event.object.len() + event.resource_version.len();
            inbox.put(convert::event(event));
        }
        if inbox.has_ended {
            state.to_stop.push(message.watch_id);
            self.stopping.notify_one();
        }
    }

    fn send_stops(&self) {
        let mut state = self.state.lock();
        for watch_id in std::mem::take(&mut state.to_stop) {
            let action = Some(Action::Stop(wire::WatchStop {}));
            // If the stop request cannot be sent because the server is not reading, accept no new watches on
            // this stream. The watch then ends when the stream closes.
            state.is_retired |=
                self.requests.try_send(Box::new(wire::WatchRequest { watch_id, action })).is_err();
        }
    }

    fn longest_silence(&self) -> Duration {
        let state = self.state.lock();
        let open = state.inboxes.values().filter(|inbox| !inbox.has_ended);
        open.map(|inbox| inbox.last_received)
            .min()
            .map_or(Duration::ZERO, |last_received| last_received.elapsed())
    }
}

impl Inbox {
    fn new() -> Self {
        Self {
            events: VecDeque::new(),
            bytes: 0,
            has_ended: false,
            last_received: Instant::now(),
            consumer: None,
        }
    }

    /// Buffers an event. Events after the first error are discarded, so the consumer never sees a gap.
    fn put(&mut self, event: Result<WatchEvent, Status>) {
        if self.has_ended {
            return;
        }
        self.has_ended = event.is_err();
        self.events.push_back(event.map_err(Box::new));
        if let Some(consumer) = self.consumer.take() {
            consumer.wake();
        }
    }

    fn take(&mut self) -> Option<Result<WatchEvent, Box<Status>>> {
        let event = self.events.pop_front();
        if self.events.is_empty() {
            (self.events, self.bytes) = (VecDeque::new(), 0);
        }
        event
    }
}
