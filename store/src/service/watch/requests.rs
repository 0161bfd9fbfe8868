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
    /// The watch is created and immediately canceled, because its revision is compacted.
    Cancelled(Error),
    /// This member cannot serve the watch right now. The stream fails so that the client tries another member.
    Unavailable(Status),
}

impl From<Error> for Refused {
    fn from(error: Error) -> Self {
        match (stream_failure(&error), error) {
            (Some(status), _) => Self::Unavailable(status),
            (None, error @ Error::Compacted { .. }) => Self::Cancelled(error),
            (None, error) => Self::NotCreated(error::watch_reason(error)),
        }
    }
}

/// Returns the status that fails the whole stream, if another member could serve the watch. Clients abandon a
/// canceled watch, but resume a stream that failed as unavailable.
pub fn stream_failure(error: &Error) -> Option<Status> {
    // An internal error means that this member is stopping.
    let is_local = error.is_retryable() || matches!(error, Error::Internal(_));
    is_local.then(|| Status::unavailable(error::status(error.clone()).message()))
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
        let subscription = api.handle.subscribe(watch).await?;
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

#[cfg(test)]
mod tests {
    use store_client::Outage;

    use super::*;

    #[test]
    fn only_compaction_cancels_a_new_watch() {
        for (error, expected) in [
            (Error::Outage(Outage::Stopped), "Unavailable"),
            (Error::Outage(Outage::Busy), "Unavailable"),
            (Error::Unavailable("too many watches".to_owned()), "Unavailable"),
            (Error::Internal("unreadable".to_owned()), "Unavailable"),
            (Error::TooLarge("key".to_owned()), "not created"),
            (Error::Compacted { oldest: Revision(3) }, "canceled"),
        ] {
            let outcome = match Refused::from(error.clone()) {
                Refused::Unavailable(status) => format!("{:?}", status.code()),
                Refused::NotCreated(_) => "not created".to_owned(),
                Refused::Cancelled(_) => "canceled".to_owned(),
            };
            assert_eq!(outcome, expected, "{error}");
        }
    }
}
