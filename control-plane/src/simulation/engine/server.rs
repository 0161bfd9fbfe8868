//! A simulated server machine with its disks and restartable control plane.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use api::objects::Objects;
use apiserver::Transport;
use client::grpc::Remote;
use futures::{FutureExt as _, future::BoxFuture};
#[cfg(feature = "rocksdb")]
use operations::backup;
use parking_lot::Mutex;
use raft::disk::SimDisk;
use registry::Caller;
use store::engine::memory::MemoryEngine;
use store::{Sizes, level::Level};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::database::Database;
use super::network::{Listener, Stream};
use super::{HostId, Journal, Program, World, grpc, node};
use crate::{Builder, ControlPlane, Error, Host, Options, Peer};

/// The port of the Kubernetes API.
pub const API_PORT: u16 = api::listeners::API_SERVER.port;
/// The Raft peer port.
pub const PEER_PORT: u16 = api::listeners::STORE_PEERS.port;

/// Customizes a server.
pub type Configure = Arc<dyn Fn(Builder) -> Builder + Send + Sync>;

/// A server's machine.
pub struct Server {
    /// The server's host in the [`World`].
    pub host: HostId,
    /// Store member name.
    pub name: String,
    /// Disk for the Raft log. Tracks which writes were synced.
    pub disk: SimDisk,
    /// Storage engine. A crash preserves the flushed writes and a prefix of the rest.
    pub engine: MemoryEngine,
    /// Whether the server process exists.
    pub is_up: bool,
    /// Whether the server is allowed to exit on its own, which is expected when it is started with the wrong
    /// disk.
    pub may_end: bool,
    /// The options to use at the next start.
    pub options: Options,
    /// Enables backups at the next start.
    #[cfg(feature = "rocksdb")]
    pub backup_options: Option<backup::Options>,
    /// Applied to the builder at each start.
    pub configure: Vec<Configure>,
    /// The journal in which the server records store changes once it is ready.
    pub journal: Option<Journal>,
    /// The highest feature level from the next start on, to emulate an older binary.
    pub level: Option<Level>,
    pub(super) is_low_on_space: Arc<AtomicBool>,
    sizes: Sizes,
    process_state: Arc<Mutex<ProcessState>>,
}

#[derive(Default)]
struct ProcessState {
    store: Option<store::Handle>,
    #[cfg(feature = "rocksdb")]
    backups: Option<Arc<backup::service::Service>>,
    /// Whether a node has connected.
    has_nodes: bool,
    is_recording: bool,
    /// The reason if the control plane exited on its own.
    ended: Option<String>,
}

/// The name and peer URL of the server with this index.
pub fn peer(index: usize) -> Peer {
    Peer { name: format!("server-{index}"), url: format!("http://{}:{PEER_PORT}", address(index)) }
}

/// The IP address of the server with this index.
pub fn address(index: usize) -> IpAddr {
    Ipv4Addr::new(10, 0, 0, 1 + index as u8).into()
}

/// Creates a client for these servers, with the production failover logic. Call it on the host that uses the
/// client.
pub fn client(servers: impl IntoIterator<Item = usize>) -> Arc<dyn Objects> {
    Arc::new(remote(servers))
}

pub(super) fn remote(servers: impl IntoIterator<Item = usize>) -> Remote {
    Remote::connect_with(&urls(servers.into_iter().map(address)), grpc::dial)
        .expect("the addresses are valid")
}

pub(super) fn urls(servers: impl Iterator<Item = IpAddr>) -> Vec<String> {
    servers.map(|address| format!("http://{address}:{API_PORT}")).collect()
}

impl Server {
    /// Creates one of `count` initial members without starting it. The cluster keys are in `directory/pki`.
    pub fn new(world: &mut World, index: usize, count: usize, sizes: Sizes, directory: &Path) -> Self {
        let name = peer(index).name;
        let mut options = Options {
            name: name.clone(),
            pki_dir: Some(directory.join("pki")),
            listen: SocketAddr::new(address(index), API_PORT),
            advertise: address(index),
            peers: if count == 1 { Vec::new() } else { (0..count).map(peer).collect() },
            data_dir: directory.join(&name),
            ..Options::default()
        };
        // Disable the audit log, which would start a thread.
        options.audit.log_path = Some("".into());
        let (disk, engine, process_state) = (SimDisk::default(), MemoryEngine::new(), Arc::default());
        Self {
            host: world.add(address(index)),
            name,
            disk,
            engine,
            is_up: false,
            may_end: false,
            options,
            #[cfg(feature = "rocksdb")]
            backup_options: None,
            configure: Vec::new(),
            journal: None,
            level: None,
            is_low_on_space: Arc::default(),
            sizes,
            process_state,
        }
    }

