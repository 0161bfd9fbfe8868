//! Multiplexes many watches on one gRPC stream.
//!
//! A large cluster has hundreds of thousands of mostly idle watches, so a watch has no task or queue here:
//! the response body pulls events from the registry when the client can accept them. The watch cache
//! terminates watchers that fall too far behind. Dropping the stream ends all of its watches.

use std::{
    collections::{HashMap, HashSet},
    hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use api::Status;
use bytes::Bytes;
use futures::{
    FutureExt as _, Stream, StreamExt as _,
    future::BoxFuture,
    stream::{BoxStream, SelectAll},
};
use proto::objects as wire;
use registry::{Event, EventKind, WatchOptions, WatchStream};
use tasks::Task;
use tokio::sync::SemaphorePermit;
use tokio_util::sync::CancellationToken;
use tonic::Streaming;

use super::{Call, aggregated, convert, pod_addresses::View, resource};
use crate::{
    execute::{Output, Route},
    limits,
    reply::status_json,
    request::Attributes,
};

/// Serves one client's watches, multiplexed over a single gRPC stream.
pub fn multiplex(
    call: Call,
    requests: Streaming<wire::WatchRequest>,
) -> impl Stream<Item = Result<wire::WatchResponse, tonic::Status>> + Send {
    let requests =
        Some(requests.take_until(call.handler.lifecycle.closing.clone().cancelled_owned()).boxed());
    let (stops, reused) = (HashMap::new(), HashSet::new());
    Multiplexer { call: Arc::new(call), requests, stops, reused, watches: SelectAll::new() }
}

struct Multiplexer {
    call: Arc<Call>,
    /// `None` once the client has closed its request stream. Its watches continue until it drops the response
    /// stream.
    requests: Option<BoxStream<'static, Result<wire::WatchRequest, tonic::Status>>>,
    stops: HashMap<u64, CancellationToken>,
    /// The watches that are being stopped because the client has used their IDs again.
    reused: HashSet<u64>,
    watches: SelectAll<Watch>,
}

impl Multiplexer {
    /// Starts or stops a watch. Returns an error message to send if the request is rejected.
    fn handle_request(&mut self, request: wire::WatchRequest) -> Option<wire::WatchResponse> {
        let id = request.watch_id;
        match request.action? {
            wire::watch_request::Action::Start(start) => {
                // The client cannot tell which of the two watches an error is for, so both fail.
                if let Some(stop) = self.stops.get(&id) {
                    stop.cancel();
                    self.reused.insert(id);
                    return None;
                }
                if self.stops.len() >= limits::GRPC_WATCHES_MAX {
                    let why = format!("a stream can have at most {} watches", limits::GRPC_WATCHES_MAX);
                    return Some(end_response(id, Some(&Status::bad_request(why))));
                }
                let stop = self.call.handler.lifecycle.closing.child_token();
                self.stops.insert(id, stop.clone());
                // Open the watch in a separate task. Otherwise, a client that stops reading would stall the
                // setup while the watch holds a priority and fairness seat.
                let opening = self
                    .call
                    .handler
                    .lifecycle
                    .tasks
                    .spawn_owned("watch setup", open(Arc::clone(&self.call), start, stop));
                self.watches.push(Watch { id, state: State::Opening(opening) });
            }
            wire::watch_request::Action::Stop(_) => self.stops.get(&id)?.cancel(),
        }
        None
    }
}

impl Stream for Multiplexer {
    type Item = Result<wire::WatchResponse, tonic::Status>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        while let Some(requests) = &mut self.requests {
            match requests.poll_next_unpin(context) {
                Poll::Ready(Some(Ok(request))) => {
                    if let Some(refusal) = self.handle_request(request) {
                        return Poll::Ready(Some(Ok(refusal)));
                    }
                }
                // No later request can be read, so the client would wait for their watches forever.
                Poll::Ready(Some(Err(status))) => return Poll::Ready(Some(Err(status))),
                Poll::Ready(None) => self.requests = None,
                Poll::Pending => break,
            }
        }
        match ready!(self.watches.poll_next_unpin(context)) {
            Some(message) => {
                if message.ended {
                    let id = message.watch_id;
                    self.stops.remove(&id);
                    if self.reused.remove(&id) {
                        let status = Status::bad_request(format!("watch {id} was already open"));
                        return Poll::Ready(Some(Ok(end_response(id, Some(&status)))));
                    }
                }
                Poll::Ready(Some(Ok(message)))
            }
            None if self.requests.is_some() => Poll::Pending,
            None => Poll::Ready(None),
        }
    }
}

