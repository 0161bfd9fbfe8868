//! Request timeouts.
//!
//! Deadlines on requests and bodies keep slow clients from holding an in-flight permit forever.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use api::{Status, status::CauseType};
use futures::Stream;
use http_body::{Body, Frame, SizeHint};
use parking_lot::Mutex;
use tokio::time::{Instant, Sleep};

use crate::{lifecycle::Lifecycle, limits, query::Query, reply::BoxError, request::Attributes};

tokio::task_local! {
    /// The deadline of the request that the current task is executing.
    pub static CURRENT: Instant;
}

/// Shortens `timeout` to the time that the current request has left, rounded up to whole seconds.
pub fn within_request(timeout: Duration) -> Duration {
    let Ok(left) = CURRENT.try_with(|deadline| deadline.duration_since(Instant::now())) else {
        return timeout;
    };
    timeout.min(Duration::from_secs(left.as_secs() + u64::from(left.subsec_nanos() > 0)))
}

/// Returns the deadline of a REST request that has left its queue. It is earlier for a write to one object.
pub fn after_queue(what: &Attributes, deadline: Instant) -> Instant {
    let is_write =
        what.is_resource() && matches!(what.verb.as_str(), "create" | "update" | "patch" | "delete");
    if is_write { deadline.min(Instant::now() + limits::WRITE_TIMEOUT) } else { deadline }
}

/// Returns a request's timeout. The `timeout` parameter of a long-running request is ignored.
pub fn allotted(what: &Attributes, query: Option<&Query>) -> Result<Duration, Status> {
    request_timeout(query.filter(|_| !what.is_long_running()).and_then(|query| query.get("timeout")))
}

/// Returns the request timeout for a `timeout` query parameter. A client can shorten the server's limit but
/// not extend it.
fn request_timeout(timeout: Option<&str>) -> Result<Duration, Status> {
    let Some(text) = timeout.filter(|text| !text.is_empty()) else { return Ok(limits::REQUEST_TIMEOUT) };
    let nanoseconds = go_duration::parse_nanos(text).ok_or_else(|| {
        Status::bad_request(format!(
            "invalid timeout specified in the request URL - time: invalid duration {text:?}"
        ))
    })?;
    let requested = u64::try_from(nanoseconds).ok().filter(|n| *n > 0).map(Duration::from_nanos);
    Ok(requested.unwrap_or(Duration::MAX).min(limits::REQUEST_TIMEOUT))
}

/// Repeats a read while it fails with a retry delay, so that a slow store costs latency instead of errors
/// (invariant C12). A server that stays stale gives up, which frees the request's priority and fairness seat
/// and lets the client try another server.
pub async fn retry_read<T, F: Future<Output = Result<T, Status>>>(
    registry: &registry::Registry,
    lifecycle: &Lifecycle,
    read: impl Fn() -> F,
) -> Result<T, Status> {
    let deadline = Instant::now() + limits::READ_WAIT_MAX;
    // The server became stale while the request was queued. Waiting again would block the rest of the queue.
    if registry.readiness().is_stale {
        return Err(stale());
    }
    let mut given_up = std::pin::pin!(stays_stale(registry));
    let mut backoff = retry::FAILOVER.backoff();
    loop {
        let status = tokio::select! {
            biased;
            () = &mut given_up => return Err(stale()),
            result = read() => match result {
                Ok(result) => return Ok(result),
                Err(status) => status,
            },
        };
        if is_final(&status) || Instant::now() >= deadline || lifecycle.closing.is_cancelled() {
            return Err(with_client_retry(status));
        }
        backoff.wait().await;
    }
}

/// Whether the client gets this error immediately. Repeating a 429 would defeat load shedding, unless it only
/// reports that the watch cache lags.
fn is_final(status: &Status) -> bool {
    status.code == 429 && *status != registry::cache_lag_error()
        || status.details.as_ref().is_none_or(|details| details.retry_after_seconds.is_none())
}

/// Lets the client repeat a read at a future resource version, as upstream. A watch gets no retry delay, so that
/// its client relists at once.
fn with_client_retry(mut status: Status) -> Status {
    if let Some(details) = &mut status.details
        && details.causes.iter().any(|cause| cause.kind == CauseType::ResourceVersionTooLarge)
    {
        details.retry_after_seconds = Some(1);
    }
    status
}

/// Completes once the server has been stale for [`limits::STALE_WAIT_MAX`] without interruption.
async fn stays_stale(registry: &registry::Registry) {
    loop {
        registry.wait_until(|now| now.is_stale).await;
        let current = registry.wait_until(|now| !now.is_stale);
        if tokio::time::timeout(limits::STALE_WAIT_MAX, current).await.is_err() {
            return;
        }
    }
}

