//! A remote watch that resumes after connection failures.

use std::collections::VecDeque;
use std::time::Duration;

use futures::stream;
use proto::etcd::etcdserverpb as pb;
use tokio::sync::mpsc;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use super::login::{AuthChannel, Credentials};
use super::{RemoteKv, convert};
use crate::limits::{REMOTE_LOGINS_MAX, REMOTE_PROGRESS_INTERVAL, REMOTE_RESPONSE_BYTES_MAX, REMOTE_RETRY};
use crate::{Denial, Error, Revision, Watch, WatchMessage, WatchStream};

/// Creates the message stream for a remote watch.
pub(super) fn stream(kv: RemoteKv, watch: Watch) -> WatchStream {
    let next = watch.start.0;
    let state = Remote {
        kv,
        watch,
        next,
        connection: None,
        ready: VecDeque::new(),
        created: false,
        logins: 0,
        ended: false,
    };
    Box::pin(stream::unfold(state, |mut state| async move {
        if state.ended {
            return None;
        }
        let message = state.message().await;
        state.ended = message.is_err();
        Some((message, state))
    }))
}

struct Remote {
    kv: RemoteKv,
    watch: Watch,
    /// The next revision to deliver, or 0 if not yet known.
    next: i64,
    connection: Option<Connection>,
    ready: VecDeque<WatchMessage>,
    /// Whether `Created` has been delivered. It is not repeated after reconnecting.
    created: bool,
    /// The number of logins since the watch was last established.
    logins: usize,
    ended: bool,
}

struct Connection {
    credentials: Credentials,
    requests: mpsc::Sender<pb::WatchRequest>,
    responses: Streaming<pb::WatchResponse>,
    progress: Interval,
}

impl Remote {
    async fn message(&mut self) -> Result<WatchMessage, Error> {
        let mut lost_at: Option<Instant> = None;
        let mut backoff = REMOTE_RETRY.backoff();
        loop {
            if let Some(message) = self.ready.pop_front() {
                return Ok(message);
            }
            let outcome = match self.connection.take() {
                Some(connection) => self.receive(connection).await,
                None => self.connect().await,
            };
            let Err(lost) = outcome else {
                lost_at = None;
                continue;
            };
            let lost = lost?;
            let resume_timeout = Duration::from_millis(self.kv.shared.options.resume_timeout_ms);
            let since = *lost_at.get_or_insert_with(Instant::now);
            if since.elapsed() >= resume_timeout {
                return Err(convert::error(&lost));
            }
            tracing::debug!(%lost, next = self.next, "watch disconnected; resuming");
            backoff.wait().await;
        }
    }

    /// Opens a stream and creates the watch. `Err(Ok)` is a retryable connection failure, and `Err(Err)` ends
    /// the watch.
    async fn connect(&mut self) -> Result<(), Result<Status, Error>> {
        let (requests, outgoing) = mpsc::channel(4);
        let (key, range_end) = convert::keys(&self.watch.keys);
        let create = pb::WatchCreateRequest {
            key,
            range_end,
            start_revision: self.next,
            prev_kv: self.watch.prev_kv,
            // Always request progress notifications, which advance the revision to resume from. Otherwise an
            // idle watch could try to resume from a revision that has been compacted.
            progress_notify: true,
            ..Default::default()
        };
        let create = pb::watch_request::RequestUnion::CreateRequest(create);
        let first = pb::WatchRequest { request_union: Some(create) };
        requests.try_send(first).expect("the channel is new and empty");
        let mut request = tonic::Request::new(ReceiverStream::new(outgoing));
        // Require a leader, so that a partitioned member fails the watch instead of going silent.
        request.metadata_mut().insert("hasleader", tonic::metadata::MetadataValue::from_static("true"));
        let timeout = Duration::from_millis(self.kv.shared.options.request_timeout_ms);
        let (at, channel) = self.kv.shared.endpoints.next();
        let opened = tokio::time::timeout(timeout, async {
            let credentials = match self.kv.shared.token_cache.credentials(&channel).await {
                Ok(credentials) => credentials,
                Err(status) => return (None, Err(status)),
            };
            let mut client =
                pb::watch_client::WatchClient::new(AuthChannel::new(channel, credentials.clone()))
                    .max_decoding_message_size(REMOTE_RESPONSE_BYTES_MAX);
            (Some(credentials), client.watch(request).await)
        });
        let opened = opened.await;
        let is_unhealthy = match &opened {
            Err(_elapsed) => true,
            Ok((credentials, Err(status))) => {
                convert::was_not_received(status) || credentials.is_none() && convert::was_cut_off(status)
            }
            Ok((_, Ok(_))) => false,
        };
        self.kv.shared.endpoints.set_healthy(at, !is_unhealthy);
        let (credentials, responses) = match opened {
            Ok((Some(credentials), Ok(response))) => (credentials, response.into_inner()),
            Ok((credentials, Err(status))) => return Err(self.classify_error(credentials, status).await),
            Ok((None, Ok(_))) => unreachable!("a request is sent only after a successful login"),
            Err(_elapsed) => return Err(Ok(Status::unavailable("timed out opening the watch"))),
        };
        let mut progress = interval(REMOTE_PROGRESS_INTERVAL);
        progress.set_missed_tick_behavior(MissedTickBehavior::Delay);
        self.connection = Some(Connection { credentials, requests, responses, progress });
        Ok(())
    }

