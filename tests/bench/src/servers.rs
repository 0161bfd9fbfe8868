//! A control plane on loopback: `kontiki server`, or the upstream components on etcd. Both use the same PKI
//! and authorization.

use std::{
    net::{Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use bytes::Bytes;
use harness::process::{Process, free_ports};
use http::Method;
use operations::pki::Pki;
use serde_json::json;

use crate::{
    limits::{CLUSTER_MAX, READY_POLL, REQUEST_TIMEOUT},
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
    no_peer: bool,
}

impl PeerOptions {
    /// Locates the binaries and prints their versions.
    pub(crate) fn locate(self) -> anyhow::Result<Option<Program>> {
        let path = self.peer.or_else(|| harness::program("kube-apiserver"));
        let etcd = self.peer_store.or_else(|| harness::program("etcd"));
        let Some((path, etcd)) = path.zip(etcd).filter(|_| !self.no_peer) else {
            println!("peer: absent (requires kube-apiserver and etcd on PATH), so there are no ratios\n");
            return Ok(None);
        };
        println!("peer: {} ({})", machine::first_line(&path, "--version")?, path.display());
        Ok(Some(Program::Upstream { path, etcd: members::Program::etcd(etcd)?, with_plugins: false }))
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
    child: Process,
    etcd: Option<Members>,
    /// kube-scheduler and kube-controller-manager, or the additional Kontiki servers.
    others: Vec<Process>,
    // Declared last, so that the processes are killed before their directory is deleted.
    dir: tempfile::TempDir,
}

/// Paths that must be readable before a benchmark starts.
const READY: [&str; 2] = ["/readyz", "/api/v1/namespaces/default"];

impl Server {
    /// Starts an empty cluster, and waits until pods can be created in it.
    pub(crate) async fn start(program: &Program, pinned: bool) -> anyhow::Result<Self> {
        Self::start_replicated(program, 1, pinned).await
    }

    /// Like [`Self::start`], with this many servers. Only Kontiki can have more than one.
    pub(crate) async fn start_replicated(
        program: &Program,
        servers: usize,
        pinned: bool,
    ) -> anyhow::Result<Self> {
        let dir = tempfile::Builder::new().prefix("kontiki-bench-").tempdir()?;
        let pki = Pki::open(&dir.path().join("pki"))?;
        let ports = free_ports(2 * servers)?;
        let mut addresses: Vec<SocketAddr> =
            ports.into_iter().map(|port| (Ipv4Addr::LOCALHOST, port).into()).collect();
        let (peers, address, mut others) = (addresses.split_off(servers), addresses[0], Vec::new());
        let target = |user: &str, groups: &[&str]| {
            let issued = pki.client(user, groups)?;
            let tls = Tls::new(pki.ca().as_bytes(), issued.certificate.as_bytes(), issued.key.as_bytes())?;
            anyhow::Ok(Target { address, tls: Some(tls) })
        };
        let (admin, target) = (target("admin", &["system:masters"])?, target("bench", &[])?);
        let write = |name: &str, text: &str| {
            let path = dir.path().join(name);
            std::fs::write(&path, text).map(|()| path.display().to_string())
        };
        let begin = Instant::now();
        let (command, etcd) = match program {
            Program::Kontiki { path, with_plugins } => {
                // Disable audit logging to match the upstream configuration.
                let config = json!({"pkiDir": dir.path().join("pki"), "consoleListen": "127.0.0.1:0", "audit": {"logPath": ""},
                    "clusterCidr": CLUSTER_CIDR, "scheduler": with_plugins, "controllers": with_plugins});
                let config = write("config.json", &config.to_string())?;
                let command = |index: usize| {
                    let (mut command, name) = (process::command(path, pinned), format!("server-{index}"));
                    command.args(["server", "--config", &config, "--name", &name, "--data-dir"]);
                    command.arg(dir.path().join(name)).arg(format!("--listen={}", addresses[index]));
                    if servers > 1 {
                        command.arg(format!("--listen-peer={}", peers[index]));
                        command.args(
                            (0..servers).map(|peer| format!("--peer=server-{peer}=https://{}", peers[peer])),
                        );
                    }
                    command
                };
                for index in 1..servers {
                    others.push(Process::spawn(command(index), dir.path().join(format!("log-{index}")))?);
                }
                (command(0), None)
            }
            Program::Upstream { path, etcd, .. } => {
                let etcd = Members::start(etcd, 1, pinned).await?;
                let serving_cert = pki.server("kube-apiserver", &[address.ip()], "cluster.local")?;
                let (certificate, key) = (
                    write("server.crt", &serving_cert.certificate)?,
                    write("server.key", &serving_cert.key)?,
                );
                let mut command = process::command(path, pinned);
                command.args([
                    format!("--etcd-servers=http://{}", etcd.targets[0].address),
                    format!("--bind-address={}", address.ip()),
                    format!("--secure-port={}", address.port()),
                    format!("--tls-cert-file={certificate}"),
                    format!("--tls-private-key-file={key}"),
                    format!("--client-ca-file={}", write("ca.crt", pki.ca())?),
                    // kube-apiserver cannot derive the service account public key from a PKCS #8 private key,
                    // so pass it a certificate. Any matching certificate and key work.
                    format!("--service-account-key-file={certificate}"),
                    format!("--service-account-signing-key-file={key}"),
                ]);
                command.args(UPSTREAM_FLAGS);
                (command, Some(etcd))
            }
        };
        let child = Process::spawn(command, dir.path().join("log"))?;
        let mut server = Self { target, addresses, start: Duration::ZERO, child, etcd, others, dir };
        let connection = server.wait_for(&admin, &READY).await?;
        server.start = begin.elapsed();
        server.prepare(&connection).await?;
        if let Program::Upstream { path, with_plugins: true, .. } = program {
            server.start_upstream_plugins(path, &pki, pinned)?;
        }
        Ok(server)
    }

    /// Starts kube-controller-manager and kube-scheduler without effective client rate limits.
    fn start_upstream_plugins(&mut self, apiserver: &Path, pki: &Pki, pinned: bool) -> anyhow::Result<()> {
        let kubeconfig = self.dir.path().join("kubeconfig");
        let servers = [("bench".to_owned(), format!("https://{}", self.target.address))];
        std::fs::write(&kubeconfig, pki.admin_kubeconfig(&servers)?)?;
        let of_controllers = [
            "--allocate-node-cidrs".to_owned(),
            format!("--cluster-cidr={CLUSTER_CIDR}"),
            format!("--root-ca-file={}", self.dir.path().join("ca.crt").display()),
        ];
        for (name, flags) in UPSTREAM_PLUGINS.into_iter().zip([&of_controllers[..], &[]]) {
            let mut command = process::command(&apiserver.with_file_name(name), pinned);
            command.arg("--kubeconfig").arg(&kubeconfig).args(UPSTREAM_PLUGIN_FLAGS).args(flags);
            self.others.push(Process::spawn(command, self.dir.path().join(format!("{name}.log")))?);
        }
        Ok(())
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
        let mut open = None;
        loop {
            let attempt = async {
                let connection = match &open {
                    Some(connection) => Connection::clone(connection),
                    None => open.insert(Connection::open(target).await?).clone(),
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
            let ended = self.child.has_exited()?;
            if ended || Instant::now() > deadline {
                let log = self.child.log_tail();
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
        self.child.restart()
    }

    /// Returns all process IDs, starting with the API server's.
    pub(crate) fn pids(&self) -> Vec<u32> {
        let children = [&self.child].into_iter().chain(&self.others);
        children.map(Process::id).chain(self.etcd.iter().flat_map(Members::pids)).collect()
    }

    /// Sums a memory metric over all processes, in bytes.
    pub(crate) fn memory(&self, which: fn(Memory) -> u64) -> anyhow::Result<f64> {
        self.pids().into_iter().map(|pid| Ok(which(process::memory(pid)?) as f64)).sum()
    }
}

/// The flags needed to run kube-apiserver standalone on loopback. All other settings use their defaults.
const UPSTREAM_FLAGS: [&str; 7] = [
    "--enable-admission-plugins=NodeRestriction",
    "--authorization-mode=Node,RBAC",
    "--service-account-issuer=https://kubernetes.default.svc.cluster.local",
    "--service-cluster-ip-range=10.96.0.0/16",
    "--advertise-address=192.0.2.1",
    "--endpoint-reconciler-type=none",
    // On a slow machine, deleting all pods exceeds the default timeout of one minute.
    "--request-timeout=30m",
];

/// The upstream control plane components other than kube-apiserver and etcd.
pub(crate) const UPSTREAM_PLUGINS: [&str; 2] = ["kube-controller-manager", "kube-scheduler"];

const UPSTREAM_PLUGIN_FLAGS: [&str; 4] =
    ["--secure-port=0", "--leader-elect=false", "--kube-api-qps=5000", "--kube-api-burst=5000"];

/// The pod CIDR, large enough to give each of 8,192 nodes a /24.
const CLUSTER_CIDR: &str = "10.128.0.0/11";
