//! The API servers we may talk to, and which one we talk to now.
//!
//! All calls and watches of a client use one server and leave it together (invariant C7). So a node whose Lease is renewed also
//! hears of its pods.

use std::{net::IpAddr, path::PathBuf, time::Duration};

use parking_lot::RwLock;
use tokio::{
    sync::{Mutex, MutexGuard},
    time::Instant,
};
use tokio_util::sync::CancellationToken;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};

use crate::limits;

/// Who we are and whom we trust, as PEM.
#[derive(Clone, PartialEq, Eq)]
pub struct ClientTls {
    /// Certificates of the cluster CA.
    pub ca: Vec<u8>,
    /// The client certificate chain; empty if calls carry a bearer token instead.
    pub cert: Vec<u8>,
    /// Its private key.
    pub key: Vec<u8>,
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
        /// Why.
        #[source]
        source: std::io::Error,
    },
    /// A kubeconfig is malformed.
    #[error("use kubeconfig {}", .path.display())]
    Kubeconfig {
        /// The file.
        path: PathBuf,
        /// Why.
        #[source]
        source: api::kubeconfig::Error,
    },
    /// The configuration asks for something that this client does not do.
    #[error("{0} is not supported")]
    Unsupported(&'static str),
    /// There is no address at all.
    #[error("no API server address given")]
    NoEndpoint,
    /// One of them is unusable.
    #[error("use API server {endpoint}")]
    Endpoint {
        /// The address.
        endpoint: String,
        /// Why.
        #[source]
        source: tonic::transport::Error,
    },
}

/// Makes a channel that connects when it is first used.
pub(super) type Dial = fn(Endpoint) -> Channel;

/// What a failed call or watch says about its server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    /// The connection failed or could not be made.
    Unreachable,
    /// The server says that it is not current, or has left a watch silent.
    NotCurrent,
    /// The call timed out or got a 503. Other servers may do no better, for example when the store is full.
    Degraded,
}

/// The server in use, as one call or watch sees it.
#[derive(Clone)]
pub(super) struct Route {
    pub(super) channel: Channel,
    /// Cancelled when the client leaves this server.
    pub(super) left: CancellationToken,
    attempt: u64,
}

pub(super) struct Endpoints {
    state: RwLock<State>,
    dial: Dial,
    /// When a watch was last tried while no server answered.
    watch_tried: Mutex<Instant>,
}

struct State {
    /// Never empty.
    servers: Vec<Server>,
    tls: Option<ClientTls>,
    current: usize,
    left: CancellationToken,
    /// Grows with each failure that counts, so that calls which fail together count once.
    attempt: u64,
    moved_at: Option<Instant>,
    /// Failures since a server last answered.
    failures: usize,
    /// Since when all servers have failed.
    outage: Option<Instant>,
}

#[derive(Clone)]
struct Server {
    address: String,
    /// None for a channel that the caller has made.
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

    /// Over these channels, of which there must be at least one. The first is used first.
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

    /// Takes a new list of servers. All nodes get it at the same moment, so the connection in use is kept, even to a server that is
    /// no longer listed. It is replaced only for a new certificate, or because it has the long timeouts of a lone server.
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

    /// The server to talk to.
    pub(super) fn current(&self) -> Route {
        let state = self.state.read();
        let channel = state.servers[state.current].channel.clone();
        Route { channel, left: state.left.clone(), attempt: state.attempt }
    }

    /// Notes that a server has answered.
    pub(super) fn answered(&self) {
        if self.state.read().failures > 0 {
            let mut state = self.state.write();
            (state.failures, state.outage) = (0, None);
        }
    }