fn stale() -> Status {
    retry_later(crate::readiness::STALE)
}

/// Returns a 503 status with a retry delay. The request must have had no effect.
pub fn retry_later(why: &str) -> Status {
    let mut status = Status::unavailable(why);
    status.details.get_or_insert_default().retry_after_seconds = Some(limits::RETRY_AFTER_S);
    status
}

/// Drops a stream and its permit at the deadline, and then ends with `error`. This takes a task, because a
/// response is not polled while its client does not read.
pub fn expiring<T, E, P, S>(
    deadline: Instant,
    permit: P,
    items: S,
    error: E,
) -> impl Stream<Item = Result<T, E>>
where
    P: Send + 'static,
    S: Stream<Item = Result<T, E>> + Send + Unpin + 'static,
{
    let held = Arc::new(Mutex::new(Some((items, permit))));
    let weak = Arc::downgrade(&held);
    let timer = tasks::spawn("stream deadline", async move {
        tokio::time::sleep_until(deadline).await;
        if let Some(held) = weak.upgrade() {
            *held.lock() = None;
        }
    });
    let mut error = Some(error);
    futures::stream::poll_fn(move |context| {
        let _timer = &timer;
        match &mut *held.lock() {
            Some((items, _)) => Pin::new(items).poll_next(context),
            None => Poll::Ready(error.take().map(Err)),
        }
    })
}

/// A body that fails at its deadline and holds a permit until it is dropped.
pub struct Timed<P, B> {
    body: B,
    due: Pin<Box<Sleep>>,
    #[expect(dead_code, reason = "released on drop")]
    permit: P,
}

impl<P, B> Timed<P, B> {
    /// Wraps `body` with a deadline and a permit.
    pub fn new(deadline: Instant, permit: P, body: B) -> Self {
        Self { body, due: Box::pin(tokio::time::sleep_until(deadline)), permit }
    }
}

impl<P: Unpin, B: Body<Error: Into<BoxError>> + Unpin> Body for Timed<P, B> {
    type Data = B::Data;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<B::Data>, BoxError>>> {
        if self.due.as_mut().poll(context).is_ready() {
            return Poll::Ready(Some(Err("the body was not completed within the allotted timeout".into())));
        }
        Pin::new(&mut self.body).poll_frame(context).map_err(Into::into)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use futures::{StreamExt as _, stream};
    use http_body_util::{BodyExt as _, StreamBody};

    use super::*;

    #[test]
    fn load_shedding_is_not_retried() {
        assert!(is_final(&Status::too_many_requests("too many historical reads", 1)));
        assert!(!is_final(&stale()) && !is_final(&registry::cache_lag_error()));
    }

    #[test]
    fn a_client_can_only_shorten_the_timeout() {
        assert_eq!(request_timeout(Some("1.5s")).unwrap(), Duration::from_millis(1500));
        for timeout in [None, Some(""), Some("0s"), Some("-1s"), Some("24h")] {
            assert_eq!(request_timeout(timeout).unwrap(), limits::REQUEST_TIMEOUT, "{timeout:?}");
        }
        assert_eq!(request_timeout(Some("5")).unwrap_err().code, 400);
    }

    #[tokio::test]
    async fn a_slow_body_times_out_and_releases_its_permit() {
        let permit = Arc::new(());
        let pieces = stream::iter([Ok::<_, BoxError>(Frame::data(Bytes::from_static(b"x")))]);
        let body = StreamBody::new(pieces.chain(stream::pending()));
        let deadline = Instant::now() + Duration::from_millis(50);
        let mut body = Timed::new(deadline, permit.clone(), body);
        assert_eq!(body.frame().await.unwrap().unwrap().into_data().unwrap(), "x");
        assert_eq!(Arc::strong_count(&permit), 2);
        assert!(body.frame().await.unwrap().is_err());
        drop(body);
        assert_eq!(Arc::strong_count(&permit), 1);
    }

    #[test]
    fn a_write_to_one_object_has_an_earlier_deadline() {
        let deadline = Instant::now() + limits::REQUEST_TIMEOUT;
        for (verb, is_earlier) in [("patch", true), ("deletecollection", false)] {
            let what = Attributes { verb: verb.into(), resource: "pods".into(), ..Attributes::default() };
            assert_eq!(after_queue(&what, deadline) < deadline, is_earlier, "{verb}");
        }
    }
}
