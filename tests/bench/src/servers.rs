//! A control plane on loopback: `kontiki server`, or upstream's components on etcd. Both have the same keys and ask for the same rights.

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
    limits::{ANSWER_MAX, CLUSTER_MAX, READY_POLL},
    process::{self, Memory},
    store::members::{self, Members},
    wire::{Connection, Target, Tls},
};

/// What is started.
pub(crate) enum Program {
    /// Ours: store and API server, and if asked for, scheduler and controllers too.
    Kontiki { path: PathBuf, with_plugins: bool },
    /// The peer: kube-apiserver on etcd, and if asked for, the kube-controller-manager and kube-scheduler of its directory.
    Upstream { path: PathBuf, etcd: members::Program, with_plugins: bool },
}

/// The processes; killed when dropped.
pub(crate) struct Server {
    /// As a user who has all rights by a binding, so that authorization and priority and fairness do their work.
    pub(crate) target: Target,
    /// The addresses of all API servers, that of `target` first.
    pub(crate) addresses: Vec<SocketAddr>,
    /// From the start of the first process until the API was ready.
    pub(crate) start: Duration,
    child: Process,
    etcd: Option<Members>,
    /// Upstream's scheduler and controller manager, or our other servers.
    others: Vec<Process>,
    // After the processes, so that they are gone before their directory.
    dir: tempfile::TempDir,
}

/// Ready, and with the namespace that everything here is in.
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
                // The peer keeps no audit log either.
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
                let shown = pki.server("kube-apiserver", &[address.ip()], "cluster.local")?;
                let (certificate, key) =
                    (write("server.crt", &shown.certificate)?, write("server.key", &shown.key)?);
                let mut command = process::command(path, pinned);
                command.args([
                    format!("--etcd-servers=http://{}", etcd.targets[0].address),
                    format!("--bind-address={}", address.ip()),
                    format!("--secure-port={}", address.port()),
                    format!("--tls-cert-file={certificate}"),
                    format!("--tls-private-key-file={key}"),
                    format!("--client-ca-file={}", write("ca.crt", pki.ca())?),
                    // It reads no public key from a private one in PKCS #8. Any pair of certificate and key will do.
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

    /// Starts kube-controller-manager and kube-scheduler, without limits on their requests.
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

    /// Gives the user its rights, and the pods their account.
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
        // One handshake, so that asking does not slow the start down.
        let mut open = None;
        loop {
            let asked = async {
                let connection = match &open {
                    Some(connection) => Connection::clone(connection),
                    None => open.insert(Connection::open(target).await?).clone(),
                };
                for path in paths {
                    connection.json(Method::GET, path, Bytes::new()).await?;
                }
                anyhow::Ok(connection)
            };
            let error =
                match tokio::time::timeout(ANSWER_MAX, asked).await.map_err(anyhow::Error::from).flatten() {
                    Ok(connection) => return Ok(connection),
                    Err(error) => error,
                };
            let ended = self.child.has_exited()?;
            if ended || Instant::now() > deadline {
                let log = self.child.log_tail();
                return Err(error.context(format!("the API server does not serve (ended: {ended:?}): {log}")));
            }
            tokio::time::sleep(READY_POLL * 5).await;
        }
    }

    /// Kills the API server as a crash would, and starts it again. Ours has its store in the same process; etcd goes on.
    pub(crate) fn restart(&mut self) -> anyhow::Result<()> {
        self.child.restart()
    }

    /// All processes, the API server first.
    pub(crate) fn pids(&self) -> Vec<u32> {
        let children = [&self.child].into_iter().chain(&self.others);
        children.map(Process::id).chain(self.etcd.iter().flat_map(Members::pids)).collect()
    }

    /// Bytes of all of them together.
    pub(crate) fn memory(&self, which: fn(Memory) -> u64) -> anyhow::Result<f64> {
        self.pids().into_iter().map(|pid| Ok(which(process::memory(pid)?) as f64)).sum()
    }
}

/// What kube-apiserver needs to run alone on loopback. Everything else is at its default.
const UPSTREAM_FLAGS: [&str; 7] = [
    "--enable-admission-plugins=NodeRestriction",
    "--authorization-mode=Node,RBAC",
    "--service-account-issuer=https://kubernetes.default.svc.cluster.local",
    "--service-cluster-ip-range=10.96.0.0/16",
    "--advertise-address=192.0.2.1",
    "--endpoint-reconciler-type=none",
    // Deleting all pods takes it longer than the default minute on a slow machine.
    "--request-timeout=30m",
];

/// The components that run beside kube-apiserver in a whole control plane.
pub(crate) const UPSTREAM_PLUGINS: [&str; 2] = ["kube-controller-manager", "kube-scheduler"];

const UPSTREAM_PLUGIN_FLAGS: [&str; 4] =
    ["--secure-port=0", "--leader-elect=false", "--kube-api-qps=5000", "--kube-api-burst=5000"];

/// Has a /24 for each of 8,192 nodes.
const CLUSTER_CIDR: &str = "10.128.0.0/11";