    /// Receives one response, and keeps the connection unless it failed.
    async fn receive(&mut self, mut connection: Connection) -> Result<(), Result<Status, Error>> {
        let response = loop {
            tokio::select! {
                response = connection.responses.message() => break response,
                _ = connection.progress.tick(), if self.watch.progress && self.created => {
                    let request = pb::watch_request::RequestUnion::ProgressRequest(pb::WatchProgressRequest {});
                    // If the queue is full, an earlier progress request is still pending, which is enough.
                    let _full = connection.requests.try_send(pb::WatchRequest { request_union: Some(request) });
                }
            }
        };
        match response {
            Ok(Some(response)) if response.canceled => {
                Err(self.classify_cancellation(connection.credentials, &response).await)
            }
            Ok(Some(response)) => {
                self.take(response);
                self.connection = Some(connection);
                Ok(())
            }
            Ok(None) => Err(Ok(Status::unavailable("the watch stream ended"))),
            Err(status) => Err(self.classify_error(Some(connection.credentials), status).await),
        }
    }

    /// Classifies an error as retryable (`Ok`), possibly after a new login, or as fatal (`Err`).
    async fn classify_error(
        &mut self,
        credentials: Option<Credentials>,
        status: Status,
    ) -> Result<Status, Error> {
        let Some(denial) = Denial::of_status(status.message()) else { return Ok(status) };
        let renewed = match &credentials {
            Some(credentials) => self.kv.shared.token_cache.renew(credentials, status.message()).await,
            None => false,
        };
        if !renewed || self.logins >= REMOTE_LOGINS_MAX {
            return Err(denial.into());
        }
        self.logins += 1;
        Ok(status)
    }

    /// Classifies a server-side watch cancellation as retryable (`Ok`) or fatal (`Err`).
    async fn classify_cancellation(
        &mut self,
        credentials: Credentials,
        response: &pb::WatchResponse,
    ) -> Result<Status, Error> {
        if response.compact_revision > 0 {
            return Err(Error::Compacted { oldest: Revision(response.compact_revision) });
        }
        let reason = &response.cancel_reason;
        // Auth errors arrive in Go's gRPC error format.
        let message = reason.split_once(" desc = ").map_or(reason.as_str(), |(_, message)| message);
        if Denial::of_status(message).is_none() {
            return Err(Error::Invalid(format!("the watch was refused: {reason}")));
        }
        self.classify_error(Some(credentials), Status::unauthenticated(message)).await
    }

    fn take(&mut self, response: pb::WatchResponse) {
        let revision = convert::revision(&response.header);
        if response.created {
            self.logins = 0;
            if self.next <= 0 {
                self.next = revision.0 + 1;
            }
            if !std::mem::replace(&mut self.created, true) {
                self.ready.push_back(WatchMessage::Created { revision });
            }
            return;
        }
        if response.events.is_empty() {
            if revision.0 >= self.next {
                self.next = revision.0 + 1;
                if self.watch.progress {
                    self.ready.push_back(WatchMessage::Progress { revision });
                }
            }
            return;
        }
        // A response may span several revisions, so split it into one message per revision.
        let changes = response.events.into_iter().map(convert::change);
        for change in changes {
            let revision = change.kv.mod_revision;
            match self.ready.back_mut() {
                Some(WatchMessage::Changes { revision: last, changes }) if *last == revision => {
                    changes.push(change);
                }
                _ => self.ready.push_back(WatchMessage::Changes { revision, changes: vec![change] }),
            }
            self.next = self.next.max(revision.0 + 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::KeyRange;
    use crate::remote::Options;

    #[tokio::test]
    async fn progress_always_advances_the_resume_revision() {
        for progress in [false, true] {
            let kv =
                RemoteKv::new(Options { endpoints: vec!["http://127.0.0.1:1".into()], ..Options::default() });
            let keys = KeyRange::Key("k".into());
            let watch = Watch { keys, start: Revision(3), prev_kv: false, progress };
            let (next, ready) = (watch.start.0, VecDeque::new());
            let mut remote = Remote {
                kv: kv.unwrap(),
                watch,
                next,
                connection: None,
                ready,
                created: true,
                logins: 0,
                ended: false,
            };
            let header = |revision| Some(pb::ResponseHeader { revision, ..Default::default() });
            remote.take(pb::WatchResponse { header: header(50), ..Default::default() });
            remote.take(pb::WatchResponse { header: header(40), ..Default::default() });
            assert_eq!(remote.next, 51, "it resumes there, and not at what has been compacted since");
            assert_eq!(remote.ready.len(), usize::from(progress));
        }
    }
}
