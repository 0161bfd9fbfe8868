//! Maintains a tunnel from this node to every server. Servers reach the agent and pods through it, so they
//! need no route to the node.
//!
//! The servers are the endpoints of the `default/kubernetes` Service. Other configured addresses, such as the
//! virtual IP, are used only while an endpoint is unreachable. The protocol is described in the API server's
//! `dialer/tunnels.rs`.

mod callback;
#[cfg(test)]
mod server_tests;
mod streams;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use client::{Informer, Informers, error::chain};
use http::{Request, StatusCode, header};
use hyper::upgrade::Upgraded;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use node_agent::{LocalListener, cri};
use operations::join::maintenance;
use parking_lot::Mutex;
use prometheus_text::{Format, Kind, Page};
use retry::Policy;
use rustix::net::sockopt::set_tcp_user_timeout;
use tokio::{
    task::{AbortHandle, JoinSet},
    time::{Instant, sleep, timeout},
};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};

use self::streams::Destinations;
use crate::Options;

const PATH: &str = "/kontiki/tunnel";
const PROTOCOL: &str = "kontiki-tunnel";
/// Poll interval for the cached server list and the client certificate.
const CHECK: Duration = Duration::from_secs(1);
/// Timeout for the HTTP upgrade. A starting server holds requests for up to 20 s.
const UPGRADE_TIMEOUT: Duration = Duration::from_secs(25);
/// How long the server's kernel may leave data, such as a ping, unacknowledged. Unlike a ping timeout, this
/// tells a dead link from a slow one.
const TCP_USER_TIMEOUT_MS: u32 = 10_000;
/// Reconnect backoff. Stays below the 5 s that a server waits for a tunnel.
const RETRY: Policy = retry::REQUEST.up_to(Duration::from_secs(4));
/// Backoff after a server rejects the tunnel, as servers of older versions do. The backoff is long because
/// each attempt costs the server a TLS handshake.
const RETRY_REFUSED: Policy = retry::SLOW.up_to(Duration::from_secs(60));
/// Consecutive failures before logging a warning: about 30 seconds, longer than a server restart.
const FAILURES_BEFORE_WARNING: u32 = 12;

/// The tunnels of one node.
pub(crate) struct Tunnels {
    /// The streams for the node agent's server.
    pub(crate) agent: LocalListener,
    options: Options,
    slices: Informer<EndpointSlice>,
    runtime: Arc<dyn cri::Runtime>,
    state: Mutex<State>,
}

/// The connection state of the tunnels. All addresses have the form `host:port`.
#[derive(Default)]
struct State {
    /// Addresses that are redialed when their tunnel closes.
    wanted: BTreeSet<String>,
    /// Addresses whose last connection attempt failed.
    failing: BTreeSet<String>,
    open: u32,
}

/// Why a tunnel was not opened.
#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error("{0}")]
    Connection(String),
    #[error("the server returned {0}")]
    Refused(StatusCode),
}

impl Tunnels {
    pub(crate) fn new(options: &Options, informers: &Informers, runtime: Arc<dyn cri::Runtime>) -> Self {
        Self {
            agent: LocalListener::default(),
            options: options.clone(),
            slices: informers.get(),
            runtime,
            state: Mutex::default(),
        }
    }

    pub(crate) fn write_metrics(&self, text: &mut String) {
        let (mut page, open) = (Page::new(Format::Plain), self.state.lock().open);
        page.family("kontiki_agent_tunnels", Kind::Gauge, "Open tunnels to servers").value(&[], open.into());
        text.push_str(&page.end());
    }

    /// Maintains the tunnels and never returns.
    pub(crate) async fn run(self: Arc<Self>) {
        let destinations =
            Arc::new(Destinations::new(&self.options, self.agent.clone(), self.runtime.clone()));
        let given =
            self.options.servers.iter().map(|url| url.trim_start_matches("https://").trim_end_matches('/'));
        let given: BTreeSet<String> = given.map(str::to_owned).collect();
        let (mut tasks, mut certificate) = (JoinSet::new(), None);
        let mut running: BTreeMap<String, (AbortHandle, CancellationToken)> = BTreeMap::new();
        let mut listed: BTreeSet<String> = BTreeSet::new();
        loop {
            let slice = self.slices.find("default", "kubernetes");
            let servers = slice.map(|slice| maintenance::servers(&slice)).unwrap_or_default();
            let servers: BTreeSet<String> = servers.iter().map(ToString::to_string).collect();
            let wanted = self.state.lock().plan(&servers, &given);
            // Servers close connections that use a replaced certificate, so open new tunnels before that
            // happens.
            let current = std::fs::read(&self.options.client_certificate).ok();
            let is_renewed = current != certificate;
            certificate = current;
            while tasks.try_join_next().is_some() {}
            // A server that is no longer an endpoint of the `kubernetes` Service may still be finishing
            // requests, so keep its tunnel until it breaks.
            listed.retain(|address| running.contains_key(address));
            listed.extend(servers);
            running.retain(|address, (task, retire)| {
                if is_renewed || !wanted.contains(address) && !listed.contains(address) {
                    retire.cancel();
                }
                !task.is_finished() && !retire.is_cancelled()
            });
            for address in wanted {
                running.entry(address.clone()).or_insert_with(|| {
                    let retire = CancellationToken::new();
                    (tasks.spawn(self.clone().keep(address, destinations.clone(), retire.clone())), retire)
                });
            }
            sleep(CHECK).await;
        }
    }

