//! Outbound peer connections. Each peer has one per traffic class, which is opened lazily and kept open.

use std::collections::{BTreeMap, HashMap};
use std::error::Error as StdError;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use proto::raft::ForwardRequest;
use proto::raft::peer_client::PeerClient;
use tokio::sync::{Notify, watch};
use tonic::metadata::MetadataMap;
use tonic::transport::{Channel, ClientTlsConfig, Endpoint, Identity as TlsIdentity};
use tonic::{Code, Request, Status};

use super::{Identity, Incarnations, PeerTls, identity, suspicion};
use crate::environment::Dial;
use crate::error::Error;
use crate::limits;
use crate::member::MemberId;
use crate::metrics::Metrics;

/// A traffic class. Each has its own connection, so that a snapshot never delays a heartbeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lane {
    /// Log replication.
    Log,
    /// Heartbeats, votes and leadership transfers.
    Heartbeat,
    /// Snapshots, large forwarded requests, and log replication over a link that is too slow for the timeouts
    /// of `Log`.
    Snapshot,
    /// Requests that are forwarded to the leader.
    Forward,
}

const LANES: usize = 4;

/// Why a call to a peer failed.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum CallError {
    /// The peer is unknown or not reachable. It certainly did not receive the call.
    #[error("not sent: {0}")]
    NotSent(String),
    /// The peer rejected this member or has an unexpected identity.
    #[error("refused: {0}")]
    Foreign(String),
    /// The peer may have received the call.
    #[error("no response: {0}")]
    Lost(String),
}

impl From<Status> for CallError {
    fn from(status: Status) -> Self {
        if status.code() == Code::PermissionDenied {
            return Self::Foreign(status.message().to_owned());
        }
        let mut source: Option<&(dyn StdError + 'static)> = status.source();
        while let Some(error) = source {
            if error.is::<tonic::ConnectError>() {
                return Self::NotSent(error.to_string());
            }
            source = error.source();
        }
        Self::Lost(format!("{}: {}", status.code(), status.message()))
    }
}

/// The settings that a call keeps from its start.
#[derive(PartialEq, Eq)]
pub(crate) struct CallContext {
    keys: Option<PeerTls>,
    incarnations: String,
}

/// The pool of peer connections. Clones share the same connections.
#[derive(Clone)]
pub(crate) struct Peers {
    shared: Arc<Shared>,
}

struct Shared {
    identity: Identity,
    incarnations: Incarnations,
    keys: Option<watch::Receiver<PeerTls>>,
    dial: Dial,
    connect_timeout: Duration,
    metrics: Metrics,
    known: Mutex<Connections>,
    /// Notified when a peer gets a new URL.
    url_changed: Notify,
}

#[derive(Default)]
struct Connections {
    peers: HashMap<MemberId, Peer>,
    /// The TLS credentials that the cached connections use.
    keys: Option<PeerTls>,
}

struct Peer {
    url: String,
    /// The member's registered URL, if it differs from `url` and the member has not responded there yet.
    next_url: Option<String>,
    channels: [Option<Channel>; LANES],
}

impl Peer {
    fn new(url: &str) -> Self {
        Self { url: url.to_owned(), next_url: None, channels: Default::default() }
    }
}

impl Connections {
    /// Drops the cached connections if the TLS credentials have changed. In-flight requests continue on the
    /// old connections.
    fn renew(&mut self, keys: &watch::Receiver<PeerTls>) {
        let now = keys.borrow();
        if self.keys.as_ref() == Some(&*now) {
            return;
        }
        if self.keys.replace(now.clone()).is_some() {
            self.peers.values_mut().for_each(|peer| peer.channels = Default::default());
        }
    }
}

impl Peers {
    pub(crate) fn new(
        identity: Identity,
        keys: Option<watch::Receiver<PeerTls>>,
        dial: Dial,
        connect_timeout: Duration,
        metrics: Metrics,
    ) -> Self {
        let incarnations = Incarnations::new(identity.member);
        Self {
            shared: Arc::new(Shared {
                identity,
                incarnations,
                keys,
                dial,
                connect_timeout,
                metrics,
                known: Mutex::default(),
                url_changed: Notify::new(),
            }),
        }
    }

