//! API server endpoints and failover between them.
//!
//! All calls and watches of a client use the same server and fail over together (invariant C7). A node
//! therefore cannot keep renewing its Lease through a healthy server while its pod watch is stuck on another.
//!
//! A client leaves an unreachable or stale server at once. A 503 or a timeout is ambiguous: one server may
//! have a full disk, or the whole store may be overloaded, and each failover restarts all watches. The client
//! therefore sends its next call to another server as a *trial*, and fails over only if that server handles
//! it. Failed trials continue through the list, because two addresses can lead to the same server, as the
//! virtual IP does.
//!
//! A node's heartbeat takes precedence, because the node's pods depend on it. After a failed renewal, the next
//! one is always a trial, whatever other calls do. It goes to the server whose last failure is the oldest, so
//! no address is tried twice before all have been tried. Other trials cannot lead back to a server that has
//! recently failed a renewal. [`timers::bounds::NODE_LEASE_GAP`] relies on these rules. A trial that is
//! handled slowly renews the Lease, but does not cause a failover.

use std::{net::IpAddr, path::PathBuf, sync::Arc, time::Duration};

use parking_lot::RwLock;
use tls_verifier::{Roots, Trust};
use tokio::{
    sync::{Mutex, MutexGuard},
    time::Instant,
};
use tokio_util::sync::CancellationToken;
use tonic::transport::{Channel, ClientTlsConfig, Endpoint, Identity};

use crate::timers;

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
    /// The call timed out or returned 503. Other servers may have the same problem.
    Degraded,
}

/// The kind of a call. A trial is of the kind that failed, because a server that cannot write still serves
/// reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Access {
    Read,
    Write,
    /// A renewal of a node's Lease.
    Heartbeat,
}

/// The server selected for one call or watch.
#[derive(Clone)]
pub(super) struct Route {
    pub(super) channel: Channel,
    /// Canceled when the client fails over from this server.
    pub(super) left: CancellationToken,
    history: Arc<RwLock<History>>,
    attempt: u64,
    access: Access,
    /// Set if the channel is not the current one.
    trial: Option<Trial>,
}

/// Identifies the server of a trial.
#[derive(Clone, Copy)]
struct Trial {
    index: usize,
    list_version: u64,
    started_at: Instant,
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
    /// Incremented when `servers` is replaced, which invalidates the indexes of trials in flight.
    list_version: u64,
    tls: Option<ClientTls>,
    current: usize,
    left: CancellationToken,
    /// Incremented whenever a server failure is recorded, so that concurrent calls that fail together are
    /// counted only once.
    attempt: u64,
    /// The highest [`History::rank`].
    last_rank: u64,
    /// When the client last failed over or reconnected.
    moved_at: Option<Instant>,
    /// Whether the next call is a trial, indexed by [`Access`].
    is_trial_due: [bool; 3],
    /// Consecutive calls that got a 503, timed out or failed a trial, indexed by [`Access`].
    degraded_calls: [u32; 3],
    /// The server of the latest trial, or the current one.
    tried: usize,
    /// When a trial last caused a failover.
    trial_passed_at: Option<Instant>,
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
    history: Arc<RwLock<History>>,
}

