//! An in-process test cluster with separate directories, real loopback servers and a state machine that
//! records commands.

#![expect(clippy::unwrap_used, reason = "a test that cannot be set up has failed")]

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use kontiki_raft::disk::SimDisk;
use kontiki_raft::{
    Batch, CommandBytes, Environment, Error, Handle, Member, MemberId, Node, Options, PeerTls, StateMachine,
    StateMachineError, Work,
};
use parking_lot::Mutex;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_stream::wrappers::TcpListenerStream;
use tokio_util::sync::CancellationToken;
use tonic::transport::{Certificate, Identity, ServerTlsConfig};

const CLUSTER: u64 = 0xC1;

/// The timeout for conditions that a test expects to become true.
const TIMEOUT: Duration = Duration::from_secs(20);

pub fn command(number: u64) -> Bytes {
    Bytes::from(format!("command {number}"))
}

pub fn journal() -> Arc<Journal> {
    Arc::default()
}

/// Waits for a condition, with a deadline.
pub async fn wait_for(what: &str, condition: impl Fn() -> bool) {
    let wait = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, wait).await.unwrap_or_else(|_| panic!("waited in vain for {what}"));
}

/// A state machine that records every command. Like the real one, it is durable only after a flush.
#[derive(Default)]
pub struct Journal {
    live: Mutex<State>,
    durable: Mutex<State>,
    restored: AtomicUsize,
    imaged: AtomicUsize,
    fault: Mutex<Option<Fault>>,
    /// Blocks the next batch until the sender is dropped.
    pause: Mutex<Option<std::sync::mpsc::Receiver<()>>>,
    /// The number of applied batches. Every other batch is applied inline.
    batches: AtomicUsize,
}

/// A fault to inject into the next batch.
#[derive(Clone, Copy, Debug)]
pub enum Fault {
    Fails,
    Panics,
}

#[derive(Clone, Default)]
struct State {
    commands: Vec<Bytes>,
    position: Option<Bytes>,
}

impl Journal {
    pub fn commands(&self) -> Vec<Bytes> {
        self.live.lock().commands.clone()
    }

    pub fn restored(&self) -> usize {
        self.restored.load(Ordering::Relaxed)
    }

    /// The number of snapshots of this state machine that were written to files.
    pub fn imaged(&self) -> usize {
        self.imaged.load(Ordering::Relaxed)
    }

    pub fn fault(&self, fault: Fault) {
        *self.fault.lock() = Some(fault);
    }

    /// Applies nothing until the result is dropped.
    pub fn pause(&self) -> std::sync::mpsc::Sender<()> {
        let (sender, receiver) = std::sync::mpsc::channel();
        *self.pause.lock() = Some(receiver);
        sender
    }

    /// Returns a new state machine with only the flushed state, isolated from the crashed member's tasks.
    fn crashed(&self) -> Self {
        let durable = self.durable.lock().clone();
        Self { live: Mutex::new(durable.clone()), durable: Mutex::new(durable), ..Self::default() }
    }
}

fn storage(source: std::io::Error) -> StateMachineError {
    StateMachineError::Storage { action: "image", source: source.into() }
}

impl StateMachine for Journal {
    fn apply(&self, batch: &Batch) -> Result<Vec<Bytes>, StateMachineError> {
        let pause = self.pause.lock().take();
        if let Some(pause) = pause {
            pause.recv().unwrap_err();
        }
        match *self.fault.lock() {
            None => {}
            Some(Fault::Fails) => return Err(storage(std::io::Error::other("the disk is on fire"))),
            Some(Fault::Panics) => panic!("this was not to be"),
        }
        let number = self.batches.fetch_add(1, Ordering::Relaxed);
        if number % 3 == 1 && batch.commands.len() > 1 {
            return Err(StateMachineError::BatchTooLarge);
        }
        let before_last = batch.commands.iter().rev().skip(1);
        assert!(
            before_last.into_iter().all(|committed| !self.is_wide(&committed.command)),
            "a batch ends with what is wide"
        );
        let mut live = self.live.lock();
        let mut responses = Vec::new();
        for committed in &batch.commands {
            live.commands.push(Bytes::clone(&committed.command));
            responses.push(Bytes::from(live.commands.len().to_string()));
        }
        live.position = Some(batch.position.clone());
        Ok(responses)
    }