    /// Validates the TLS credentials.
    pub(crate) fn check_tls(&self) -> Result<(), Error> {
        let endpoint = Endpoint::from_static("https://localhost");
        self.with_tls(endpoint).map(drop).map_err(|error| Error::Tls { detail: full(&error) })
    }

    /// Records a member's URL. The previous URL stays in use until the member responds at the new one.
    /// Otherwise, a wrong URL could cost the quorum that is needed to correct it.
    pub(crate) fn set_url(&self, id: MemberId, url: &str) {
        let mut known = self.shared.known.lock();
        let peer = known.peers.entry(id).or_insert_with(|| Peer::new(url));
        // A member rejects its own probes, so it would wait for its own move forever.
        peer.next_url = (peer.url != url && id != self.shared.identity.member).then(|| url.to_owned());
        if peer.next_url.is_some() {
            self.shared.url_changed.notify_one();
        }
    }

    /// Switches each member to its new URL once it responds there. Runs until aborted.
    pub(crate) async fn follow_moves(self) {
        loop {
            self.shared.url_changed.notified().await;
            let mut backoff = limits::PEER_RETRY.backoff();
            while let Some(moves) = self.pending_moves() {
                join_all(moves.iter().map(|(id, url)| self.try_move(*id, url))).await;
                tokio::time::sleep(backoff.next_delay()).await;
            }
        }
    }

    /// Returns the new URLs that are not in use yet, if there are any.
    fn pending_moves(&self) -> Option<BTreeMap<MemberId, String>> {
        let known = self.shared.known.lock();
        let moves: BTreeMap<_, _> =
            known.peers.iter().filter_map(|(id, peer)| Some((*id, peer.next_url.clone()?))).collect();
        (!moves.is_empty()).then_some(moves)
    }

    async fn try_move(&self, id: MemberId, url: &str) {
        let Ok(channel) = self.connect(url, Lane::Forward) else { return };
        // Allow as much time as a call gets, and a TLS handshake.
        let within = self.first_response_timeout() + limits::HANDSHAKE_TIMEOUT;
        let probe = tokio::time::timeout(within, self.probe_with(PeerClient::new(channel), id));
        if matches!(probe.await, Ok(Ok(_)))
            && let Some(peer) = self.shared.known.lock().peers.get_mut(&id)
            && peer.next_url.as_deref() == Some(url)
        {
            *peer = Peer::new(url);
        }
    }

    /// Removes the members for which `keep` returns false.
    pub(crate) fn retain(&self, keep: impl Fn(MemberId) -> bool) {
        self.shared.known.lock().peers.retain(|id, _| keep(*id));
    }

    /// Returns a gRPC client for a member and traffic class.
    pub(crate) fn client(&self, id: MemberId, lane: Lane) -> Result<PeerClient<Channel>, CallError> {
        let mut known = self.shared.known.lock();
        if let Some(keys) = &self.shared.keys {
            known.renew(keys);
        }
        let peer = known
            .peers
            .get_mut(&id)
            .ok_or_else(|| CallError::NotSent(format!("member {id} is not known")))?;
        let slot = &mut peer.channels[lane as usize];
        let channel = match slot {
            Some(channel) => channel.clone(),
            None => slot.insert(self.connect(&peer.url, lane)?).clone(),
        };
        Ok(PeerClient::new(channel)
            .max_decoding_message_size(limits::MESSAGE_BYTES_MAX)
            .max_encoding_message_size(limits::MESSAGE_BYTES_MAX))
    }

    /// Builds a request that carries this member's identity and the known incarnations (random log IDs) of
    /// the members.
    pub(crate) fn request<T>(&self, to: MemberId, message: T) -> Request<T> {
        let mut request = self.shared.identity.request(to, message);
        let known = self.shared.known.lock();
        let selector = |id| known.peers.contains_key(&id);
        identity::attach_incarnations(request.metadata_mut(), &self.shared.incarnations, selector);
        request
    }

    /// Returns the context that a new call would have.
    pub(crate) fn call_context(&self) -> CallContext {
        let keys = self.shared.keys.as_ref().map(|keys| keys.borrow().clone());
        let known = self.shared.known.lock();
        CallContext {
            keys,
            incarnations: self.shared.incarnations.as_text(|id| known.peers.contains_key(&id)),
        }
    }