/// The message stream of one watch. The last message has `ended` set.
struct Watch {
    id: u64,
    state: State,
}

enum State {
    Opening(Task<Result<OpenWatch, Status>>),
    Open(OpenWatch),
    Ending(Option<Box<Status>>),
    Ended,
}

enum Source {
    Stored(WatchStream, View),
    Aggregated(BoxStream<'static, Result<wire::WatchEvent, Status>>),
}

struct OpenWatch {
    source: Source,
    /// Resolves when the watch is stopped or its credentials are revoked. Dropping it completes the watch's audit
    /// entry.
    end: BoxFuture<'static, Option<Status>>,
}

impl Stream for Watch {
    type Item = wire::WatchResponse;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let Self { id, state } = self.get_mut();
        loop {
            match state {
                State::Opening(opening) => {
                    let opened = ready!(opening.poll_unpin(context));
                    *state = match opened.unwrap_or_else(|why| Err(Status::internal(why))) {
                        Ok(open) => State::Open(open),
                        Err(status) => State::Ending(Some(Box::new(status))),
                    };
                }
                State::Open(open) => {
                    let mut events = Vec::new();
                    match open.take_ready(&mut events, context) {
                        Poll::Ready(status) => *state = State::Ending(status.map(Box::new)),
                        Poll::Pending if events.is_empty() => return Poll::Pending,
                        Poll::Pending => {}
                    }
                    if !events.is_empty() {
                        let message =
                            wire::WatchResponse { watch_id: *id, events, ended: false, status: Bytes::new() };
                        return Poll::Ready(Some(message));
                    }
                }
                State::Ending(status) => {
                    let message = end_response(*id, status.as_deref());
                    *state = State::Ended;
                    return Poll::Ready(Some(message));
                }
                State::Ended => return Poll::Ready(None),
            }
        }
    }
}

impl OpenWatch {
    /// Collects the ready events that fit in one message. Returns `Ready` if the watch ends after them.
    fn take_ready(
        &mut self,
        events: &mut Vec<wire::WatchEvent>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Status>> {
        if let Poll::Ready(status) = self.end.poll_unpin(context) {
            return Poll::Ready(status);
        }
        let mut bytes = 0;
        while events.len() < limits::WATCH_BATCH_EVENTS && bytes < limits::GRPC_WATCH_MESSAGE_BYTES {
            let next = match &mut self.source {
                Source::Stored(stored, view) => ready!(stored.poll_next_unpin(context))
                    .map(|event| event.map(|event| encode(&event, *view))),
                Source::Aggregated(aggregated) => ready!(aggregated.poll_next_unpin(context)),
            };
            let event = match next {
                Some(Ok(event)) => event,
                Some(Err(status)) => return Poll::Ready(Some(status)),
                // For example, the CRD was deleted. An empty status would mean that the client stopped the watch.
                None => return Poll::Ready(Some(ended_by_server())),
            };
            bytes += event.object.len();
            events.push(event);
        }
        Poll::Pending
    }
}

fn ended_by_server() -> Status {
    Status::unavailable("the API server ended the watch")
}

fn end_response(id: u64, status: Option<&Status>) -> wire::WatchResponse {
    let status = status.map(|s| status_json(s).into()).unwrap_or_default();
    wire::WatchResponse { watch_id: id, events: Vec::new(), ended: true, status }
}

async fn open(
    call: Arc<Call>,
    start: wire::WatchStart,
    stop: CancellationToken,
) -> Result<OpenWatch, Status> {
    let requested = convert::scope(start.resource, start.namespace)?;
    let what = Attributes::of_many("watch", &requested, &start.field_selector, &start.label_selector);
    let options = WatchOptions {
        label_selector: start.label_selector,
        field_selector: start.field_selector,
        resource_version: start.resource_version,
        // The protocol promises a bookmark after the initial events.
        bookmarks: start.bookmarks || start.send_initial_events,
        send_initial_events: start.send_initial_events,
        // The initial bookmark tells a controller that has just won leader election that its informers are up
        // to date.
        starts_with_bookmark: true,
        timeout: None,
        bookmark_phase: Some(
            BuildHasherDefault::<DefaultHasher>::default().hash_one(&call.requester.caller.user),
        ),
    };
    let turn =
        stop.run_until_cancelled(wait_for_turn(&call, &what.resource, &options.resource_version)).await;
    // Do not start a watch on a stale server (invariant C7). The server was up to date when the gRPC stream
    // opened, but may have fallen behind while this watch waited to start. The error makes the client open a
    // new stream.
    if call.handler.authorizer.is_behind() || call.handler.registry.readiness().is_stale {
        return Err(Status::unavailable("this server is not up to date"));
    }
    let Call { handler, requester, sent } = &*call;
    if let Some(credentials) = &sent.credentials
        && let Err(status) = Box::pin(credentials.check(&handler.authenticator, &what)).await
    {
        call.audit_refusal(&what, &status);
        return Err(status);
    }
    let (call, what, metadata_only) = (&*call, &what, start.metadata_only);
    let watch = |route| async move {
        let view = View::of(what, metadata_only)?;
        let source = match route {
            Route::Extension(server) => {
                Source::Aggregated(aggregated::watch(call, server, what, &options, metadata_only).await?)
            }
            route => Source::Stored(resource(route, what)?.watch(options, false).await?, view),
        };
        Ok(Output::new(200, source))
    };
    let (source, held) = call.execute(what, watch).await?;
    drop(turn);
    let revoked = handler.executor.until_revoked(requester, what, sent.credentials.as_ref());
    let closing = call.handler.lifecycle.closing.clone();
    let end = async move {
        let status = tokio::select! {
            () = stop.cancelled() => closing.is_cancelled().then(ended_by_server),
            status = revoked => Some(status),
        };
        drop(held);
        status
    };
    Ok(OpenWatch { source, end: end.boxed() })
}

/// Throttles a node's watch if it resumes from a resource version that predates this server's startup. Other
/// watches do not wait.
async fn wait_for_turn<'a>(call: &'a Call, resource: &str, version: &str) -> Option<SemaphorePermit<'a>> {
    if call.requester.node().is_none() || !call.handler.registry.is_from_before_start(version) {
        return None;
    }
    // Count a throttled watch toward the node's limit on open watches, so that one node cannot fill the
    // throttling queue.
    let _slot = call.handler.inflight.enter_watch(&call.requester, 0).ok()?;
    call.handler.watch_pacing.acquire_permit(resource).await
}

