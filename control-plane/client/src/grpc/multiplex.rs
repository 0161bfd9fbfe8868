//! Many narrow watches on one stream.
//!
//! A node watches dozens of single objects that hardly ever change, and an HTTP/2 stream costs both sides more than such a watch.
//! One task reads the stream and never waits for a consumer, so no watch blocks another. A watch whose consumer falls behind ends
//! after the events that it has been given, and can resume from the last of them.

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
use tokio::{sync::Notify, time::Instant};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

use super::{convert, status, stream};
use crate::limits;

/// Whether a watch belongs on a shared stream. It must be about one object or one node, because wider ones need the flow control of
/// a stream of their own. And it must resume with bookmarks, because then the server confirms its start with one.
pub(super) fn is_suitable(options: &WatchOptions) -> bool {
    let is_narrow = |term: &str| match term.split_once('=') {
        Some(("metadata.name" | "spec.nodeName", value)) => !value.trim_start_matches('=').is_empty(),
        _ => false,
    };
    options.bookmarks
        && !options.send_initial_events
        && !matches!(options.resource_version.as_str(), "" | "0")
        && options.field_selector.split(',').any(is_narrow)
}

/// A stream that watches share. It is closed when the last of them is dropped.
pub(super) struct SharedStream {
    table: Arc<Table>,
    left: CancellationToken,
    _reader: AbortOnDropHandle<()>,
}

/// One watch of a shared stream. Dropping it stops the watch.
pub(super) struct Watch {
    id: u64,
    stream: Arc<SharedStream>,
}

struct Table {
    state: Mutex<State>,
    requests: stream::Requests,
    /// Tells the reader that there are watches to stop.
    stopping: Notify,
}

struct State {
    inboxes: HashMap<u64, Inbox>,
    last_id: u64,
    /// Watches that the server has not ended yet, including those that are stopping.
    open: usize,
    /// Watches whose stop has not been sent yet.
    to_stop: Vec<u64>,
    /// No further watch starts on this stream.
    is_retired: bool,
}

/// What has arrived for one watch.
struct Inbox {
    /// An error is the last item.
    events: VecDeque<Result<WatchEvent, Box<Status>>>,
    /// Bytes that have arrived since `events` was last empty.
    bytes: usize,
    has_ended: bool,
    heard: Instant,
    consumer: Option<Waker>,
}

impl SharedStream {
    /// Shares a stream that was just opened, and returns the watch with which it was opened.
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
        let reader = AbortOnDropHandle::new(tokio::spawn(read(Arc::clone(&table), opened)));
        Watch { id: stream::FIRST_WATCH_ID, stream: Arc::new(Self { table, left, _reader: reader }) }
    }

    /// Starts one more watch, unless that takes a new stream.
    pub(super) fn start(self: Arc<Self>, start: &wire::WatchStart) -> Option<Watch> {
        let mut state = self.table.state.lock();
        if state.is_retired || self.left.is_cancelled() || state.open >= limits::STREAM_WATCHES_MAX {
            return None;
        }
        let id = state.last_id + 1;
        let action = Some(Action::Start(start.clone()));
        self.table.requests.try_send(wire::WatchRequest { watch_id: id, action }).ok()?;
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

    /// The events, once the server has answered. So a caller that limits its concurrent calls also limits the server's work.
    pub(super) async fn opened(self) -> WatchStream {
        let answered = std::future::poll_fn(|context| self.poll_inbox(context, |_| ()).map(drop));
        // An overloaded server may still answer; if it does not, the watch is found to be silent.
        let _ = tokio::time::timeout(limits::WATCH_OPEN_WAIT, answered).await;
        self.boxed()
    }

    /// Calls `look` once the inbox has an event or has ended.
    fn poll_inbox<T>(&self, context: &Context<'_>, look: impl FnOnce(&mut Inbox) -> T) -> Poll<Option<T>> {
        let mut state = self.stream.table.state.lock();
        let Some(inbox) = state.inboxes.get_mut(&self.id) else { return Poll::Ready(None) };
        if inbox.events.is_empty() && !inbox.has_ended {
            inbox.consumer = Some(context.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(Some(look(inbox)))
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
    let stream::Watch { mut incoming, endpoints, route, silence_max, .. } = opened;
    // The one timer of the stream: it sends the stops and finds silent watches.
    let mut timer = pin!(tokio::time::sleep(limits::WATCH_SILENCE_MAX));
    let mut left = pin!(route.left.cancelled());
    let (status, fault) = loop {
        tokio::select! {
            biased;
            () = &mut left => break (status::moved(), None),
            () = table.stopping.notified() => {
                let due = timer.deadline().min(Instant::now() + limits::WATCH_STOP_DELAY);
                timer.as_mut().reset(due);
            }
            message = incoming.message() => match message {
                Ok(Some(message)) => table.deliver(message),
                Ok(None) => break (stream::ended_by_server(), None),
                Err(failure) => {
                    let verdict = status::judge(&failure);
                    break (verdict.status, verdict.fault);
                }
            },
            () = &mut timer => {
                table.send_stops();
                let remaining = silence_max.saturating_sub(table.longest_silence());
                if remaining.is_zero() {
                    break stream::silent();
                }
                timer.as_mut().reset(Instant::now() + remaining.min(limits::WATCH_SILENCE_MAX));
            }
        }
    };
    if let Some(fault) = fault {
        endpoints.failed(&route, fault);
    }
    let mut state = table.state.lock();
    state.is_retired = true;
    // In the order of their starts, so that a simulation replays.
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
            // The server may be stale or shutting down. It says so when a new stream is opened, and the client then leaves it.
            // And only a new stream carries a new token.
            state.is_retired |= status.is(Reason::ServiceUnavailable) || status.is(Reason::Unauthorized);
            inbox.put(Err(status));
            return;
        }
        inbox.heard = Instant::now();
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
            // If the server reads no requests, the watch ends with the stream.
            state.is_retired |= self.requests.try_send(wire::WatchRequest { watch_id, action }).is_err();
        }
    }

    fn longest_silence(&self) -> Duration {
        let state = self.state.lock();
        let open = state.inboxes.values().filter(|inbox| !inbox.has_ended);
        open.map(|inbox| inbox.heard).min().map_or(Duration::ZERO, |heard| heard.elapsed())
    }
}

impl Inbox {
    fn new() -> Self {
        Self { events: VecDeque::new(), bytes: 0, has_ended: false, heard: Instant::now(), consumer: None }
    }

    /// Nothing is taken after the first error, so the consumer sees no gap.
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