    /// Forwards an empty batch, to which any member responds. Returns the leader that the member suspects.
    pub(crate) async fn probe(&self, id: MemberId) -> Result<Option<MemberId>, CallError> {
        self.probe_with(self.client(id, Lane::Forward)?, id).await
    }

    async fn probe_with(
        &self,
        mut client: PeerClient<Channel>,
        id: MemberId,
    ) -> Result<Option<MemberId>, CallError> {
        let empty = ForwardRequest { cluster_id: self.identity().cluster, payloads: Vec::new() };
        let mut response = client.forward(self.request(id, empty)).await?;
        // Read the end of the stream, because dropping it earlier would reset it.
        response.get_mut().message().await?;
        Ok(suspicion::reported_suspect(response.metadata()))
    }

    /// Checks that the responding member has not lost its data: its incarnation (the random ID of its log)
    /// must match the recorded one.
    pub(crate) fn check_response(&self, id: MemberId, response: &MetadataMap) -> Result<(), CallError> {
        let met = identity::incarnation(response)
            .map_or(Ok(()), |incarnation| self.shared.incarnations.check(id, incarnation));
        met.map_err(|wrong| {
            tracing::error!("{wrong}");
            CallError::Foreign(wrong.to_string())
        })
    }

    /// The known incarnations (random log IDs) of all members, which reveal a member that lost its data.
    pub(crate) fn incarnations(&self) -> &Incarnations {
        &self.shared.incarnations
    }

    /// The time that a peer has to accept a connection and respond to the first call.
    pub(crate) fn first_response_timeout(&self) -> Duration {
        self.shared.connect_timeout * 2
    }

    /// The metrics of this member.
    pub(crate) fn metrics(&self) -> &Metrics {
        &self.shared.metrics
    }

    /// The local cluster ID and member ID.
    pub(crate) fn identity(&self) -> Identity {
        self.shared.identity
    }

    /// Adds the current TLS credentials, if any, to an endpoint.
    fn with_tls(&self, endpoint: Endpoint) -> Result<Endpoint, tonic::transport::Error> {
        let Some(keys) = &self.shared.keys else { return Ok(endpoint) };
        let tls = keys.borrow();
        let identity = TlsIdentity::from_pem(&tls.cert_pem, &tls.key_pem);
        let config = ClientTlsConfig::new().identity(identity).timeout(limits::HANDSHAKE_TIMEOUT);
        endpoint.tls_config_with_verifier(config, tls.trust().verifier())
    }

    fn connect(&self, url: &str, lane: Lane) -> Result<Channel, CallError> {
        let ping_timeout = match lane {
            Lane::Snapshot => limits::BULK_KEEPALIVE_TIMEOUT,
            Lane::Log | Lane::Heartbeat | Lane::Forward => limits::KEEPALIVE_TIMEOUT,
        };
        let unusable =
            |error: tonic::transport::Error| CallError::NotSent(format!("url {url}: {}", full(&error)));
        let endpoint = Endpoint::from_shared(url.to_owned())
            .map_err(unusable)?
            .connect_timeout(self.shared.connect_timeout)
            .tcp_nodelay(true)
            .http2_keep_alive_interval(limits::KEEPALIVE_INTERVAL)
            .keep_alive_timeout(ping_timeout)
            .keep_alive_while_idle(true)
            .initial_stream_window_size(limits::STREAM_WINDOW_BYTES)
            .initial_connection_window_size(limits::CONNECTION_WINDOW_BYTES);
        Ok((self.shared.dial)(self.with_tls(endpoint).map_err(unusable)?))
    }
}

/// Formats an error with its source chain, because tonic's top-level errors are uninformative.
fn full(error: &dyn StdError) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        text = format!("{text}: {cause}");
        source = cause.source();
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::environment::Environment;

    #[test]
    fn a_member_probes_the_new_urls_of_others_but_not_its_own() {
        let identity = Identity { cluster: 7, member: MemberId(1) };
        let dial = Environment::default().dial;
        let peers = Peers::new(identity, None, dial, limits::CONNECT_TIMEOUT_MIN, Metrics::default());
        for url in ["http://old", "http://new"] {
            peers.set_url(MemberId(1), url);
            peers.set_url(MemberId(2), url);
        }
        assert_eq!(peers.pending_moves(), Some(BTreeMap::from([(MemberId(2), "http://new".to_owned())])));
    }
}
