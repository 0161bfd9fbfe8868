//! Streaming RPCs: chunked lists and watches.

use std::{sync::Arc, time::Duration};

use api::{
    Status,
    objects::{List, WatchEvent, WatchStream},
};
use futures::{Stream, StreamExt};
use proto::objects as wire;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use super::{
    convert,
    endpoints::{Endpoints, Fault, Route},
    status,
};
use crate::limits;

/// The ID of the watch that opens a stream.
pub(super) const FIRST_WATCH_ID: u64 = 1;
/// Maximum queued requests per stream: one start and one stop for each watch.
const REQUESTS_MAX: usize = 2 * limits::STREAM_WATCHES_MAX;

/// The sending half of a watch stream. Dropping it ends the watch. Requests are boxed because a channel
/// allocates room for 32 at once, and most streams send only one.
pub(super) type Requests = mpsc::Sender<Box<wire::WatchRequest>>;

/// Assembles a list page from its chunks. The first chunk carries the resource version, and the last carries
/// the continue token.
pub(super) async fn collect_page(mut chunks: Streaming<wire::ListChunk>) -> Result<List, tonic::Status> {
    let mut list = List::default();
    while let Some(chunk) = chunks.message().await? {
        if !chunk.resource_version.is_empty() {
            list.resource_version = chunk.resource_version;
        }
        if !chunk.r#continue.is_empty() {
            list.continue_token = chunk.r#continue;
        }
        list.items.extend(chunk.items);
    }
    Ok(list)
}

/// A request stream that starts one watch and stays open.
pub(super) fn requests(start: wire::WatchStart) -> (Requests, impl Stream<Item = wire::WatchRequest>) {
    let (sender, receiver) = mpsc::channel(REQUESTS_MAX);
    let action = Some(wire::watch_request::Action::Start(start));
    sender
        .try_send(Box::new(wire::WatchRequest { watch_id: FIRST_WATCH_ID, action }))
        .expect("a new channel has room for the first request");
    (sender, ReceiverStream::new(receiver).map(|request| *request))
}

/// An open watch stream to one server.
pub(super) struct Watch {
    pub(super) requests: Requests,
    pub(super) incoming: Streaming<wire::WatchResponse>,
    pub(super) endpoints: Arc<Endpoints>,
    pub(super) route: Route,
    /// The idle timeout.
    pub(super) idle_timeout: Duration,
}

impl Watch {
    /// Streams events until the watch ends or fails, or the client fails over.
    pub(super) fn events(self) -> WatchStream {
        let batches = futures::stream::unfold(Some(self), |watch| async move {
            let mut watch = watch?;
            let events: Vec<Result<WatchEvent, Status>> = match watch.message().await.transpose()? {
                Ok(response) if response.ended => vec![Err(end_status(&response))],
                Ok(response) => response.events.into_iter().map(convert::event).collect(),
                Err(status) => vec![Err(status)],
            };
            let healthy = events.iter().all(Result::is_ok);
            Some((events, healthy.then_some(watch)))
        });
        batches.flat_map(futures::stream::iter).boxed()
    }

    async fn message(&mut self) -> Result<Option<wire::WatchResponse>, Status> {
        let message = tokio::time::timeout(self.idle_timeout, self.incoming.message());
        let (status, fault) = match self.route.left.run_until_cancelled(message).await {
            Some(Ok(Ok(message))) => return Ok(message),
            Some(Ok(Err(failure))) => {
                let verdict = status::classify(&failure);
                (verdict.status, verdict.fault)
            }
            Some(Err(_)) => silent(),
            None => (status::failover_error(), None),
        };
        if let Some(fault) = fault {
            self.endpoints.failed(&self.route, fault);
        }
        Err(status)
    }
}

/// The error and server fault for a watch that stopped receiving bookmarks.
pub(super) fn silent() -> (Status, Option<Fault>) {
    (Status::unavailable("timed out waiting for a watch bookmark"), Some(Fault::NotCurrent))
}

pub(super) fn ended_by_server() -> Status {
    Status::unavailable("the API server ended the watch")
}

pub(super) fn end_status(response: &wire::WatchResponse) -> Status {
    if response.status.is_empty() {
        return ended_by_server();
    }
    status::decode(&response.status)
}