    fn apply_at_once(&self, batch: &Batch) -> Option<Result<Vec<Bytes>, StateMachineError>> {
        if self.pause.lock().is_some() {
            return None;
        }
        let applied = self.batches.load(Ordering::Relaxed).is_multiple_of(2).then(|| self.apply(batch))?;
        (!matches!(applied, Err(StateMachineError::BatchTooLarge))).then_some(applied)
    }

    fn is_wide(&self, command: &CommandBytes) -> bool {
        command.ends_with(b"0")
    }

    fn position(&self) -> Result<Option<Bytes>, StateMachineError> {
        Ok(self.live.lock().position.clone())
    }

    fn flush(&self) -> Result<bool, StateMachineError> {
        let live = self.live.lock().clone();
        *self.durable.lock() = live;
        Ok(true)
    }

    fn checkpoint(&self, into: &Path) -> Result<Option<Bytes>, StateMachineError> {
        self.imaged.fetch_add(1, Ordering::Relaxed);
        let live = self.live.lock().clone();
        std::fs::create_dir(into).map_err(storage)?;
        std::fs::write(into.join("position"), live.position.as_deref().unwrap_or_default())
            .map_err(storage)?;
        std::fs::write(into.join("commands"), live.commands.join(&b'\n')).map_err(storage)?;
        Ok(live.position)
    }

    fn restore(&self, from: &Path) -> Result<(), StateMachineError> {
        let position = std::fs::read(from.join("position")).map_err(storage)?;
        let commands = std::fs::read(from.join("commands")).map_err(storage)?;
        let commands = commands.split(|byte| *byte == b'\n').map(Bytes::copy_from_slice).collect();
        let state = State { commands, position: Some(position.into()) };
        *self.live.lock() = state.clone();
        *self.durable.lock() = state;
        self.restored.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }
}

/// Starts a member, retrying while its previous instance still holds the directory lock.
async fn start_with_retries(
    options: &Options,
    machine: Arc<Journal>,
    tls: Option<PeerTls>,
    environment: Environment,
) -> Node {
    let deadline = tokio::time::Instant::now() + TIMEOUT;
    loop {
        let machine = Arc::clone(&machine) as Arc<dyn StateMachine>;
        let tls = tls.clone().map(|tls| watch::channel(tls).1);
        match Node::start_on(options.clone(), machine, tls, environment.clone()).await {
            Ok(node) => return node,
            Err(error) if tokio::time::Instant::now() > deadline => panic!("{error}"),
            Err(_) => tokio::time::sleep(Duration::from_millis(10)).await,
        }
    }
}

fn server_tls(tls: &PeerTls) -> ServerTlsConfig {
    ServerTlsConfig::new()
        .identity(Identity::from_pem(&tls.cert_pem, &tls.key_pem))
        .client_ca_root(Certificate::from_pem(&tls.ca_pem))
}

/// Test-only credentials for local members, signed by one CA and valid for a hundred years.
pub fn our_keys() -> PeerTls {
    PeerTls {
        ca_pem: include_bytes!("keys/ours-ca.pem").to_vec(),
        cert_pem: include_bytes!("keys/ours-cert.pem").to_vec(),
        key_pem: include_bytes!("keys/ours-key.pem").to_vec(),
        insecure_skip_verify: false,
        filter: None,
    }
}

/// Test-only credentials signed by a different CA.
pub fn foreign_keys() -> PeerTls {
    PeerTls {
        ca_pem: include_bytes!("keys/theirs-ca.pem").to_vec(),
        cert_pem: include_bytes!("keys/theirs-cert.pem").to_vec(),
        key_pem: include_bytes!("keys/theirs-key.pem").to_vec(),
        insecure_skip_verify: false,
        filter: None,
    }
}

/// A running member.
pub struct Running {
    address: SocketAddr,
    handle: Handle,
    node: Option<JoinHandle<Result<(), Error>>>,
    closed: CancellationToken,
    shutdown: CancellationToken,
    /// A temporary directory that is deleted when the member is dropped.
    directory: Option<TempDir>,
}

