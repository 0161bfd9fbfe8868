//! Filters append responses so that openraft never mistakes an old response for that of a newer request,
//! which would break linearizable reads (invariant S4).
//!
//! openraft treats a response as acknowledging every in-flight request that ends at the same log entry. An
//! empty request, such as a commit index update, ends at the same entry as its predecessor. The older
//! response would thus acknowledge the newer request, and a partitioned leader could confirm reads with stale
//! responses.
//!
//! To prevent this, if several in-flight requests end at the same log entry, only the response to the last
//! one is passed to openraft. In addition, no request is sent while openraft is handling a response.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures::Stream;
use openraft::raft::AppendEntriesRequest;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::adapter::{Types, convert};
use crate::record::LogId;

/// The in-flight requests of one stream. Clones share the same state.
#[derive(Clone, Default)]
pub(super) struct InFlight {
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    /// The last log ID of each in-flight request.
    ends: VecDeque<Option<LogId>>,
    /// When the wait for the next response started.
    since: Option<Instant>,
    /// Whether openraft is currently handling a response.
    handling: bool,
    /// Wakes the sender once the response has been handled.
    waiting: Option<Waker>,
}

impl InFlight {
    /// Wraps a request stream to record each request as in flight.
    pub(super) fn follow<S>(&self, messages: S) -> Followed<S> {
        Followed { messages, in_flight: self.clone() }
    }

    /// Whether a response has been pending for at least `after`.
    pub(super) fn is_overdue(&self, after: Duration) -> bool {
        self.state.lock().since.is_some_and(|since| since.elapsed() >= after)
    }

    /// Records that openraft has handled the last response, and resumes sending.
    pub(super) fn handled(&self) {
        let mut state = self.state.lock();
        state.handling = false;
        if let Some(waiting) = state.waiting.take() {
            waiting.wake();
        }
    }

    /// Records a response and returns whether to pass it to openraft. If so, sending pauses until
    /// [`handled`](Self::handled).
    pub(super) fn record_reply(&self) -> bool {
        let mut state = self.state.lock();
        let end = state.ends.pop_front();
        state.since = (!state.ends.is_empty()).then(Instant::now);
        let is_last = end.is_none() || state.ends.front() != end.as_ref();
        state.handling = is_last;
        is_last
    }
}

/// A request stream that records each request as in flight.
pub(super) struct Followed<S> {
    messages: S,
    in_flight: InFlight,
}

impl<S: Stream<Item = AppendEntriesRequest<Types>> + Unpin> Stream for Followed<S> {
    type Item = AppendEntriesRequest<Types>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = &mut *self;
        let mut state = this.in_flight.state.lock();
        if state.handling {
            state.waiting = Some(context.waker().clone());
            return Poll::Pending;
        }
        let message = std::task::ready!(Pin::new(&mut this.messages).poll_next(context));
        if let Some(message) = &message {
            state.since.get_or_insert_with(Instant::now);
            state.ends.push_back(convert::end(message));
        }
        Poll::Ready(message)
    }
}

#[cfg(test)]
mod tests {
    use futures::{StreamExt, stream};
    use openraft::{EntryPayload, Vote};

    use super::*;

    /// Builds a request with `entries` entries after index `previous`.
    fn message(previous: u64, entries: u64) -> AppendEntriesRequest<Types> {
        let id = |index| convert::log_id(LogId { term: 1, index });
        let entry =
            |index| openraft::alias::EntryOf::<Types> { log_id: id(index), payload: EntryPayload::Blank };
        AppendEntriesRequest {
            vote: Vote::new_committed(1, 1),
            prev_log_id: Some(id(previous)),
            entries: (previous + 1..=previous + entries).map(entry).collect(),
            leader_commit: None,
        }
    }

    #[tokio::test]
    async fn an_old_response_does_not_acknowledge_a_new_request() {
        let in_flight = InFlight::default();
        let messages =
            stream::iter([message(4, 2), message(6, 0), message(6, 0), message(6, 1), message(7, 0)]);
        let mut messages = in_flight.follow(messages);
        for _ in 0..4 {
            messages.next().await.unwrap();
        }
        assert!(!in_flight.record_reply() && !in_flight.record_reply(), "a later one ends at 6, too");
        assert!(in_flight.record_reply(), "the last that ends at 6");
        assert!(futures::poll!(messages.next()).is_pending(), "until this answer was handled");
        in_flight.handled();
        assert!(
            in_flight.record_reply() && !in_flight.is_overdue(Duration::ZERO),
            "nothing else ends at 7 yet"
        );
        in_flight.handled();
        assert!(futures::poll!(messages.next()).is_ready());
    }

    #[tokio::test(start_paused = true)]
    async fn each_response_has_its_own_deadline() {
        const MAX: Duration = Duration::from_secs(10);
        let in_flight = InFlight::default();
        let mut messages = in_flight.follow(stream::iter([message(4, 1), message(5, 1)]));
        tokio::time::advance(MAX * 2).await;
        messages.next().await.unwrap();
        assert!(!in_flight.is_overdue(MAX), "the silence before counts for nothing");
        tokio::time::advance(MAX / 2).await;
        messages.next().await.unwrap();
        assert!(in_flight.record_reply());
        tokio::time::advance(MAX / 2).await;
        assert!(!in_flight.is_overdue(MAX), "the first was answered meanwhile");
        tokio::time::advance(MAX / 2).await;
        assert!(in_flight.is_overdue(MAX));
    }

    #[tokio::test]
    async fn sending_resumes_after_the_response_is_handled() {
        let in_flight = InFlight::default();
        let mut messages = in_flight.follow(stream::iter([message(4, 1), message(5, 1)]));
        messages.next().await.unwrap();
        assert!(in_flight.record_reply());
        let sending = tokio::spawn(async move { messages.next().await.is_some() });
        tokio::task::yield_now().await;
        in_flight.handled();
        assert!(sending.await.unwrap());
    }
}
