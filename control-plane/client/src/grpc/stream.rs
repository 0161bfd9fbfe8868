//! The streamed verbs: list chunks gathered into one page, and watches.

use std::{sync::Arc, time::Duration};

use api::{
    Status,
    objects::{List, WatchEvent, WatchStream},
};
use futures::StreamExt;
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

/// The watch with which a stream is opened.
pub(super) const FIRST_WATCH_ID: u64 = 1;
/// Requests in flight on one stream: the start and the stop of each watch.
const REQUESTS_MAX: usize = 2 * limits::STREAM_WATCHES_MAX;

/// The open request side of a watch. Dropping it ends the watch.
pub(super) type Requests = mpsc::Sender<wire::WatchRequest>;

/// Gathers the chunks of one page; the first carries the resource version, the last the continue token.
pub(super) async fn gather(mut chunks: Streaming<wire::ListChunk>) -> Result<List, tonic::Status> {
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
pub(super) fn requests(start: wire::WatchStart) -> (Requests, ReceiverStream<wire::WatchRequest>) {
    let (sender, receiver) = mpsc::channel(REQUESTS_MAX);
    let action = Some(wire::watch_request::Action::Start(start));
    sender
        .try_send(wire::WatchRequest { watch_id: FIRST_WATCH_ID, action })
        .expect("a new channel has room for the first request");
    (sender, ReceiverStream::new(receiver))
}

/// A watch that is open at a server.
pub(super) struct Watch {
    pub(super) requests: Requests,
    pub(super) incoming: Streaming<wire::WatchResponse>,
    pub(super) endpoints: Arc<Endpoints>,
    pub(super) route: Route,
    /// How long it may deliver nothing.
    pub(super) silence_max: Duration,
}

impl Watch {
    /// The events, until the watch ends or fails, or the client leaves its server.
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
        let message = tokio::time::timeout(self.silence_max, self.incoming.message());
        let (status, fault) = match self.route.left.run_until_cancelled(message).await {
            Some(Ok(Ok(message))) => return Ok(message),
            Some(Ok(Err(failure))) => {
                let verdict = status::judge(&failure);
                (verdict.status, verdict.fault)
            }
            Some(Err(_)) => silent(),
            None => (status::moved(), None),
        };
        if let Some(fault) = fault {
            self.endpoints.failed(&self.route, fault);
        }
        Err(status)
    }
}

/// How a watch ends whose bookmarks are missing, and what that says about its server.
pub(super) fn silent() -> (Status, Option<Fault>) {
    (Status::unavailable("the watch has fallen silent"), Some(Fault::NotCurrent))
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
