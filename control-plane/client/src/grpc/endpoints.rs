//! API server endpoints and failover between them.
//!
//! All calls and watches of a client use the same server and fail over together (invariant C7). A node
//! therefore cannot keep renewing its Lease through one server while its pod watch is stuck on another.

use std::{net::IpAddr, path::PathBuf, time::Duration};

use parking_lot::RwLock;
use tls_verifier::{Roots, Trust};
use tokio::{
    sync::{Mutex, MutexGuard},
    time::Instant,
};
use tokio_util::sync::CancellationToken;
use tonic::transport::{Channel, ClientTlsConfig, Endpoint, Identity};

use crate::limits;

/// The client's TLS identity and trusted CA, in PEM format.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ClientTls {
    /// Certificates of the cluster CA.
    pub ca: Vec<u8>,
    /// The client certificate chain; empty if calls carry a bearer token instead.
    pub cert: Vec<u8>,
    /// The client certificate's private key.
    pub key: Vec<u8>,
}

impl ClientTls {
    /// Trusts `ca`, and authenticates with the certificate `cert` and its private `key`.
    pub fn new(ca: Vec<u8>, cert: Vec<u8>, key: Vec<u8>) -> Self {
        Self { ca, cert, key }
    }
}

impl std::fmt::Debug for ClientTls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ClientTls").finish_non_exhaustive()
    }
}

/// A configuration, address or certificate that cannot be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConnectError {
    /// An environment variable is missing.
    #[error("the environment variable {0} is not set")]
    Environment(&'static str),
    /// A file cannot be read.
    #[error("read {}", .path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// The I/O error.
        #[source]
        source: std::io::Error,
    },
    /// A kubeconfig is malformed.
    #[error("use kubeconfig {}", .path.display())]
    Kubeconfig {
        /// The file.
        path: PathBuf,
        /// The parse error.
        #[source]
        source: api::kubeconfig::Error,
    },
    /// The configuration uses an unsupported feature.
    #[error("{0} is not supported")]
    Unsupported(&'static str),
    /// No server address was given.
    #[error("no API server address given")]
    NoEndpoint,
    /// A server's address or TLS configuration is invalid.
    #[error("use API server {endpoint}")]
    Endpoint {
        /// The address.
        endpoint: String,
        /// The transport error.
        #[source]
        source: tonic::transport::Error,
    },
}

/// Creates a channel that connects on first use.
pub(super) type Dial = fn(Endpoint) -> Channel;

/// The server problem that a failed call or watch indicates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    /// The connection failed or could not be made.
    Unreachable,
    /// The server reported that it is stale, or stopped sending watch bookmarks.
    NotCurrent,
    /// The call timed out or returned 503. Failing over may not help, for example when the store is full.
    Degraded,
}

/// The server selected for one call or watch.
#[derive(Clone)]
pub(super) struct Route {
    pub(super) channel: Channel,
    /// Canceled when the client fails over from this server.
    pub(super) left: CancellationToken,
    attempt: u64,
}

pub(super) struct Endpoints {
    state: RwLock<State>,
    dial: Dial,
    /// When a watch last tried to connect while all API servers were unavailable.
    watch_tried: Mutex<Instant>,
}

struct State {
    /// Never empty.
    servers: Vec<Server>,
    tls: Option<ClientTls>,
    current: usize,
    left: CancellationToken,
    /// Incremented whenever a server failure is recorded, so that concurrent calls that fail together are
    /// counted only once.
    attempt: u64,
    moved_at: Option<Instant>,
    /// Failures since the last response from any server.
    failures: usize,
    /// When the current outage of all servers started.
    outage: Option<Instant>,
}

#[derive(Clone)]
struct Server {
    address: String,
    /// `None` for a channel supplied by the caller.
    endpoint: Option<Endpoint>,
    channel: Channel,
}

impl Endpoints {
    pub(super) fn connect(
        addresses: &[String],
        tls: Option<&ClientTls>,
        dial: Dial,
    ) -> Result<Self, ConnectError> {
        let servers = open(addresses, tls, dial)?;
        // Clients start on different servers, so that load spreads without a balancer.
        let current = rand::random_range(0..servers.len());
        Ok(Self::new(servers, current, tls.cloned(), dial))
    }

    /// Uses the given channels, starting with the first. There must be at least one.
    pub(super) fn of_channels(channels: Vec<Channel>) -> Self {
        let server = |channel| Server { address: String::new(), endpoint: None, channel };
        Self::new(channels.into_iter().map(server).collect(), 0, None, |endpoint| endpoint.connect_lazy())
    }

    fn new(servers: Vec<Server>, current: usize, tls: Option<ClientTls>, dial: Dial) -> Self {
        let left = CancellationToken::new();
        let state =
            State { servers, tls, current, left, attempt: 0, moved_at: None, failures: 0, outage: None };
        Self { state: RwLock::new(state), dial, watch_tried: Mutex::new(Instant::now()) }
    }