    /// Maintains one tunnel while its address is needed. Once `retire` is canceled, the tunnel accepts no new
    /// streams and closes after the last one.
    async fn keep(
        self: Arc<Self>,
        address: String,
        destinations: Arc<Destinations>,
        retire: CancellationToken,
    ) {
        let mut failures = 0_u32;
        while self.is_wanted(&address) {
            let Some(opened) = retire.run_until_cancelled(Box::pin(self.open(&address))).await else {
                return;
            };
            failures = failures.saturating_add(1);
            let backoff = match opened {
                Ok((connection, server)) => {
                    info!(server = address, "tunnel to server opened");
                    let started = Instant::now();
                    self.state.lock().opened(&address);
                    let ended =
                        Box::pin(streams::serve(connection, server, destinations.clone(), &retire)).await;
                    self.state.lock().open -= 1;
                    info!(
                        server = address,
                        error = ended.err().map(|why| chain(&*why)),
                        "tunnel to server closed"
                    );
                    failures = if started.elapsed() > RETRY.max() { 1 } else { failures };
                    RETRY
                }
                Err(why) => {
                    self.state.lock().failing.insert(address.clone());
                    if failures == FAILURES_BEFORE_WARNING {
                        warn!(server = address, %why, "no tunnel to a server: it needs a route to this node and its pods");
                    } else {
                        debug!(server = address, %why, "cannot open a tunnel to a server");
                    }
                    if matches!(why, Failure::Refused(_)) { RETRY_REFUSED } else { RETRY }
                }
            };
            if retire.run_until_cancelled(sleep(backoff.delay(failures))).await.is_none() {
                return;
            }
        }
    }

    fn is_wanted(&self, address: &str) -> bool {
        self.state.lock().wanted.contains(address)
    }

    /// Opens a tunnel. Also returns the resolved address, because a host name may stand for several servers.
    async fn open(&self, address: &str) -> Result<(Upgraded, SocketAddr), Failure> {
        let tls = self.options.tls().map_err(broken)?;
        let client = operations::http::Client::new(&tls).map_err(broken)?;
        let mut stream = client.connect(address).await.map_err(broken)?;
        let server = stream.get_ref().0.peer_addr().map_err(broken)?;
        if let Err(error) = set_tcp_user_timeout(stream.get_ref().0, TCP_USER_TIMEOUT_MS) {
            debug!(server = address, %error, "cannot set TCP_USER_TIMEOUT");
        }
        // Fit a whole frame, so that it takes one system call.
        stream.get_mut().1.set_buffer_limit(Some(2 * streams::FRAME_BYTES_MAX as usize));
        let (mut sender, connection) = http_client::handshake(Box::new(stream)).await.map_err(broken)?;
        let request = Request::get(PATH)
            .header(header::HOST, "localhost")
            .header(header::CONNECTION, "Upgrade")
            .header(header::UPGRADE, PROTOCOL)
            .header(callback::HEADER, "true")
            .body(http_client::full(Bytes::new()))
            .map_err(broken)?;
        let upgrade = async {
            let response = sender.send_request(request).await.map_err(broken)?;
            match response.status() {
                StatusCode::SWITCHING_PROTOCOLS => hyper::upgrade::on(response).await.map_err(broken),
                code @ (StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN | StatusCode::NOT_FOUND) => {
                    Err(Failure::Refused(code))
                }
                code => Err(Failure::Connection(format!("the server returned {code}"))),
            }
        };
        let both = futures::future::try_join(upgrade, async { connection.await.map_err(broken) });
        let (upgraded, ()) = timeout(UPGRADE_TIMEOUT, both).await.map_err(broken)??;
        Ok((upgraded, server))
    }
}

impl State {
    /// Selects the addresses to dial: the server endpoints, plus the configured addresses while an endpoint
    /// is failing or none is known.
    fn plan(&mut self, servers: &BTreeSet<String>, given: &BTreeSet<String>) -> BTreeSet<String> {
        self.failing.retain(|address| servers.contains(address));
        self.wanted.clone_from(servers);
        if servers.is_empty() || !self.failing.is_empty() {
            self.wanted.extend(given.iter().cloned());
        }
        self.wanted.clone()
    }

    fn opened(&mut self, address: &str) {
        self.failing.remove(address);
        self.open += 1;
    }
}

fn broken(why: impl std::error::Error) -> Failure {
    Failure::Connection(chain(&why))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_virtual_ip_is_dialled_only_while_a_server_is_not_reached() {
        let set = |all: &str| -> BTreeSet<String> { all.split_whitespace().map(str::to_owned).collect() };
        for (servers, failing, wanted) in
            [("a b", "", "a b"), ("a b", "b", "a b vip"), ("", "", "a vip"), ("a", "b vip", "a")]
        {
            let mut state = State { failing: set(failing), ..State::default() };
            assert_eq!(state.plan(&set(servers), &set("vip a")), set(wanted), "{servers}; {failing}");
        }
    }
}