/// The failures at one address since it last accepted a heartbeat. Outlives changes to the server list.
#[derive(Default)]
struct History {
    /// Orders the servers by their last failure, which is later for a higher rank. Zero if there was none.
    rank: u64,
    heartbeat_failed_at: Option<Instant>,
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
        let server =
            |channel| Server { address: String::new(), endpoint: None, channel, history: Arc::default() };
        Self::new(channels.into_iter().map(server).collect(), 0, None, |endpoint| endpoint.connect_lazy())
    }

    fn new(servers: Vec<Server>, current: usize, tls: Option<ClientTls>, dial: Dial) -> Self {
        let state = State {
            servers,
            list_version: 0,
            tls,
            current,
            left: CancellationToken::new(),
            attempt: 0,
            last_rank: 0,
            moved_at: None,
            is_trial_due: [false; 3],
            degraded_calls: [0; 3],
            tried: current,
            trial_passed_at: None,
            failures: 0,
            outage: None,
        };
        Self { state: RwLock::new(state), dial, watch_tried: Mutex::new(Instant::now()) }
    }

    /// Replaces the server list. If the current server is no longer listed, the next heartbeat is a trial. All
    /// nodes receive a new list at the same time, but their heartbeats are spread out. The client reconnects
    /// at once only if its certificate has changed, or if its server was the only one and no longer is,
    /// because a connection to a sole server uses longer timeouts.
    pub(super) fn replace(&self, addresses: &[String], tls: &ClientTls) -> Result<(), ConnectError> {
        let mut servers = open(addresses, Some(tls), self.dial)?;
        let mut state = self.state.write();
        for server in &mut servers {
            if let Some(known) = state.servers.iter().find(|known| known.address == server.address) {
                server.history = Arc::clone(&known.history);
            }
        }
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
            state.demote(&used.history);
            state.is_trial_due[Access::Heartbeat as usize] = true;
            state.current = servers.len();
            servers.push(used);
        }
        state.servers = servers;
        state.list_version += 1;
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

    /// Selects the server for one call: the current one, unless a trial is due.
    pub(super) fn route(&self, access: Access) -> Route {
        let mut state = self.state.write();
        // The trial stays due until a heartbeat succeeds, because the caller may cancel this one.
        if access == Access::Heartbeat && state.is_trial_due[access as usize] {
            return state.heartbeat_trial(self.dial);
        }
        let mut index = state.current;
        if std::mem::take(&mut state.is_trial_due[access as usize]) {
            // Advance now instead of on failure, because the caller may give up on a server that hangs. The
            // current server takes its turn too, since it may be the first to recover.
            index = (state.tried + 1) % state.servers.len();
            state.tried = index;
        }
        state.route(index, access)
    }

    /// Records that a server handled a call, which resets the failure count and completes a trial. Returns
    /// the route for the rest of the call, if it is a watch.
    pub(super) fn record_response(&self, route: Route) -> Route {
        let mut state = self.state.write();
        (state.failures, state.outage) = (0, None);
        let follows_failure = std::mem::take(&mut state.degraded_calls[route.access as usize]) > 0;
        let is_heartbeat = route.access == Access::Heartbeat;
        if is_heartbeat {
            *route.history.write() = History::default();
            state.is_trial_due[route.access as usize] = false;
        }
        let Some(trial) = route.trial else { return route };
        let is_outdated = state.attempt != route.attempt || state.list_version != trial.list_version;
        // A server that cannot write still handles reads, and writes that change nothing.
        let is_suspect = !is_past(route.history.read().heartbeat_failed_at, timers::SPORADIC_TRIAL_PAUSE);
        // A new connection to a sole address is always adopted, because the next one takes several failures.
        let is_overloaded = is_heartbeat
            && follows_failure
            && trial.index != state.current
            && trial.started_at.elapsed() > timers::NODE_LEASE_TRIAL_MAX;
        if is_outdated || is_suspect || is_overloaded {
            // A watch must not stay on a server that the client does not use.
            let left = CancellationToken::new();
            left.cancel();
            return Route { left, ..route };
        }
        state.servers[trial.index].channel = route.channel;
        state.leave(trial.index);
        state.trial_passed_at = Some(Instant::now());
        state.route(trial.index, route.access)
    }

    /// Records that a server rejected a call, for example with a conflict. For a write, that does not show
    /// whether the server can write, so it does not complete a trial.
    pub(super) fn record_rejection(&self, route: Route) {
        if route.access == Access::Read {
            self.record_response(route);
        } else {
            let mut state = self.state.write();
            (state.failures, state.outage) = (0, None);
        }
    }

    /// Records a failure and fails over if needed, unless another call already has.
    pub(super) fn failed(&self, route: &Route, fault: Fault) {
        let mut state = self.state.write();
        let is_heartbeat = route.access == Access::Heartbeat;
        if is_heartbeat {
            route.history.write().heartbeat_failed_at = Some(Instant::now());
        }
        if is_heartbeat || fault != Fault::Degraded {
            state.demote(&route.history);
        }
        if state.attempt != route.attempt {
            return;
        }
        if fault == Fault::Degraded || route.trial.is_some() {
            let kind = route.access as usize;
            state.degraded_calls[kind] = state.degraded_calls[kind].saturating_add(1);
            let is_persistent = state.degraded_calls[kind] >= timers::PERSISTENT_FAILURES_MIN;
            let pause = if is_persistent { timers::TRIAL_PAUSE } else { timers::SPORADIC_TRIAL_PAUSE };
            state.is_trial_due[kind] = is_heartbeat || is_past(state.trial_passed_at, pause);
            return;
        }
        let count = state.servers.len();
        state.attempt += 1;
        state.failures += 1;
        if state.failures >= count {
            state.outage.get_or_insert_with(Instant::now);
        }
        if count == 1 && !(fault == Fault::NotCurrent && is_past(state.moved_at, timers::REDIAL_PAUSE)) {
            return;
        }
        if let [Server { endpoint: Some(endpoint), channel, .. }] = state.servers.as_mut_slice() {
            // A single address may be a load balancer, so reconnecting can reach another server.
            *channel = (self.dial)(endpoint.clone());
        }
        let next = state.successor();
        state.leave(next);
    }

    /// Makes the server at this IP address the last choice, and fails over if it is the current one.
    pub(super) fn avoid(&self, ip: IpAddr) {
        let mut state = self.state.write();
        let has_ip = |server: &Server| {
            let host = server.endpoint.as_ref().and_then(|endpoint| endpoint.uri().host());
            host.is_some_and(|host| host.trim_matches(['[', ']']).parse::<IpAddr>() == Ok(ip))
        };
        let histories: Vec<_> = state
            .servers
            .iter()
            .filter(|server| has_ip(server))
            .map(|server| Arc::clone(&server.history))
            .collect();
        histories.iter().for_each(|history| state.demote(history));
        if has_ip(&state.servers[state.current]) && state.servers.len() > 1 {
            let next = state.successor();
            state.leave(next);
        }
    }

    /// While all API servers are unavailable, lets only one of the client's watches try to connect at a time;
    /// the others wait until the returned guard is dropped. The delay between attempts grows with the length
    /// of the outage, and jitter spreads out the reconnects of many clients.
    pub(super) async fn reconnect_permit(&self) -> Option<MutexGuard<'_, Instant>> {
        self.outage()?;
        let mut tried = self.watch_tried.lock().await;
        let pause = (self.outage()? / 2).clamp(retry::RECONNECT.first(), retry::RECONNECT.max());
        tokio::time::sleep_until(*tried + retry::jitter(pause)).await;
        *tried = Instant::now();
        Some(tried)
    }

    fn outage(&self) -> Option<Duration> {
        self.state.read().outage.map(|since| since.elapsed())
    }
}