    /// Replaces the server list. The current connection is kept even if its server is no longer listed,
    /// because all nodes receive a new list at the same time and would otherwise reconnect at once. The
    /// client reconnects only if its certificate has changed, or if its server was the only one and no longer
    /// is, because a connection to a sole server uses longer timeouts.
    pub(super) fn replace(&self, addresses: &[String], tls: &ClientTls) -> Result<(), ConnectError> {
        let mut servers = open(addresses, Some(tls), self.dial)?;
        let mut state = self.state.write();
        let used = state.servers[state.current].clone();
        let listed = servers.iter().position(|server| server.address == used.address);
        let is_still_alone = servers.len() == 1 && listed.is_some();
        if state.tls.as_ref() != Some(tls) || state.servers.len() == 1 && !is_still_alone {
            state.tls = Some(tls.clone());
            state.leave(rand::random_range(0..servers.len()));
        } else if let Some(index) = listed {
            servers[index] = used;
            state.current = index;
        } else {
            state.current = servers.len();
            servers.push(used);
        }
        state.servers = servers;
        Ok(())
    }

    pub(super) fn len(&self) -> usize {
        self.state.read().servers.len()
    }

    /// Whether connections authenticate with a client certificate.
    pub(super) fn has_certificate(&self) -> bool {
        self.state.read().tls.as_ref().is_some_and(|tls| !tls.cert.is_empty())
    }

    /// The channels to the servers that are not in use.
    pub(super) fn others(&self) -> Vec<Channel> {
        let state = self.state.read();
        let others = state.servers.iter().enumerate().filter(|(index, _)| *index != state.current);
        others.map(|(_, server)| server.channel.clone()).collect()
    }

    /// Returns the route to the current server.
    pub(super) fn current(&self) -> Route {
        let state = self.state.read();
        let channel = state.servers[state.current].channel.clone();
        Route { channel, left: state.left.clone(), attempt: state.attempt }
    }

    /// Records a response, which resets the failure count.
    pub(super) fn record_response(&self) {
        if self.state.read().failures > 0 {
            let mut state = self.state.write();
            (state.failures, state.outage) = (0, None);
        }
    }

    /// Records a failure and fails over if needed, unless another call already has.
    pub(super) fn failed(&self, route: &Route, fault: Fault) {
        let mut state = self.state.write();
        if state.attempt != route.attempt {
            return;
        }
        let count = state.servers.len();
        if fault != Fault::Degraded {
            state.attempt += 1;
            state.failures += 1;
            if state.failures >= count {
                state.outage.get_or_insert_with(Instant::now);
            }
        }
        if !should_fail_over(fault, count, state.moved_at.map_or(Duration::MAX, |at| at.elapsed())) {
            return;
        }
        if let [Server { endpoint: Some(endpoint), channel, .. }] = state.servers.as_mut_slice() {
            // A single address may be a load balancer, so reconnecting can reach another server.
            *channel = (self.dial)(endpoint.clone());
        }
        let next = (state.current + 1) % count;
        state.leave(next);
    }

    /// Fails over to the next server if the current server has this IP address.
    pub(super) fn avoid(&self, ip: IpAddr) {
        let mut state = self.state.write();
        let host = state.servers[state.current].endpoint.as_ref().and_then(|endpoint| endpoint.uri().host());
        let is_current = host.is_some_and(|host| host.trim_matches(['[', ']']).parse::<IpAddr>() == Ok(ip));
        if is_current && state.servers.len() > 1 {
            let next = (state.current + 1) % state.servers.len();
            state.leave(next);
        }
    }

    /// While all API servers are unavailable, lets only one of the client's watches try to connect at a time;
    /// the others wait until the returned guard is dropped. The delay between attempts grows with the length
    /// of the outage, and jitter spreads out the reconnects of many clients.
    pub(super) async fn reconnect_permit(&self) -> Option<MutexGuard<'_, Instant>> {
        self.outage()?;
        let mut tried = self.watch_tried.lock().await;
        let pause = (self.outage()? / 2).clamp(limits::WATCH_RETRY_FIRST, limits::WATCH_RETRY_MAX);
        let pause = pause.mul_f64(rand::random_range(0.5..1.0));
        tokio::time::sleep_until(*tried + pause).await;
        *tried = Instant::now();
        Some(tried)
    }

    fn outage(&self) -> Option<Duration> {
        self.state.read().outage.map(|since| since.elapsed())
    }
}

impl State {
    /// Cancels watches and reads on the current server, so that they restart on `next`.
    fn leave(&mut self, next: usize) {
        std::mem::take(&mut self.left).cancel();
        self.current = next;
        self.attempt += 1;
        self.moved_at = Some(Instant::now());
    }
}

