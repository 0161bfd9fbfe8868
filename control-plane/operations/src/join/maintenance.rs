//! Background maintenance of a node's cluster connection: renews certificates, tracks the server list, and
//! reads the cluster settings again after a restore.

use std::{
    fs::File,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use api::{
    identity::CERTIFIED_ADDRESSES,
    protected::{CLUSTER_CA, SERVER_ENDPOINTS},
};
use client::{Client, Informers, clock::Reading, error::chain, grpc::Remote, informer::Selection};
use jiff::Timestamp;
use k8s_openapi::api::{
    core::v1::{ConfigMap, Node},
    discovery::v1::EndpointSlice,
};
use parking_lot::Mutex;
use retry::Policy;
use tokio::{net::TcpStream, time::Instant};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use super::{
    Error,
    cluster_ca::Announcement,
    cluster_info::{self, Settings},
    identity,
    invitation::{Session, host_and_port},
    node::{self, JoinState},
    previous_certificate,
    signing::{self, Usage},
};
use crate::NodeOptions;

/// Interval between renewal checks. A certificate becomes due four months before it expires.
const RENEWAL_CHECK: Duration = Duration::from_secs(3600);
/// Interval between checks for a clock step, which triggers an immediate renewal check.
const CLOCK_CHECK: Duration = Duration::from_secs(5);
/// Backoff after a failed renewal. After a clock jump, renewals fail until the server has renewed its own
/// certificates.
const RENEWAL_RETRY: Policy = Policy::jittered(CLOCK_CHECK, RENEWAL_CHECK);
/// Backoff after failing to adopt a new CA. Each attempt may leave a CertificateSigningRequest behind for an
/// hour.
const CA_RETRY: Policy = Policy::jittered(Duration::from_secs(10), Duration::from_secs(20));
/// The interval for polling the cached server list, and for checking for the marker file that `kontiki leave`
/// writes.
const FOLLOW_CHECK: Duration = Duration::from_millis(500);
/// Interval between server connectivity checks.
const CONTACT_CHECK: Duration = Duration::from_secs(10);
/// Probe timeout per server.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of servers to probe from a new server list.
const PROBES_MAX: usize = 8;
/// Retry interval while no server is reachable.
const SEARCH_INTERVAL: Duration = Duration::from_secs(1);

/// Maintains one node's certificates and server list.
pub struct NodeMaintenance {
    /// Behind a mutex because `servers` changes at runtime.
    options: Mutex<NodeOptions>,
    remote: Arc<Remote>,
    /// `None` for nodes that did not join, such as those of `kontiki up`. Their server list is static.
    joined: Option<Mutex<JoinState>>,
    /// Number of failed renewals of the client and serving certificates, in that order.
    pub failed_renewals: Arc<[AtomicU64; 2]>,
}

/// Locks a joined node's data directory against a second agent and `kontiki leave`.
pub fn lock(options: &NodeOptions) -> Result<Option<File>, Error> {
    if JoinState::read(&options.data_dir)?.is_none() {
        return Ok(None);
    }
    let in_use = || Error::InUse(options.data_dir.clone());
    node::lock(&options.data_dir)?.ok_or_else(in_use).map(Some)
}

impl NodeMaintenance {
    /// Creates the maintenance task for a node whose API connection is `remote`.
    pub fn new(options: &NodeOptions, remote: Arc<Remote>) -> Result<Self, Error> {
        Ok(Self {
            joined: JoinState::read(&options.data_dir)?.map(Mutex::new),
            options: Mutex::new(options.clone()),
            remote,
            failed_renewals: Arc::default(),
        })
    }

    /// Runs until `stop` is canceled. Fails when the node leaves or must restart.
    pub async fn run(self, informers: Informers, stop: CancellationToken) -> Result<(), Error> {
        tokio::select! {
            () = stop.cancelled() => Ok(()),
            why = Box::pin(self.maintain_certificates()) => Err(why),
            () = Box::pin(self.follow_ca(&informers)) => Ok(()),
            () = Box::pin(self.rediscover(&informers)) => Ok(()),
            () = Box::pin(self.certify_address(&informers)) => Ok(()),
            why = Box::pin(self.follow_restore(&informers)) => Err(why),
            () = Box::pin(self.confirm_servers()) => Ok(()),
            left = Box::pin(self.follow(&informers)) => Err(left),
        }
    }

    /// Renews certificates periodically. Returns only if the node must restart to get a token from the local
    /// server.
    async fn maintain_certificates(&self) -> Error {
        let options = self.options.lock().clone();
        let has_own_server = options.join_address.as_deref().is_some_and(|join| join.starts_with("127."));
        let (mut clock, mut due, mut failures) = (Reading::now(), Instant::now(), 0_u32);
        loop {
            let (was_set, now) = (clock.detect_step(), Timestamp::now());
            if was_set {
                (due, failures) = (Instant::now(), 0);
            }
            if Instant::now() >= due {
                let renewed = Box::pin(self.renew(now)).await;
                if was_set
                    && has_own_server
                    && previous_certificate::valid_since(&options.client_certificate, now).is_none()
                {
                    return Error::ClockSet;
                }
                if let Err(why) = renewed {
                    warn!(error = chain(&why), "cannot renew a node certificate");
                    failures = failures.saturating_add(1);
                    due = Instant::now() + RENEWAL_RETRY.delay(failures);
                } else {
                    (due, failures) = (Instant::now() + RENEWAL_CHECK, 0);
                }
            }
            tokio::time::sleep(CLOCK_CHECK).await;
        }
    }

    /// Renews the certificates that are due at `now`. The agent's HTTPS server reloads its own files.
    pub(super) async fn renew(&self, now: Timestamp) -> Result<(), Error> {
        let options = self.options.lock().clone();
        if previous_certificate::select(&options, now)? {
            self.reconnect()?;
        }
        for (at, usage) in [Usage::Client, Usage::Serving].into_iter().enumerate() {
            if usage.is_due(&options, now)? {
                let renewed = usage.renew(&options).await;
                self.failed_renewals[at].fetch_add(renewed.is_err().into(), Ordering::Relaxed);
                renewed?;
                // Fall back to the previous certificate if the new one is not valid now, because the signer's
                // clock may be wrong.
                previous_certificate::select(&options, Timestamp::now())?;
                self.reconnect()?;
                info!(?usage, "node certificate renewed");
            }
        }
        Ok(())
    }

    /// Applies each phase of a cluster CA rotation. Never returns.
    async fn follow_ca(&self, informers: &Informers) {
        // Use a separate informer set, so that other informers do not wait for this one to sync.
        let config_maps = informers.separate().select::<ConfigMap>(Selection::of_row(&CLUSTER_CA));
        let mut changes = config_maps.changes();
        loop {
            changes.next().await;
            let mut backoff = CA_RETRY.backoff();
            while let Some(found) = config_maps.protected(&CLUSTER_CA) {
                let (announcement, options) = (Announcement::of(&found), self.options.lock().clone());
                let reconnect = || self.reconnect();
                let Err(why) = Box::pin(announcement.adopt(&options, &reconnect)).await else {
                    info!(generation = announcement.generation, "the node uses the announced cluster CA");
                    break;
                };
                warn!(error = chain(&why), "cannot adopt the announced cluster CA");
                backoff.wait().await;
            }
        }
    }

    /// Tracks the server list. Returns only when the node leaves.
    async fn follow(&self, informers: &Informers) -> Error {
        if self.joined.is_none() {
            return std::future::pending().await;
        }
        let (slices, dir) = (informers.get::<EndpointSlice>(), self.options.lock().data_dir.clone());
        let mut last = Vec::new();
        while !node::has_left(&dir) {
            let live = slices.protected(&SERVER_ENDPOINTS).map(|slice| servers(&slice)).unwrap_or_default();
            // Apply the server list only when it changes. While no server responds, the informer keeps a
            // stale list, which must not overwrite one obtained another way.
            if live != last {
                self.set_servers(&live).await;
                last = live;
            }
            tokio::time::sleep(FOLLOW_CHECK).await;
        }
        node::left_cluster_error(&dir)
    }

    /// Fetches the server list from the `--join` address at startup and whenever no known server responds.
    /// Never returns.
    async fn rediscover(&self, informers: &Informers) {
        let address = self.options.lock().join_address.clone().filter(|_| self.joined.is_some());
        let Some(address) = address else { return std::future::pending().await };
        let (slices, mut is_first, mut is_reported) = (informers.get::<EndpointSlice>(), true, false);
        loop {
            let is_lost = std::mem::take(&mut is_first) || self.reachable_server().await.is_none();
            // Reachability is not enough: another process may be listening at a server's old address.
            let must_fetch = is_lost
                || self.unconfirmed_servers().is_some()
                || slices.find("default", "kubernetes").is_none();
            let failure = if must_fetch { self.fetch_servers(&address).await.err() } else { None };
            if let (Some(why), false) = (&failure, is_reported) {
                warn!(
                    error = chain(why),
                    "cannot query the --join server; if it has moved, specify its new address"
                );
            }
            is_reported = failure.is_some();
            tokio::time::sleep(if is_lost { SEARCH_INTERVAL } else { CONTACT_CHECK }).await;
        }
    }

    /// Fetches the server list from `address`, whose certificate must be signed by an already trusted CA.
    pub(super) async fn fetch_servers(&self, address: &str) -> Result<(), Error> {
        let options = self.options.lock().clone();
        let (session, address) = (signing::session(&options)?, host_and_port(address));
        let api = session.http.objects(&address).await?;
        identity::verify(&api, &options.data_dir, &options.name).await?;
        let slice = api.protected::<EndpointSlice>(&SERVER_ENDPOINTS).await?;
        self.set_servers(&slice.map(|slice| servers(&slice)).unwrap_or_default()).await;
        Ok(())
    }

    /// Returns only if a restore has changed the settings that the agent runs with. Each restore starts the
    /// agent again, so one check is enough.
    async fn follow_restore(&self, informers: &Informers) -> Error {
        self.own_node(informers).await;
        let mut backoff = retry::SLOW.backoff();
        loop {
            match Box::pin(self.refresh_settings()).await {
                Ok(true) => return Error::Restored,
                Ok(false) => return std::future::pending().await,
                Err(why) => warn!(error = chain(&why), "cannot check the cluster settings"),
            }
            backoff.wait().await;
        }
    }

    /// Replaces the saved cluster settings if they are from before a restore. Returns whether they changed.
    pub(super) async fn refresh_settings(&self) -> Result<bool, Error> {
        let Some(joined) = &self.joined else { return Ok(false) };
        let (api, options) = (Client::new(self.remote.clone()), self.options.lock().clone());
        let record = identity::verify(&api, &options.data_dir, &options.name).await?;
        let generation = identity::restore_generation(&record);
        if joined.lock().generation == generation {
            return Ok(false);
        }
        let settings = Settings::of(&cluster_info::get(&api).await?)?;
        let mut joined = joined.lock();
        let mut next = JoinState::clone(&joined);
        next.generation = generation;
        let has_changed = next.cluster.replace(settings);
        next.write(&options.data_dir)?;
        *joined = next;
        Ok(has_changed)
    }

    /// Waits until the cluster is reachable and has this node.
    async fn own_node(&self, informers: &Informers) -> Arc<Node> {
        let name = self.options.lock().name.clone();
        let nodes = informers.select::<Node>(Selection::of_fields(&format!("metadata.name={name}")));
        let mut changes = nodes.changes();
        loop {
            if let Some(node) = nodes.by_name(&name) {
                return node;
            }
            changes.next().await;
        }
    }

    /// Obtains a serving certificate if the current one, or the cluster's record of it, has another address.
    /// Never returns.
    async fn certify_address(&self, informers: &Informers) {
        if self.joined.is_none() {
            return std::future::pending().await;
        }
        let options = self.options.lock().clone();
        let mut is_due = !signing::certifies_address(&options) || {
            let node = self.own_node(informers).await;
            client::volumes::annotation(&node.metadata, CERTIFIED_ADDRESSES)
                .is_some_and(|all| all.split(',').all(|one| one.trim().parse() != Ok(options.address)))
        };
        // Each denied request leaves a CertificateSigningRequest behind for an hour.
        let (mut pause, mut backoff) = (SEARCH_INTERVAL, retry::SLOW.backoff());
        while is_due {
            let options = self.options.lock().clone();
            // The certificate request is approved only if it comes from the node's new address. Sending it to
            // loopback or the virtual IP could give it a different source address.
            if let Some(server) = self.reachable_server().await {
                let obtained = async {
                    let session =
                        Session { servers: vec![server.to_string()], ..signing::session(&options)? };
                    Usage::Serving.obtain(&options, &session).await
                };
                match Box::pin(obtained).await {
                    Ok(()) => {
                        is_due = false;
                        info!(address = %options.address, "the node has a certificate for its new address")
                    }
                    Err(why) => {
                        warn!(error = chain(&why), "the node has no certificate for its new address yet")
                    }
                }
                pause = backoff.next_delay();
            }
            tokio::time::sleep(pause).await;
        }
        std::future::pending().await
    }

    /// Returns the first known server that accepts a connection.
    async fn reachable_server(&self) -> Option<SocketAddr> {
        let known = self.joined.as_ref()?.lock().cluster.servers.clone();
        for server in known {
            if matches!(tokio::time::timeout(PROBE_TIMEOUT, TcpStream::connect(server)).await, Ok(Ok(_))) {
                return Some(server);
            }
        }
        None
    }

    pub(super) async fn set_servers(&self, live: &[SocketAddr]) {
        let (Some(joined), Some(first)) = (&self.joined, live.first()) else { return };
        {
            let mut joined = joined.lock();
            if joined.cluster.servers == live {
                return;
            }
            (joined.cluster.servers, joined.cluster.port) = (live.to_vec(), first.port());
        }
        info!(servers = ?live, "the servers have changed");
        self.probe_servers().await;
        self.apply_servers();
    }

    /// Periodically probes the servers in the server list for as long as none of them is known to work. Never
    /// returns.
    async fn confirm_servers(&self) {
        loop {
            if self.probe_servers().await {
                self.apply_servers();
            }
            tokio::time::sleep(CONTACT_CHECK).await;
        }
    }

    /// Returns the URLs in the server list, or `None` if one of them is already known to work.
    fn unconfirmed_servers(&self) -> Option<Vec<String>> {
        let joined = self.joined.as_ref()?.lock();
        (!joined.is_list_confirmed()).then(|| joined.cluster.urls())
    }

    /// Probes the server list if no listed server is known to work. Returns whether a working server was
    /// found.
    pub(super) async fn probe_servers(&self) -> bool {
        let (Some(joined), Some(urls)) = (&self.joined, self.unconfirmed_servers()) else { return false };
        let options = self.options.lock().clone();
        for url in urls.into_iter().take(PROBES_MAX) {
            if matches!(
                tokio::time::timeout(PROBE_TIMEOUT, Box::pin(probe(&options, &url))).await,
                Ok(Ok(()))
            ) {
                joined.lock().last_working = Some(url);
                return true;
            }
        }
        false
    }

    fn apply_servers(&self) {
        let Some(joined) = self.joined.as_ref().map(Mutex::lock) else { return };
        self.options.lock().servers = joined.urls();
        let dir = self.options.lock().data_dir.clone();
        if let Err(why) = self.reconnect().and_then(|()| joined.write(&dir)) {
            warn!(error = chain(&why), "cannot apply the new server list");
        }
    }

    fn reconnect(&self) -> Result<(), Error> {
        let options = self.options.lock();
        Ok(self.remote.replace(&options.servers, &options.tls()?)?)
    }
}

/// Probes a server with an API request, using the same client as the agent. An open port, or even a valid
/// certificate, does not prove that the API is available.
async fn probe(options: &NodeOptions, url: &str) -> Result<(), Error> {
    let remote = Remote::connect(&[url.to_owned()], &options.tls()?)?;
    Client::new(Arc::new(remote)).namespaced::<EndpointSlice>("default").get_opt("kubernetes").await?;
    Ok(())
}

/// The servers behind the service `default/kubernetes`.
pub fn servers(slice: &EndpointSlice) -> Vec<SocketAddr> {
    let port = slice.ports.iter().flatten().find_map(|port| u16::try_from(port.port?).ok());
    let addresses = slice.endpoints.iter().flatten().flat_map(|endpoint| &endpoint.addresses);
    addresses.filter_map(|address| Some(SocketAddr::new(address.parse().ok()?, port?))).collect()
}
