//! Keeps openraft's routine messages out of the application's log.
//!
//! openraft logs every vote and state change at `INFO` and every retry at `WARN`. These are debugging
//! details, so its tasks run under a subscriber that drops them and forwards everything else. Enabling
//! `DEBUG` for the `openraft` target shows all messages. Applications that already use
//! [`LOG_FILTER`](super::LOG_FILTER) bypass this module.

use std::time::Duration;

use futures::future::Either;
use openraft::impls::TokioRuntime;
use openraft::{AsyncRuntime, OptionalSend};
use tracing::instrument::{WithDispatch, WithSubscriber as _};
use tracing::level_filters::LevelFilter;
use tracing::subscriber::Interest;
use tracing::{Dispatch, Event, Level, Metadata, Subscriber, dispatcher, span};

/// Applies the filter to calls into openraft, and to the tasks that they spawn.
#[derive(Clone)]
pub(crate) struct LogFilter(Option<Dispatch>);

impl LogFilter {
    /// Wraps the current subscriber, if it needs the filter.
    pub(crate) fn for_current_subscriber() -> Self {
        let shows_warnings = tracing::event_enabled!(target: "openraft", Level::WARN);
        let shows_details = tracing::event_enabled!(target: "openraft", Level::DEBUG);
        let current = dispatcher::get_default(Dispatch::clone);
        Self((shows_warnings && !shows_details).then(|| Dispatch::new(Filtered(current))))
    }

    pub(crate) fn apply<F: Future>(&self, future: F) -> Either<WithDispatch<F>, F> {
        match &self.0 {
            Some(filtered) => Either::Left(future.with_subscriber(filtered.clone())),
            None => Either::Right(future),
        }
    }
}

struct Filtered(Dispatch);

/// Matches the events that [`LOG_FILTER`](super::LOG_FILTER) disables.
fn is_routine(metadata: &Metadata<'_>) -> bool {
    metadata.is_event()
        && metadata.target().starts_with("openraft")
        && (*metadata.level() != Level::ERROR || metadata.target() == "openraft::raft::api::management")
}

impl Subscriber for Filtered {
    fn register_callsite(&self, metadata: &'static Metadata<'static>) -> Interest {
        if is_routine(metadata) { Interest::never() } else { self.0.register_callsite(metadata) }
    }

    /// Returns `OFF`, because the global level is the maximum over all subscribers and already accounts for
    /// the wrapped subscriber.
    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::OFF)
    }

    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        !is_routine(metadata) && self.0.enabled(metadata)
    }

    fn event(&self, event: &Event<'_>) {
        self.0.event(event);
    }

    fn new_span(&self, attributes: &span::Attributes<'_>) -> span::Id {
        self.0.new_span(attributes)
    }

    fn record(&self, id: &span::Id, values: &span::Record<'_>) {
        self.0.record(id, values);
    }

    fn record_follows_from(&self, id: &span::Id, follows: &span::Id) {
        self.0.record_follows_from(id, follows);
    }

    fn enter(&self, id: &span::Id) {
        self.0.enter(id);
    }

    fn exit(&self, id: &span::Id) {
        self.0.exit(id);
    }

    fn clone_span(&self, id: &span::Id) -> span::Id {
        self.0.clone_span(id)
    }

    fn try_close(&self, id: span::Id) -> bool {
        self.0.try_close(id)
    }

    fn current_span(&self) -> tracing_core::span::Current {
        self.0.current_span()
    }
}

/// openraft's Tokio runtime, except that a spawned task inherits the [`LogFilter`].
#[derive(Debug)]
pub(crate) struct Runtime(TokioRuntime);

impl AsyncRuntime for Runtime {
    type JoinError = tokio::task::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = tokio::task::JoinHandle<T>;
    type Sleep = tokio::time::Sleep;
    type Instant = <TokioRuntime as AsyncRuntime>::Instant;
    type TimeoutError = tokio::time::error::Elapsed;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = tokio::time::Timeout<T>;
    type ThreadLocalRng = <TokioRuntime as AsyncRuntime>::ThreadLocalRng;
    type Mpsc = <TokioRuntime as AsyncRuntime>::Mpsc;
    type Watch = <TokioRuntime as AsyncRuntime>::Watch;
    type Oneshot = <TokioRuntime as AsyncRuntime>::Oneshot;
    type Mutex<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::Mutex<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        let inherited = dispatcher::get_default(|current| current.is::<Filtered>().then(|| current.clone()));
        tokio::spawn(LogFilter(inherited).apply(future))
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        TokioRuntime::sleep(duration)
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        TokioRuntime::sleep_until(deadline)
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(
        duration: Duration,
        future: F,
    ) -> Self::Timeout<R, F> {
        TokioRuntime::timeout(duration, future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(
        deadline: Self::Instant,
        future: F,
    ) -> Self::Timeout<R, F> {
        TokioRuntime::timeout_at(deadline, future)
    }

    fn is_panic(error: &Self::JoinError) -> bool {
        error.is_panic()
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        TokioRuntime::thread_rng()
    }

    fn new(threads: usize) -> Self {
        Self(TokioRuntime::new(threads))
    }

    fn block_on<F, T>(&mut self, future: F) -> T
    where
        F: Future<Output = T>,
    {
        self.0.block_on(future)
    }
}