/// Whether to fail over, given the number of servers and the time since the last failover. Each failover
/// restarts all watches.
fn should_fail_over(fault: Fault, servers: usize, stayed: Duration) -> bool {
    match (fault, servers) {
        (Fault::Unreachable | Fault::Degraded, 1) => false,
        (Fault::NotCurrent, 1) => stayed >= limits::REDIAL_PAUSE,
        (Fault::Degraded, _) => stayed >= limits::DEGRADED_MOVE_PAUSE,
        (Fault::Unreachable | Fault::NotCurrent, _) => true,
    }
}

fn open(addresses: &[String], tls: Option<&ClientTls>, dial: Dial) -> Result<Vec<Server>, ConnectError> {
    let (interval, timeout) = match addresses.len() {
        0 => return Err(ConnectError::NoEndpoint),
        1 => (limits::LONE_KEEP_ALIVE_INTERVAL, limits::LONE_KEEP_ALIVE_TIMEOUT),
        _ => (limits::KEEP_ALIVE_INTERVAL, limits::KEEP_ALIVE_TIMEOUT),
    };
    let config = tls.map(|tls| {
        // Set a TLS handshake timeout. If a server is frozen, its kernel still accepts TCP connections, but
        // the handshake hangs.
        let config = ClientTlsConfig::new().timeout(timeout);
        let config = if tls.cert.is_empty() {
            config
        } else {
            config.identity(Identity::from_pem(&tls.cert, &tls.key))
        };
        (config, Trust::roots(Roots::from_pem(&tls.ca).into()).verifier())
    });
    let open_one = |address: &String| {
        let failed = |source| ConnectError::Endpoint { endpoint: address.clone(), source };
        let mut endpoint = Endpoint::from_shared(address.clone())
            .map_err(failed)?
            .connect_timeout(limits::CONNECT_TIMEOUT)
            .tcp_nodelay(true)
            .http2_keep_alive_interval(interval)
            .keep_alive_timeout(timeout);
        if let Some((config, verifier)) = config.clone() {
            endpoint = endpoint.tls_config_with_verifier(config, verifier).map_err(failed)?;
        }
        Ok(Server { address: address.clone(), channel: dial(endpoint.clone()), endpoint: Some(endpoint) })
    };
    addresses.iter().map(open_one).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn endpoints(count: usize) -> Endpoints {
        let addresses: Vec<String> = (1..=count).map(|port| format!("http://127.0.0.1:{port}")).collect();
        Endpoints::connect(&addresses, None, |endpoint| endpoint.connect_lazy()).unwrap()
    }

    fn leaves(endpoints: &Endpoints, fault: Fault) -> bool {
        let route = endpoints.current();
        endpoints.failed(&route, fault);
        route.left.is_cancelled()
    }

    #[tokio::test]
    async fn an_unreachable_server_triggers_failover_if_another_exists() {
        for (count, ip, is_left) in [(3, "127.0.0.1", true), (3, "127.0.0.2", false), (1, "127.0.0.1", false)]
        {
            let endpoints = endpoints(count);
            let route = endpoints.current();
            endpoints.avoid(ip.parse().unwrap());
            assert_eq!(route.left.is_cancelled(), is_left, "{count} {ip}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_sole_server_is_kept_and_a_stale_one_is_redialed_periodically() {
        let lone = endpoints(1);
        assert!(!leaves(&lone, Fault::Degraded) && !leaves(&lone, Fault::Unreachable));
        assert!(leaves(&lone, Fault::NotCurrent) && !leaves(&lone, Fault::NotCurrent));
        tokio::time::advance(limits::REDIAL_PAUSE).await;
        assert!(leaves(&lone, Fault::NotCurrent));
    }

    #[tokio::test(start_paused = true)]
    async fn concurrent_failures_fail_over_once_and_degraded_failover_is_rate_limited() {
        let three = endpoints(3);
        let first = three.current();
        assert!(leaves(&three, Fault::Degraded) && !leaves(&three, Fault::Degraded));
        let second = three.current();
        three.failed(&first, Fault::Unreachable);
        assert!(!second.left.is_cancelled());
        assert!(leaves(&three, Fault::NotCurrent));
    }

    #[tokio::test(start_paused = true)]
    async fn during_an_outage_the_watches_of_a_client_try_one_at_a_time() {
        let three = endpoints(3);
        for _ in 0..3 {
            assert!(three.reconnect_permit().await.is_none());
            leaves(&three, Fault::NotCurrent);
        }
        tokio::time::advance(limits::WATCH_RETRY_MAX * 2).await;
        let begin = Instant::now();
        futures::future::join_all((0..10).map(|_| async { drop(three.reconnect_permit().await) })).await;
        assert!(begin.elapsed() >= limits::WATCH_RETRY_MAX / 2 * 9);
        three.record_response();
        assert!(three.reconnect_permit().await.is_none());
    }
}