impl State {
    fn route(&self, index: usize, access: Access) -> Route {
        let trial = (index != self.current).then(|| self.trial(index));
        let (channel, history) =
            (self.servers[index].channel.clone(), Arc::clone(&self.servers[index].history));
        Route { channel, history, left: self.left.clone(), attempt: self.attempt, access, trial }
    }

    fn trial(&self, index: usize) -> Trial {
        Trial { index, list_version: self.list_version, started_at: Instant::now() }
    }

    /// Selects the server for a heartbeat after a failed one.
    fn heartbeat_trial(&mut self, dial: Dial) -> Route {
        let route = self.route(self.successor(), Access::Heartbeat);
        let may_redial = self.degraded_calls[Access::Heartbeat as usize] >= timers::NODE_LEASE_FAILURES
            && is_past(self.moved_at, timers::REDIAL_PAUSE);
        match self.servers.as_slice() {
            // A single address may be a load balancer, so a new connection can reach another server.
            [Server { endpoint: Some(endpoint), .. }] if may_redial => {
                self.moved_at = Some(Instant::now());
                Route { channel: dial(endpoint.clone()), trial: Some(self.trial(0)), ..route }
            }
            _ => route,
        }
    }

    /// The server whose last failure is the oldest. Among equals, the next one in the list.
    fn successor(&self) -> usize {
        let count = self.servers.len();
        let in_turn = (1..=count).map(|offset| (self.current + offset) % count);
        in_turn.min_by_key(|index| self.servers[*index].history.read().rank).unwrap_or(self.current)
    }