fn encode(event: &Event, view: View) -> wire::WatchEvent {
    use wire::watch_event::Type;
    let kind = match event.kind {
        EventKind::Added => Type::Added,
        EventKind::Modified => Type::Modified,
        EventKind::Deleted => Type::Deleted,
        EventKind::Bookmark | EventKind::InitialEventsEnd => Type::Bookmark,
    };
    wire::WatchEvent {
        r#type: kind.into(),
        object: event.object.as_ref().map(|o| view.project(&o.json.bytes())).unwrap_or_default(),
        resource_version: if event.object.is_none() { event.revision.to_string() } else { String::new() },
        initial_events_end: event.kind == EventKind::InitialEventsEnd,
    }
}

#[cfg(test)]
mod tests {
    use futures::future::poll_immediate;
    use registry::Registry;
    use store_client::memory::MemoryKv;

    use super::*;
    use crate::{Options, audit::Origin, authn::Identity, grpc::CallOrigin, server::HandlerChain};

    #[tokio::test]
    async fn c7_a_watch_is_refused_if_the_rules_fell_behind_while_it_waited() {
        let (kv, shutdown) = (Arc::new(MemoryKv::new()), CancellationToken::new());
        let registry = Registry::start(kv, registry::Options::default(), shutdown.clone()).await.unwrap();
        registry.ready().await.unwrap();
        let handler = HandlerChain::new(registry, None, &Options::default()).unwrap().grpc;
        let authorizer = handler.authorizer.clone();
        let origin = Origin::new(&http::Uri::default(), &http::HeaderMap::new(), None);
        let call = Call {
            handler,
            requester: Identity::new("system:node:n1", &["system:nodes"]),
            sent: Arc::new(CallOrigin { impersonation: None, origin, credentials: None }),
        };
        let secrets =
            wire::Resource { group: String::new(), version: "v1".into(), resource: "secrets".into() };
        let start = wire::WatchStart {
            resource: Some(secrets),
            resource_version: "1".into(),
            ..wire::WatchStart::default()
        };
        let mut opening = Box::pin(open(Arc::new(call), start, CancellationToken::new()));
        assert!(poll_immediate(&mut opening).await.is_none());
        authorizer.simulate_lost_watch();
        assert_eq!(opening.await.err().map(|status| status.code), Some(503));
        shutdown.cancel();
    }

    #[tokio::test]
    async fn a_watch_whose_source_ends_has_a_status() {
        let source = Source::Aggregated(futures::stream::empty().boxed());
        let state = State::Open(OpenWatch { source, end: std::future::pending().boxed() });
        let last = Watch { id: 1, state }.next().await.unwrap();
        assert!(last.ended && !last.status.is_empty());
    }
}
