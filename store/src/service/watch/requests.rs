//! Reads and authorizes client requests on a watch stream.

use bytes::Bytes;
use proto::etcd::etcdserverpb as pb;
use store_client::{Error, KeyRange, Revision, Watch};
use tonic::{Code, Status, Streaming};

use super::super::{Api, convert, error};
use crate::auth::{Caller, Credentials};
use crate::watch::Subscription;

/// The receiving half of a stream.
pub struct RequestReader {
    pub requests: Streaming<pb::WatchRequest>,
    pub api: Api,
    pub credentials: Credentials,
}

/// The result of reading from the request stream.
pub enum Received {
    /// A request. More may follow.
    Request(Box<RequestReader>, StreamRequest),
    /// The client has closed its half of the stream.
    Closed,
    /// The connection failed, or a request is too large or malformed.
    Broken(Status),
}

/// A request on a watch stream.
pub enum StreamRequest {
    Create(Box<pb::WatchCreateRequest>, Result<Admitted, Refused>),
    Cancel(i64),
    Progress,
    /// An empty or unknown request.
    Nothing,
}

/// An authorized watch and its subscription.
pub struct Admitted {
    pub caller: Caller,
    pub subscription: Subscription,
}

/// The reason that a watch request was rejected.
pub enum Refused {
    /// The watch was rejected for the given reason.
    NotCreated(String),
    /// The watch is created and immediately canceled, for example because its revision is compacted.
    Cancelled(Error),
    /// This member cannot authenticate the client right now. The stream fails so that the client tries
    /// another member.
    Unavailable(Status),
}

impl RequestReader {
    /// Receives the next request and, if it creates a watch, authorizes it.
    pub async fn next(mut self: Box<Self>) -> Received {
        use pb::watch_request::RequestUnion;
        let request = match self.requests.message().await {
            Ok(Some(request)) => request.request_union,
            Ok(None) => return Received::Closed,
            Err(status) => return Received::Broken(status),
        };
        let request = match request {
            Some(RequestUnion::CreateRequest(create)) => {
                let admitted = self.subscribe(&create).await;
                StreamRequest::Create(Box::new(create), admitted)
            }
            Some(RequestUnion::CancelRequest(cancel)) => StreamRequest::Cancel(cancel.watch_id),
            Some(RequestUnion::ProgressRequest(_)) => StreamRequest::Progress,
            None => StreamRequest::Nothing,
        };
        Received::Request(self, request)
    }

    async fn subscribe(&self, create: &pb::WatchCreateRequest) -> Result<Admitted, Refused> {
        let refused = |reason: &str| Refused::NotCreated(reason.to_owned());
        if create.start_revision < 0 {
            return Err(refused("etcdserver: mvcc: required revision has been compacted"));
        }
        let keys = watched_keys(create.key.clone(), create.range_end.clone()).map_err(refused)?;
        let api = self.api.authorize_again(&self.credentials).await;
        let api = api.map_err(|status| match status.code() {
            Code::Unavailable => Refused::Unavailable(status),
            _ => Refused::NotCreated(error::go_error(&status)),
        })?;
        let watch =
            Watch::new(keys, Revision(create.start_revision)).configure(|it| it.prev_kv = create.prev_kv);
        let subscription = api.handle.subscribe(watch).await.map_err(|error| match error {
            Error::Denied(denial) => Refused::NotCreated(error::watch_reason(denial.into())),
            error => Refused::Cancelled(error),
        })?;
        Ok(Admitted { caller: api.handle.caller().clone(), subscription })
    }
}

fn watched_keys(key: Bytes, range_end: Bytes) -> Result<KeyRange, &'static str> {
    // An empty key means the smallest possible key.
    let key = if key.is_empty() { Bytes::from_static(&[0]) } else { key };
    match convert::keys(key, range_end) {
        KeyRange::Interval { start, end } if start >= end => Err("mvcc: watcher range is empty"),
        keys => Ok(keys),
    }
}