    /// Makes a server the last choice of [`Self::successor`].
    fn demote(&mut self, history: &RwLock<History>) {
        self.last_rank += 1;
        history.write().rank = self.last_rank;
    }

    /// Cancels watches and reads on the current server, so that they restart on `next`.
    fn leave(&mut self, next: usize) {
        std::mem::take(&mut self.left).cancel();
        (self.current, self.tried, self.is_trial_due) = (next, next, [false; 3]);
        self.degraded_calls = [0; 3];
        self.attempt += 1;
        self.moved_at = Some(Instant::now());
    }
}

fn is_past(since: Option<Instant>, pause: Duration) -> bool {
    since.is_none_or(|since| since.elapsed() >= pause)
}

fn open(addresses: &[String], tls: Option<&ClientTls>, dial: Dial) -> Result<Vec<Server>, ConnectError> {
    let (interval, timeout) = match addresses.len() {
        0 => return Err(ConnectError::NoEndpoint),
        1 => (timers::LONE_KEEP_ALIVE_INTERVAL, timers::LONE_KEEP_ALIVE_TIMEOUT),
        _ => (timers::KEEP_ALIVE_INTERVAL, timers::KEEP_ALIVE_TIMEOUT),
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
            .connect_timeout(timers::CONNECT_TIMEOUT)
            .tcp_nodelay(true)
            .http2_keep_alive_interval(interval)
            .keep_alive_timeout(timeout);
        if let Some((config, verifier)) = config.clone() {
            endpoint = endpoint.tls_config_with_verifier(config, verifier).map_err(failed)?;
        }
        Ok(Server {
            address: address.clone(),
            channel: dial(endpoint.clone()),
            endpoint: Some(endpoint),
            history: Arc::default(),
        })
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
        let route = endpoints.route(Access::Read);
        endpoints.failed(&route, fault);
        route.left.is_cancelled()
    }

    #[tokio::test]
    async fn an_unreachable_server_triggers_failover_if_another_exists() {
        for (count, ip, is_left) in [(3, "127.0.0.1", true), (3, "127.0.0.2", false), (1, "127.0.0.1", false)]
        {
            let endpoints = endpoints(count);
            let route = endpoints.route(Access::Read);
            endpoints.avoid(ip.parse().unwrap());
            assert_eq!(route.left.is_cancelled(), is_left, "{count} {ip}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_sole_server_is_kept_and_a_stale_one_is_redialed_periodically() {
        let lone = endpoints(1);
        assert!(!leaves(&lone, Fault::Degraded) && !leaves(&lone, Fault::Unreachable));
        assert!(leaves(&lone, Fault::NotCurrent) && !leaves(&lone, Fault::NotCurrent));
        tokio::time::advance(timers::REDIAL_PAUSE).await;
        assert!(leaves(&lone, Fault::NotCurrent));
    }

    #[tokio::test(start_paused = true)]
    async fn concurrent_failures_fail_over_once() {
        let three = endpoints(3);
        let first = three.route(Access::Read);
        assert!(leaves(&three, Fault::Unreachable));
        let second = three.route(Access::Read);
        three.failed(&first, Fault::Unreachable);
        assert!(!second.left.is_cancelled());
        assert!(leaves(&three, Fault::NotCurrent));
    }

    /// Makes a read, which always succeeds, and a write. `servers` has one letter per server: `f` if it is
    /// full, `d` if it is dead, and `.` if it is healthy. Returns whether the write succeeded.
    fn write(endpoints: &Endpoints, servers: &str) -> bool {
        endpoints.record_response(endpoints.route(Access::Read));
        call(endpoints, Access::Write, servers)
    }

    fn call(endpoints: &Endpoints, access: Access, servers: &str) -> bool {
        let route = endpoints.route(access);
        let index = route.trial.map_or(endpoints.state.read().current, |trial| trial.index);
        match servers.as_bytes()[index] {
            b'f' => endpoints.failed(&route, Fault::Degraded),
            b'd' => endpoints.failed(&route, Fault::Unreachable),
            _ => return !endpoints.record_response(route).left.is_cancelled(),
        }
        false
    }

    fn on_first_of(count: usize) -> Endpoints {
        let endpoints = endpoints(count);
        endpoints.state.write().leave(0);
        endpoints
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_finds_a_server_that_can_write_without_waiting() {
        // The first address is a virtual IP that leads, or has just led, to the second.
        for (servers, healthy) in [("ff..", 2), ("df..", 2), ("fdf.", 3), (".fff", 0)] {
            let four = on_first_of(4);
            let watch = four.route(Access::Read);
            assert_eq!((0..4).position(|_| write(&four, servers)), Some(healthy), "{servers}");
            assert_eq!(four.state.read().current, healthy, "{servers}");
            assert_eq!(watch.left.is_cancelled(), healthy != 0, "{servers}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn watches_stay_while_no_server_can_write_and_follow_the_first_that_can() {
        for servers in [".ff", "f.f", "fd."] {
            let three = on_first_of(3);
            let watch = three.route(Access::Read);
            for _ in 0..10 {
                assert!(!write(&three, "fdf"));
                tokio::time::advance(timers::TRIAL_PAUSE).await;
            }
            assert!(!watch.left.is_cancelled());
            assert!((0..3).any(|_| write(&three, servers)), "{servers}");
            assert_eq!(Some(three.state.read().current), servers.find('.'));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn degraded_failover_is_rate_limited() {
        let two = on_first_of(2);
        assert!((0..2).any(|_| write(&two, "f.")));
        assert!(!(0..10).any(|_| write(&two, ".f")));
        tokio::time::advance(timers::TRIAL_PAUSE).await;
        assert!((0..2).any(|_| write(&two, ".f")));
    }

    #[tokio::test(start_paused = true)]
    async fn a_call_that_fails_on_every_server_restarts_watches_once_a_minute() {
        let three = on_first_of(3);
        let mut restarts = 0;
        for _ in 0..120 {
            let watch = three.route(Access::Read);
            assert!(!write(&three, "fff") && write(&three, "..."));
            restarts += usize::from(watch.left.is_cancelled());
            tokio::time::advance(Duration::from_secs(1)).await;
        }
        assert_eq!(restarts, 2);
    }

    #[tokio::test(start_paused = true)]
    async fn a_heartbeat_tries_each_failing_address_once_whatever_other_calls_do() {
        for servers in ["ff..", "f.f.", "f..f", "df..", "fd..", "fff.", "fdf."] {
            for (start, other) in (0..4).flat_map(|start| [(start, Access::Read), (start, Access::Write)]) {
                let four = endpoints(4);
                four.state.write().leave(start);
                let failing = servers.matches(['f', 'd']).count();
                let is_renewed = (0..=failing).any(|_| {
                    // Sporadic failures start trials, which even a full server passes.
                    call(&four, other, "ffff");
                    call(&four, other, &servers.replace('f', "."));
                    call(&four, Access::Heartbeat, servers)
                });
                assert!(is_renewed, "{servers} {start} {other:?}");
                assert_eq!(servers.as_bytes()[four.state.read().current], b'.');
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn other_calls_do_not_lead_back_to_a_server_that_failed_a_heartbeat() {
        let two = on_first_of(2);
        assert!((0..2).any(|_| call(&two, Access::Heartbeat, "f.")));
        tokio::time::advance(timers::TRIAL_PAUSE).await;
        assert!(!(0..10).any(|_| call(&two, Access::Read, ".f")));
        tokio::time::advance(timers::SPORADIC_TRIAL_PAUSE).await;
        assert!((0..10).any(|_| call(&two, Access::Read, ".f")));
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_heartbeat_trial_moves_a_node_only_from_a_sole_or_unlisted_address() {
        let renew_slowly = async |endpoints: &Endpoints| {
            let trial = endpoints.route(Access::Heartbeat);
            tokio::time::advance(timers::NODE_LEASE_TRIAL_MAX * 2).await;
            endpoints.record_response(trial);
        };
        for (servers, is_left) in [("fff", false), ("f", true)] {
            let endpoints = on_first_of(servers.len());
            let watch = endpoints.route(Access::Read);
            tokio::time::advance(timers::REDIAL_PAUSE).await;
            for failures in [1, timers::NODE_LEASE_FAILURES, 1] {
                assert!(!(0..failures).any(|_| call(&endpoints, Access::Heartbeat, servers)));
                renew_slowly(&endpoints).await;
            }
            assert_eq!(watch.left.is_cancelled(), is_left, "{servers}");
        }

        // This is how `replace` marks an unlisted server.
        let three = on_first_of(3);
        three.state.write().is_trial_due[Access::Heartbeat as usize] = true;
        renew_slowly(&three).await;
        assert_eq!(three.state.read().current, 1);
    }

    #[tokio::test(start_paused = true)]
    async fn a_rejected_write_does_not_pass_a_trial() {
        let two = on_first_of(2);
        assert!(!write(&two, "ff"));
        two.record_rejection(two.route(Access::Write));
        assert_eq!(two.state.read().current, 0);
    }

    #[tokio::test(start_paused = true)]
    async fn failover_passes_over_a_machine_that_is_known_to_be_down() {
        let addresses = [1, 2, 3].map(|host| format!("http://127.0.0.{host}:1"));
        let three = Endpoints::connect(&addresses, None, |endpoint| endpoint.connect_lazy()).unwrap();
        three.state.write().leave(0);
        three.avoid("127.0.0.2".parse().unwrap());
        assert!(leaves(&three, Fault::Unreachable));
        assert_eq!(three.state.read().current, 2);
    }

    #[tokio::test(start_paused = true)]
    async fn failing_heartbeats_try_a_new_connection_to_a_sole_address() {
        let lone = endpoints(1);
        let watch = lone.route(Access::Read);
        let fail = || {
            let route = lone.route(Access::Heartbeat);
            lone.failed(&route, Fault::Degraded);
            route.trial.is_some()
        };
        assert_eq!([(); 5].map(|()| fail()), [false, false, false, true, false]);
        tokio::time::advance(timers::REDIAL_PAUSE).await;
        assert!(!watch.left.is_cancelled());
        assert!(call(&lone, Access::Heartbeat, ".") && watch.left.is_cancelled());
    }

    #[tokio::test(start_paused = true)]
    async fn the_next_heartbeat_leaves_an_unlisted_server_if_a_listed_one_works() {
        for (servers, expected) in [("..", 0), ("d.", 1)] {
            let (three, tls) = (on_first_of(3), ClientTls::new(Vec::new(), Vec::new(), Vec::new()));
            three.state.write().tls = Some(tls.clone());
            three.replace(&["https://127.0.0.1:2".to_owned()], &tls).unwrap();
            assert!((0..2).any(|_| call(&three, Access::Heartbeat, servers)));
            assert_eq!(three.state.read().current, expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_trial_does_not_outlive_the_server_list() {
        let (three, tls) = (on_first_of(3), ClientTls::new(Vec::new(), Vec::new(), Vec::new()));
        three.state.write().tls = Some(tls.clone());
        assert!(!write(&three, "ff.") && !write(&three, "ff."));
        let (watch, trial) = (three.route(Access::Read), three.route(Access::Write));
        three.replace(&["https://127.0.0.1:2".to_owned()], &tls).unwrap();
        assert!(three.record_response(trial).left.is_cancelled() && !watch.left.is_cancelled());
        // The unlisted server is now the last one.
        assert!((0..3).any(|_| write(&three, ".f")));
    }

    #[tokio::test(start_paused = true)]
    async fn during_an_outage_the_watches_of_a_client_try_one_at_a_time() {
        let three = endpoints(3);
        for _ in 0..3 {
            assert!(three.reconnect_permit().await.is_none());
            leaves(&three, Fault::NotCurrent);
        }
        tokio::time::advance(retry::RECONNECT.max() * 2).await;
        let begin = Instant::now();
        futures::future::join_all((0..10).map(|_| async { drop(three.reconnect_permit().await) })).await;
        assert!(begin.elapsed() >= retry::RECONNECT.max() / 2 * 9);
        three.record_response(three.route(Access::Read));
        assert!(three.reconnect_permit().await.is_none());
    }
}