    /// Moves on to the next server if the fault calls for it, unless somebody already did.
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
        if !moves(fault, count, state.moved_at.map_or(Duration::MAX, |at| at.elapsed())) {
            return;
        }
        if let [Server { endpoint: Some(endpoint), channel, .. }] = state.servers.as_mut_slice() {
            // The one address may be that of a load balancer, where a new connection finds another server.
            *channel = (self.dial)(endpoint.clone());
        }
        let next = (state.current + 1) % count;
        state.leave(next);
    }

    /// Moves to the next server if the current one has this IP address.
    pub(super) fn avoid(&self, ip: IpAddr) {
        let mut state = self.state.write();
        let host = state.servers[state.current].endpoint.as_ref().and_then(|endpoint| endpoint.uri().host());
        let is_current = host.is_some_and(|host| host.trim_matches(['[', ']']).parse::<IpAddr>() == Ok(ip));
        if is_current && state.servers.len() > 1 {
            let next = (state.current + 1) % state.servers.len();
            state.leave(next);
        }
    }

    /// While no server answers, the watches of a client take turns to try, with pauses that grow with the outage. The pauses are
    /// random, which also spreads the return of many clients. The turn lasts until the guard is dropped.
    pub(super) async fn turn_to_watch(&self) -> Option<MutexGuard<'_, Instant>> {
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
    /// Ends the watches and reads at the current server; they begin again at `next`.
    fn leave(&mut self, next: usize) {
        std::mem::take(&mut self.left).cancel();
        self.current = next;
        self.attempt += 1;
        self.moved_at = Some(Instant::now());
    }
}

/// Whether a client of `servers` addresses, which last moved `stayed` ago, leaves its connection. Every move restarts all its watches.
fn moves(fault: Fault, servers: usize, stayed: Duration) -> bool {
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
        // The kernel accepts connections for a frozen server, and only the handshake hangs.
        let config = ClientTlsConfig::new().ca_certificate(Certificate::from_pem(&tls.ca)).timeout(timeout);
        if tls.cert.is_empty() { config } else { config.identity(Identity::from_pem(&tls.cert, &tls.key)) }
    });
    let open_one = |address: &String| {
        let failed = |source| ConnectError::Endpoint { endpoint: address.clone(), source };
        let mut endpoint = Endpoint::from_shared(address.clone())
            .map_err(failed)?
            .connect_timeout(limits::CONNECT_TIMEOUT)
            .tcp_nodelay(true)
            .http2_keep_alive_interval(interval)
            .keep_alive_timeout(timeout);
        if let Some(config) = &config {
            endpoint = endpoint.tls_config(config.clone()).map_err(failed)?;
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
    async fn a_server_on_a_lost_machine_is_left_if_there_is_another() {
        for (count, ip, is_left) in [(3, "127.0.0.1", true), (3, "127.0.0.2", false), (1, "127.0.0.1", false)]
        {
            let endpoints = endpoints(count);
            let route = endpoints.current();
            endpoints.avoid(ip.parse().unwrap());
            assert_eq!(route.left.is_cancelled(), is_left, "{count} {ip}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_lone_server_is_not_left_and_a_stale_one_is_dialed_again_now_and_then() {
        let lone = endpoints(1);
        assert!(!leaves(&lone, Fault::Degraded) && !leaves(&lone, Fault::Unreachable));
        assert!(leaves(&lone, Fault::NotCurrent) && !leaves(&lone, Fault::NotCurrent));
        tokio::time::advance(limits::REDIAL_PAUSE).await;
        assert!(leaves(&lone, Fault::NotCurrent));
    }

    #[tokio::test(start_paused = true)]
    async fn calls_that_fail_together_move_once_and_a_full_store_does_not_chase_a_client_around() {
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
            assert!(three.turn_to_watch().await.is_none());
            leaves(&three, Fault::NotCurrent);
        }
        tokio::time::advance(limits::WATCH_RETRY_MAX * 2).await;
        let begin = Instant::now();
        futures::future::join_all((0..10).map(|_| async { drop(three.turn_to_watch().await) })).await;
        assert!(begin.elapsed() >= limits::WATCH_RETRY_MAX / 2 * 9);
        three.answered();
        assert!(three.turn_to_watch().await.is_none());
    }
}
