//! A control plane on this machine: `kontiki server`, the upstream components on etcd, or k3s. All use the same
//! PKI and authorization.

mod k3s;
mod upstream;

use std::{
    net::{Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
    process::Command,
    time::{Duration, Instant},
};

use anyhow::Context;
use bytes::Bytes;
use harness::{
    Bridge,
    process::{Process, free_ports},
};
use http::Method;
use operations::pki::Pki;
use serde_json::json;

use crate::{
    limits::{CLUSTER_MAX, CONVERGE_MAX, READY_POLL, REQUEST_TIMEOUT},
    machine,
    process::{self, Memory},
    store::members::{self, Members},
    wire::{Connection, Target, Tls},
};

/// The control plane implementation to start.
pub(crate) enum Program {
    /// Kontiki's store and API server. `with_plugins` adds the scheduler and controllers.
    Kontiki { path: PathBuf, with_plugins: bool },
    /// kube-apiserver on etcd. `with_plugins` adds kube-controller-manager and kube-scheduler from the same
    /// directory.
    Upstream { path: PathBuf, etcd: members::Program, with_plugins: bool },
    /// k3s with embedded etcd.
    K3s { path: PathBuf },
}

impl Program {
    /// Returns the names and versions of the binaries.
    pub(crate) fn describe(&self) -> anyhow::Result<String> {
        Ok(match self {
            Self::Kontiki { path, .. } => format!("Kontiki {}", machine::version(path, "version")?),
            Self::Upstream { path, etcd, with_plugins } => {
                let name = if *with_plugins { "upstream Kubernetes" } else { "kube-apiserver" };
                format!("{name} {} with {}", machine::version(path, "--version")?, etcd.describe()?)
            }
            Self::K3s { path } => format!("k3s {} with embedded etcd", machine::version(path, "--version")?),
        })
    }
}

// The options that select kube-apiserver and etcd for a comparison.
#[derive(clap::Args)]
pub(crate) struct PeerOptions {
    /// Path of the API server to compare with [default: kube-apiserver on PATH]
    #[arg(long, env = "KUBE_APISERVER")]
    peer: Option<PathBuf>,
    /// Path of the peer's etcd binary [default: etcd on PATH]
    #[arg(long, env = "ETCD")]
    peer_store: Option<PathBuf>,
    /// Measure only Kontiki
    #[arg(long)]
    pub(crate) no_peer: bool,
}

impl PeerOptions {
    /// Locates the binaries and prints their versions. A missing peer is an error only if its path was given.
    pub(crate) fn locate(&self, with_plugins: bool) -> anyhow::Result<Option<Program>> {
        if self.no_peer {
            return Ok(None);
        }
        let plugins = if with_plugins { &upstream::PLUGINS[..] } else { &[] };
        let path = self.peer.clone().or_else(|| harness::program("kube-apiserver"));
        let path = path.filter(|path| plugins.iter().all(|name| path.with_file_name(name).is_file()));
        let etcd = self.peer_store.clone().or_else(|| harness::program("etcd"));
        let Some((path, etcd)) = path.zip(etcd) else {
            let required = [&["etcd", "kube-apiserver"], plugins].concat().join(", ");
            if let Some(path) = &self.peer {
                anyhow::bail!(
                    "the peer {} is incomplete: install {required}, or pass --no-peer",
                    path.display()
                );
            }
            println!("peer: absent (requires {required} on PATH), so there are no ratios\n");
            return Ok(None);
        };
        println!("peer: {} ({})", machine::first_line(&path, "--version")?, path.display());
        Ok(Some(Program::Upstream { path, etcd: members::Program::etcd(etcd)?, with_plugins }))
    }
}

/// The control plane's processes, which are killed on drop.
pub(crate) struct Server {
    /// The API endpoint, with credentials of a user bound to `cluster-admin`, so that requests go through
    /// authorization and API Priority and Fairness.
    pub(crate) target: Target,
    /// The addresses of all API servers, starting with `target`.
    pub(crate) addresses: Vec<SocketAddr>,
    /// Time from the start of the first process until the API was ready.
    pub(crate) start: Duration,
    /// The processes of each server other than etcd, starting with its API server.
    processes: Vec<Vec<Process>>,
    etcd: Option<Members>,
    pki: Pki,
    pinned: bool,
    _bridge: Option<Bridge>,
    // Declared last, so that the processes are killed before their directory is deleted.
    dir: tempfile::TempDir,
}

/// Paths that must be readable before a benchmark starts.
const READY: [&str; 2] = ["/readyz", "/api/v1/namespaces/default"];
/// Paths that exist once the controllers and the scheduler have leaders.
const LEASES: [&str; 2] = [
    "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/kube-controller-manager",
    "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/kube-scheduler",
];
/// The pod CIDR, large enough to give each of 8,192 nodes a /24.
const CLUSTER_CIDR: &str = "10.128.0.0/11";

impl Server {
    /// Starts an empty cluster, and waits until pods can be created in it.
    pub(crate) async fn start(program: &Program, pinned: bool) -> anyhow::Result<Self> {
        Self::start_replicated(program, 1, pinned).await
    }

    /// Like [`Self::start`], with this many servers. On a peer, the first server becomes the leader of the
    /// controllers and the scheduler.
    pub(crate) async fn start_replicated(
        program: &Program,
        servers: usize,
        pinned: bool,
    ) -> anyhow::Result<Self> {
        let dir = tempfile::Builder::new().prefix("kontiki-bench-").tempdir()?;
        let pki = Pki::open(&dir.path().join("pki"))?;
        let mut addresses: Vec<SocketAddr> =
            free_ports(2 * servers)?.into_iter().map(|port| (Ipv4Addr::LOCALHOST, port).into()).collect();
        let (peers, mut bridge) = (addresses.split_off(servers), None);
        if let Program::K3s { .. } = program {
            (bridge, addresses) =
                k3s::network(servers).map(|(bridge, addresses)| (Some(bridge), addresses))?;
        }
        let target = |user: &str, groups: &[&str]| {
            let issued = pki.client(user, groups)?;
            let tls = Tls::new(pki.ca().as_bytes(), issued.certificate.as_bytes(), issued.key.as_bytes())?;
            anyhow::Ok(Target { address: addresses[0], tls: Some(tls) })
        };
        let (admin, target) = (target("admin", &["system:masters"])?, target("bench", &[])?);
        let admins: Vec<_> = addresses.iter().map(|&address| Target { address, ..admin.clone() }).collect();
        let (processes, start) = (addresses.iter().map(|_| Vec::new()).collect(), Duration::ZERO);
        let mut server =
            Self { target, addresses, start, processes, etcd: None, pki, pinned, _bridge: bridge, dir };
        let begin = Instant::now();
        match program {
            Program::Kontiki { path, with_plugins } => server.start_kontiki(path, *with_plugins, &peers)?,
            Program::Upstream { path, etcd, with_plugins } => {
                server.start_upstream(path, etcd, *with_plugins, &admins).await?
            }
            Program::K3s { path } => {
                // etcd admits one new member at a time.
                for (index, admin) in admins.iter().enumerate() {
                    server.spawn(index, k3s::command(&server, path, index)?)?;
                    server.wait_for(admin, &[READY, LEASES].concat()).await?;
                }
            }
        }
        for admin in &admins {
            server.wait_for(admin, &READY).await?;
        }
        server.start = begin.elapsed();
        server.prepare(&Connection::open(&admin).await?).await?;
        Ok(server)
    }

    fn start_kontiki(&mut self, path: &Path, with_plugins: bool, peers: &[SocketAddr]) -> anyhow::Result<()> {
        // Disable audit logging to match the upstream configuration.
        let config = json!({"pkiDir": self.pki_dir(), "consoleListen": "127.0.0.1:0", "audit": {"logPath": ""},
            "clusterCidr": CLUSTER_CIDR, "scheduler": with_plugins, "controllers": with_plugins});
        let config = self.write("config.json", &config.to_string())?;
        for (index, peer) in peers.iter().enumerate() {
            let mut command = process::command(path, self.pinned);
            command.args(["server", "--config", &config, "--name", &name(index), "--data-dir"]);
            command.arg(self.dir.path().join(name(index))).arg(format!("--listen={}", self.addresses[index]));
            if peers.len() > 1 {
                command.arg(format!("--listen-peer={peer}"));
                command.args(
                    peers.iter().enumerate().map(|(at, peer)| format!("--peer={}=https://{peer}", name(at))),
                );
            }
            self.spawn(index, command)?;
        }
        Ok(())
    }

    async fn start_upstream(
        &mut self,
        path: &Path,
        etcd: &members::Program,
        with_plugins: bool,
        admins: &[Target],
    ) -> anyhow::Result<()> {
        let etcd = Members::start(etcd, admins.len(), self.pinned).await?;
        for index in 0..admins.len() {
            self.spawn(index, upstream::api_server(self, path, &etcd, index)?)?;
        }
        self.etcd = Some(etcd);
        for (index, admin) in admins.iter().enumerate().filter(|_| with_plugins) {
            self.wait_for(admin, &READY).await?;
            if index > 0 {
                self.wait_for(admin, &LEASES).await?;
            }
            for command in upstream::plugins(self, path, index)? {
                self.spawn(index, command)?;
            }
        }
        Ok(())
    }

    fn spawn(&mut self, index: usize, command: Command) -> anyhow::Result<()> {
        let log = self.dir.path().join(name(index) + ".log");
        self.processes[index].push(Process::spawn(command, log)?);
        Ok(())
    }

    /// Writes a file for the servers, and returns its path.
    fn write(&self, name: &str, text: &str) -> anyhow::Result<String> {
        let path = self.dir.path().join(name);
        std::fs::write(&path, text)?;
        Ok(path.display().to_string())
    }

    /// The directory with the PKI, and the data and logs of the servers.
    pub(crate) fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// The directory with the cluster CA.
    pub(crate) fn pki_dir(&self) -> PathBuf {
        self.dir.path().join("pki")
    }

    /// Creates the benchmark user's role binding and the pods' service account.
    async fn prepare(&mut self, admin: &Connection) -> anyhow::Result<()> {
        let binding = json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "ClusterRoleBinding",
            "metadata": {"name": "bench"}, "subjects": [{"kind": "User", "name": "bench"}],
            "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "cluster-admin"}});
        let bindings = "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings";
        admin.json(Method::POST, bindings, binding.to_string().into()).await?;
        let account = json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "bench"}});
        let accounts = "/api/v1/namespaces/default/serviceaccounts";
        admin.json(Method::POST, accounts, account.to_string().into()).await?;
        self.wait_for(&self.target.clone(), &[accounts]).await.map(drop)
    }

    /// Waits until all these paths can be read.
    pub(crate) async fn wait_for(&mut self, target: &Target, paths: &[&str]) -> anyhow::Result<Connection> {
        let deadline = Instant::now() + CLUSTER_MAX;
        // Reuse one connection, so that TLS handshakes do not slow down the startup.
        let mut open: Option<Connection> = None;
        let index = self.addresses.iter().position(|address| *address == target.address).unwrap_or(0);
        let api_server = &mut self.processes[index][0];
        loop {
            let attempt = async {
                let connection = match &open {
                    Some(connection) if !connection.is_closed() => connection.clone(),
                    _ => open.insert(Connection::open(target).await?).clone(),
                };
                for path in paths {
                    connection.json(Method::GET, path, Bytes::new()).await?;
                }
                anyhow::Ok(connection)
            };
            let error = match tokio::time::timeout(REQUEST_TIMEOUT, attempt)
                .await
                .map_err(anyhow::Error::from)
                .flatten()
            {
                Ok(connection) => return Ok(connection),
                Err(error) => error,
            };
            let ended = api_server.has_exited()?;
            if ended || Instant::now() > deadline {
                let log = api_server.log_tail();
                return Err(
                    error.context(format!("the API server is not serving (exited: {ended:?}): {log}"))
                );
            }
            tokio::time::sleep(READY_POLL * 5).await;
        }
    }

    /// Kills and restarts the API server. This includes Kontiki's in-process store, whereas etcd keeps
    /// running.
    pub(crate) fn restart(&mut self) -> anyhow::Result<()> {
        self.processes[0][0].restart()
    }

    /// Kills all processes of the server that holds a Lease as `holder`. Only Kontiki's identities name the
    /// server; a peer's leader is its first server.
    pub(crate) fn kill_leader(&mut self, holder: &str) -> anyhow::Result<()> {
        let index = (0..self.processes.len()).find(|&index| holder.starts_with(&name(index))).unwrap_or(0);
        self.processes[index].iter_mut().try_for_each(Process::kill)?;
        self.etcd.as_mut().map_or(Ok(()), |etcd| etcd.kill(index))
    }

    /// Returns all process IDs, starting with the API server's.
    pub(crate) fn pids(&self) -> Vec<u32> {
        let children = self.processes.iter().flatten();
        children.map(Process::id).chain(self.etcd.iter().flat_map(Members::pids)).collect()
    }

    /// Returns the anonymous memory of each server, including its store, in bytes.
    pub(crate) fn anonymous_memory(&self) -> anyhow::Result<Vec<u64>> {
        let mut etcd = self.etcd.iter().flat_map(Members::pids);
        let of_server = |processes: &Vec<Process>| {
            let pids = processes.iter().map(Process::id).chain(etcd.next());
            pids.map(|pid| Ok(process::memory(pid)?.anonymous)).sum()
        };
        self.processes.iter().map(of_server).collect()
    }

    /// Returns the last lines of each server's log.
    pub(crate) fn log_tails(&self) -> Vec<String> {
        self.processes.iter().map(|processes| processes[0].log_tail()).collect()
    }

    /// Makes Kontiki's first server create a backup, and returns its size in bytes.
    pub(crate) async fn back_up(&self, kontiki: &Path) -> anyhow::Result<u64> {
        let (dir, mut command) = (self.dir().join(name(0)), tokio::process::Command::new(kontiki));
        command.args(["backup", "now", "--data-dir"]).arg(&dir).kill_on_drop(true);
        let output = tokio::time::timeout(CONVERGE_MAX, command.output()).await??;
        harness::process::stdout("kontiki backup now", &output)?;
        let last = operations::backup::status(&dir)?.and_then(|status| status.last);
        Ok(last.context("the backup was not recorded")?.bytes)
    }

    /// Sums a memory metric over all processes, in bytes.
    pub(crate) fn memory(&self, which: fn(Memory) -> u64) -> anyhow::Result<f64> {
        self.pids().into_iter().map(|pid| Ok(which(process::memory(pid)?) as f64)).sum()
    }
}

fn name(index: usize) -> String {
    format!("server-{index}")
}