impl Running {
    async fn start(
        options: Options,
        machine: Arc<Journal>,
        listener: TcpListener,
        tls: Option<PeerTls>,
        environment: Environment,
    ) -> Self {
        let address = listener.local_addr().unwrap();
        let node = start_with_retries(&options, machine, tls.clone(), environment).await;
        let (handle, service) = (node.handle(), node.service());
        let shutdown = CancellationToken::new();
        let closed = CancellationToken::new();
        let mut server = tonic::transport::Server::builder().tcp_nodelay(true);
        if let Some(tls) = &tls {
            server = server.tls_config(server_tls(tls)).unwrap();
        }
        let server = server
            .add_service(service)
            .serve_with_incoming_shutdown(TcpListenerStream::new(listener), closed.clone().cancelled_owned());
        tokio::spawn(async move { server.await.unwrap() });
        let node = Some(tokio::spawn(node.run(shutdown.clone())));
        Self { address, handle, node, closed, shutdown, directory: None }
    }

    /// Starts an uninitialized member of a different cluster.
    pub async fn foreign(cluster_id: u64) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let options = Options {
            id: MemberId(7),
            cluster_id,
            data_dir: directory.path().to_owned(),
            ..Options::default()
        };
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut running = Self::start(options, Arc::default(), listener, None, Environment::default()).await;
        running.directory = Some(directory);
        running
    }

    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    pub fn handle(&self) -> Handle {
        self.handle.clone()
    }

    /// Aborts the member without a graceful shutdown.
    fn kill(&mut self) {
        self.closed.cancel();
        if let Some(node) = self.node.take() {
            node.abort();
        }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Members of one group, numbered from one.
pub struct Cluster {
    /// Applies to members that start later.
    pub propose_timeout_ms: u64,
    directory: TempDir,
    addresses: BTreeMap<u64, SocketAddr>,
    machines: BTreeMap<u64, Arc<Journal>>,
    running: BTreeMap<u64, Running>,
    handles: BTreeMap<u64, Handle>,
    tls: BTreeMap<u64, PeerTls>,
    /// Members that keep their log on a simulated disk.
    disks: BTreeMap<u64, SimDisk>,
    /// The one-way network latency between members.
    delay: Option<Duration>,
    /// Whether each member's relay holds back all data.
    silenced: BTreeMap<u64, watch::Sender<bool>>,
    /// Where the members on simulated disks do blocking work.
    work: Work,
}

/// A TCP proxy that delays all data by `delay`, and for as long as it is `silenced`.
async fn relay(listener: TcpListener, to: SocketAddr, delay: Duration, silenced: watch::Receiver<bool>) {
    while let Ok((near, _)) = listener.accept().await {
        // Drop the connection if the target member has stopped.
        let Ok(far) = TcpStream::connect(to).await else { continue };
        let ((near_in, near_out), (far_in, far_out)) = (near.into_split(), far.into_split());
        tokio::spawn(later(near_in, far_out, delay, silenced.clone()));
        tokio::spawn(later(far_in, near_out, delay, silenced.clone()));
    }
}

/// Copies one direction of a connection with a delay.
async fn later(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    delay: Duration,
    mut silenced: watch::Receiver<bool>,
) {
    let (sender, mut under_way) = tokio::sync::mpsc::channel::<(tokio::time::Instant, Bytes)>(1024);
    let arriving = async move {
        let mut buffer = vec![0; 64 << 10];
        while let Ok(read @ 1..) = from.read(&mut buffer).await {
            let due = tokio::time::Instant::now() + delay;
            if sender.send((due, Bytes::copy_from_slice(&buffer[..read]))).await.is_err() {
                return;
            }
        }
    };
    let leaving = async move {
        while let Some((due, bytes)) = under_way.recv().await {
            tokio::time::sleep_until(due).await;
            let is_open = silenced.wait_for(|silenced| !silenced).await.is_ok();
            if !is_open || to.write_all(&bytes).await.is_err() {
                return;
            }
        }
    };
    tokio::join!(arriving, leaving);
}

impl Cluster {
    /// Starts a group of `size` voters and waits for a leader.
    pub async fn new(size: u64) -> Self {
        let all_ids: Vec<u64> = (1..=size).collect();
        Self::with_tls_quorum(size, BTreeMap::new(), &all_ids).await
    }

    /// Starts a group with per-member TLS credentials. Only the members in `quorum` must agree on a leader.
    pub async fn with_tls_quorum(size: u64, tls: BTreeMap<u64, PeerTls>, quorum: &[u64]) -> Self {
        Self::build(size, tls, quorum, BTreeMap::new(), None, Work::Threads).await
    }

    /// Starts a group of `size` voters with their logs on simulated disks.
    pub async fn on_simulated_disks(size: u64) -> Self {
        Self::working_on(size, Work::Threads).await
    }

    /// Starts a group on simulated disks. Their latency applies only with [`Work::Inline`].
    pub async fn working_on(size: u64, work: Work) -> Self {
        let disks = (1..=size).map(|id| (id, SimDisk::default())).collect();
        let all_ids: Vec<u64> = (1..=size).collect();
        Self::build(size, BTreeMap::new(), &all_ids, disks, None, work).await
    }

    /// Starts a group on simulated disks, with a one-way latency of `delay` between members.
    pub async fn far_apart(size: u64, delay: Duration) -> Self {
        let disks = (1..=size).map(|id| (id, SimDisk::default())).collect();
        let all_ids: Vec<u64> = (1..=size).collect();
        Self::build(size, BTreeMap::new(), &all_ids, disks, Some(delay), Work::Threads).await
    }

    async fn build(
        size: u64,
        tls: BTreeMap<u64, PeerTls>,
        quorum: &[u64],
        disks: BTreeMap<u64, SimDisk>,
        delay: Option<Duration>,
        work: Work,
    ) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let mut cluster = Self {
            propose_timeout_ms: 8_000,
            directory,
            addresses: BTreeMap::new(),
            machines: BTreeMap::new(),
            running: BTreeMap::new(),
            handles: BTreeMap::new(),
            tls,
            disks,
            delay,
            silenced: BTreeMap::new(),
            work,
        };
        for id in 1..=size {
            cluster.prepare(id).await;
        }
        let members = cluster.members(size);
        cluster.handle(1).initialize(members).await.unwrap();
        cluster.leader_among(quorum).await;
        cluster
    }

    fn options(&self, id: u64) -> Options {
        // The election timeout must exceed four round trips.
        let election_timeout_min_ms = self.delay.map_or(0, |delay| 9 * delay.as_millis() as u64).max(1000);
        Options {
            election_timeout_min_ms,
            election_timeout_max_ms: election_timeout_min_ms * 5 / 4,
            id: MemberId(id),
            cluster_id: CLUSTER,
            data_dir: self.directory.path().join(id.to_string()),
            log_keep_entries: 10,
            log_keep_bytes: 32 << 20,
            snapshot_entries: 100_000,
            snapshot_bytes: 256 << 10,
            propose_timeout_ms: self.propose_timeout_ms,
            read_timeout_ms: 15_000,
            leader_wait_ms: 6_000,
            ..Options::default()
        }
    }

    /// Starts a member that is in no group yet.
    pub async fn prepare(&mut self, id: u64) -> Member {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut address = listener.local_addr().unwrap();
        if let Some(delay) = self.delay {
            let between = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let to = std::mem::replace(&mut address, between.local_addr().unwrap());
            tokio::spawn(relay(between, to, delay, self.silenced.entry(id).or_default().subscribe()));
        }
        self.addresses.insert(id, address);
        self.machines.insert(id, Arc::default());
        self.launch(id, listener).await;
        self.member(id)
    }

    /// Stops or resumes the connections to a member of a [`far_apart`](Self::far_apart) group. The connections
    /// that it opens are unaffected.
    pub fn silence(&self, id: u64, silenced: bool) {
        self.silenced[&id].send_replace(silenced);
    }

    /// Starts member `id`, and makes it a voter through member `through`.
    pub async fn add_voter(&mut self, through: u64, id: u64) {
        let member = self.prepare(id).await;
        self.handle(through).add_learner(MemberId(id), member).await.unwrap();
        self.handle(through).promote(MemberId(id)).await.unwrap();
    }

    /// Commits commands one at a time through a member.
    pub async fn write(&self, id: u64, commands: impl Iterator<Item = Bytes>) {
        for command in commands {
            self.handle(id).propose(command).await.unwrap();
        }
    }

    /// Returns a member's commands after a linearizable read.
    pub async fn read(&self, id: u64) -> Vec<Bytes> {
        self.handle(id).read_index().await.unwrap();
        self.commands(id)
    }

    async fn launch(&mut self, id: u64, listener: TcpListener) {
        let environment = match self.disks.get(&id) {
            Some(disk) => {
                Environment { disk: Arc::new(disk.clone()), work: self.work, ..Environment::default() }
            }
            None => Environment::default(),
        };
        let tls = self.tls.get(&id).cloned();
        let running = Running::start(self.options(id), self.machine(id), listener, tls, environment).await;
        self.handles.insert(id, running.handle());
        self.running.insert(id, running);
    }

    fn member(&self, id: u64) -> Member {
        let scheme = if self.tls.contains_key(&id) { "https" } else { "http" };
        Member {
            name: format!("member-{id}"),
            peer_url: format!("{scheme}://{}", self.addresses[&id]),
            client_urls: Vec::new(),
        }
    }

    pub fn members(&self, size: u64) -> BTreeMap<MemberId, Member> {
        (1..=size).map(|id| (MemberId(id), self.member(id))).collect()
    }

    pub fn handle(&self, id: u64) -> Handle {
        self.handles[&id].clone()
    }

    pub fn machine(&self, id: u64) -> Arc<Journal> {
        Arc::clone(&self.machines[&id])
    }

    /// The simulated disk of a member.
    pub fn disk(&self, id: u64) -> SimDisk {
        self.disks[&id].clone()
    }

    pub fn commands(&self, id: u64) -> Vec<Bytes> {
        self.machines[&id].commands()
    }

    /// Waits until all running members agree on a running leader.
    pub async fn leader(&self) -> u64 {
        let running: Vec<u64> = self.running.keys().copied().collect();
        self.leader_among(&running).await
    }

    /// Waits until `members` agree on a leader among them.
    pub async fn leader_among(&self, members: &[u64]) -> u64 {
        let agreed = Mutex::new(0);
        let condition = || {
            let mut leaders = members.iter().map(|id| self.handles[id].leadership().borrow().leader);
            let Some(MemberId(first)) = leaders.next().flatten() else { return false };
            *agreed.lock() = first;
            members.contains(&first)
                && self.running.contains_key(&first)
                && leaders.all(|leader| leader == Some(MemberId(first)))
        };
        wait_for("a leader", condition).await;
        agreed.into_inner()
    }

    /// Simulates `kill -9`: the state machine loses all unflushed state.
    pub async fn kill(&mut self, id: u64) {
        self.running.remove(&id).unwrap().kill();
        self.handles.remove(&id);
        let machine = self.machine(id);
        self.forget(id);
        // Unlike a killed process, in-process tasks take a moment to stop.
        wait_for("the end of a member", || Arc::strong_count(&machine) == 1).await;
    }

    pub fn data_dir(&self, id: u64) -> std::path::PathBuf {
        self.directory.path().join(id.to_string())
    }

    /// Deletes all data of a stopped member.
    pub fn wipe(&mut self, id: u64) {
        std::fs::remove_dir_all(self.data_dir(id)).unwrap();
        self.machines.insert(id, Arc::default());
    }

    fn forget(&mut self, id: u64) {
        let crashed = Arc::new(self.machines[&id].crashed());
        self.machines.insert(id, crashed);
    }

    /// Stops a member gracefully.
    pub async fn stop(&mut self, id: u64) {
        let mut running = self.running.remove(&id).unwrap();
        running.shutdown.cancel();
        running.node.take().unwrap().await.unwrap().unwrap();
        running.kill();
        self.forget(id);
    }

    /// Waits for a member to stop and returns the result of its `run`.
    pub async fn wait_end(&mut self, id: u64) -> Result<(), Error> {
        let node = self.running.get_mut(&id).unwrap().node.take().unwrap();
        tokio::time::timeout(TIMEOUT, node).await.unwrap().unwrap()
    }

    /// Restarts a member on a new address.
    pub async fn relocate(&mut self, id: u64) -> Member {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        self.addresses.insert(id, listener.local_addr().unwrap());
        self.launch(id, listener).await;
        self.member(id)
    }

    /// Restarts a member on its previous address.
    pub async fn start(&mut self, id: u64) {
        let listener = self.listen_as(id).await;
        self.launch(id, listener).await;
    }

    /// Binds the address of a stopped member.
    pub async fn listen_as(&self, id: u64) -> TcpListener {
        let address = self.addresses[&id];
        let deadline = tokio::time::Instant::now() + TIMEOUT;
        loop {
            match TcpListener::bind(address).await {
                Ok(listener) => break listener,
                Err(error) if tokio::time::Instant::now() > deadline => panic!("{address}: {error}"),
                Err(_) => tokio::time::sleep(Duration::from_millis(10)).await,
            }
        }
    }
}