    /// Starts the control plane from the current disks.
    pub fn start(&mut self, world: &mut World) {
        self.is_up = true;
        let raft = raft::Environment {
            disk: Arc::new(self.disk.clone()),
            work: raft::Work::Inline,
            dial: grpc::dial,
            observer: None,
        };
        let engine = Database { engine: self.engine.clone(), is_low_on_space: self.is_low_on_space.clone() };
        let store = store::Dependencies {
            engine: Some(Arc::new(engine)),
            level: self.level,
            raft,
            sizes: Some(self.sizes),
            ..store::Dependencies::default()
        };
        // Create the database directory, because the server checks that it exists even though the simulated
        // database is in memory.
        let directory = self.options.data_dir.join("store");
        if directory.exists() {
            std::fs::create_dir_all(store::Layout(directory).database())
                .expect("the simulation's directory is writable");
        }
        let builder = ControlPlane::builder().options(self.options.clone()).host(Host { store, connect });
        #[cfg(feature = "rocksdb")]
        let builder = self.backup_options.clone().into_iter().fold(builder, Builder::backups);
        let builder = self.configure.iter().fold(builder, |builder, configure| configure(builder));
        let (process_state, journal) = (self.process_state.clone(), self.journal.clone());
        world.spawn(self.host, || {
            Box::pin(async move {
                let ended = serve(builder, &process_state, journal).await;
                process_state.lock().ended =
                    Some(ended.map_or_else(|why| client::error::chain(&why), |()| "no error".to_owned()));
            })
        });
    }

    /// Kills the process.
    pub fn kill(&mut self, world: &mut World) {
        self.is_up = false;
        world.enter(self.host, || drop(std::mem::take(&mut *self.process_state.lock())));
        world.kill(self.host);
    }

    /// The store member, while the server runs.
    pub fn store(&self) -> Option<store::Handle> {
        self.process_state.lock().store.clone()
    }

    /// The backup service, while the server runs.
    #[cfg(feature = "rocksdb")]
    pub fn backups(&self) -> Option<Arc<backup::service::Service>> {
        self.process_state.lock().backups.clone()
    }

    /// Whether the server has become ready since the last start, and records changes in its journal.
    pub fn is_recording(&self) -> bool {
        self.process_state.lock().is_recording
    }

    /// Whether a node has connected since the last start.
    pub fn has_nodes(&self) -> bool {
        self.process_state.lock().has_nodes
    }

    /// Why the server exited, unless it was killed.
    pub fn ended(&self) -> Option<String> {
        self.process_state.lock().ended.clone()
    }
}

async fn serve(
    builder: Builder,
    process_state: &Arc<Mutex<ProcessState>>,
    journal: Option<Journal>,
) -> Result<(), Error> {
    let control_plane = builder.spawn().await?;
    #[cfg(feature = "rocksdb")]
    {
        process_state.lock().backups = control_plane.backups();
    }
    process_state.lock().store = control_plane.store();
    let (api, routes) = (control_plane.api(), control_plane.peer_routes().unwrap_or_default());
    let shared = process_state.clone();
    let clients = async move {
        let listener = Listener::bind(API_PORT);
        loop {
            let (stream, from) = listener.accept().await;
            shared.lock().has_nodes |= node::name_at(from).is_some();
            api.serve_connection(Box::new(stream), SocketAddr::new(from, 0), caller(from));
        }
    };
    // Run the listeners in their own tasks, so that activity on a connection does not poll the whole server's
    // future.
    let mut listeners = JoinSet::new();
    listeners.spawn(clients);
    listeners.spawn(grpc::serve(Listener::bind(PEER_PORT), routes));
    if let Some((journal, store)) = journal.zip(control_plane.store())
        && control_plane.ready().await.is_ok()
    {
        process_state.lock().is_recording = true;
        listeners.spawn(journal.record(store).map(Ok));
    }
    control_plane.run(CancellationToken::new()).await
}

/// Derives the caller's identity from its address instead of a client certificate.
fn caller(from: IpAddr) -> Caller {
    let (user, group) = match node::name_at(from) {
        Some(name) => (api::identity::node_user(&name), "system:nodes"),
        None => ("kubernetes-admin".to_owned(), "system:masters"),
    };
    // See `chaos::Author`.
    let impersonator = match group {
        "system:nodes" => "",
        _ if Program::has_address(from) => "program",
        _ => chaos::Author::WORKLOAD,
    };
    Caller {
        user,
        groups: vec![group.to_owned()],
        impersonator: impersonator.to_owned(),
        ..Caller::default()
    }
}

/// Opens a simulated connection from the current host.
pub fn connect(address: SocketAddr) -> BoxFuture<'static, std::io::Result<Box<dyn Transport>>> {
    Box::pin(async move { Ok(Box::new(Stream::connect(address).await?) as Box<dyn Transport>) })
}
