//! A server without scheduler and controllers, and the external scheduler under test.

use std::{
    net::TcpListener,
    path::{Path, PathBuf},
    process::Command,
    time::Instant,
};

use anyhow::{Context, ensure};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use harness::process::Process;
use http::Method;
use operations::pki::{self, Pki};
use serde_json::{Value, json};

use crate::{
    limits::{CLUSTER_MAX, READY_POLL},
    wire::{Connection, Target, Tls},
};

/// Number of concurrent create requests.
const CREATES_AT_ONCE: usize = 50;

/// The scheduler binary under test.
pub(super) enum Program {
    Ours(PathBuf),
    Peer(PathBuf),
}

/// A running server. Its data is deleted on drop.
pub(super) struct Stage {
    pub(super) connection: Connection,
    pki: Pki,
    url: String,
    _server: Process,
    dir: tempfile::TempDir,
}

impl Stage {
    pub(super) async fn start(kontiki: &Path) -> anyhow::Result<Self> {
        let dir = tempfile::Builder::new().prefix("kontiki-bench-").tempdir()?;
        let pki = Pki::open(&dir.path().join("pki"))?;
        let address = TcpListener::bind("127.0.0.1:0")?.local_addr()?;
        let options = json!({"dataDir": dir.path(), "listen": address, "scheduler": false, "controllers": false,
            "disabledAdmissionPlugins": ["ServiceAccount"]});
        let (config, log) =
            (write(dir.path(), "server.json", &options.to_string())?, dir.path().join("server.log"));
        let mut command = Command::new(kontiki);
        command.args(["server", "--config"]).arg(config);
        let mut server = Process::spawn(command, log.clone())?;
        let admin = pki.client("kontiki-bench", &["system:masters"])?;
        let tls = Tls::new(pki.ca().as_bytes(), admin.certificate.as_bytes(), admin.key.as_bytes())?;
        let (target, deadline) = (Target { address, tls: Some(tls) }, Instant::now() + CLUSTER_MAX);
        let connection = loop {
            if let Ok(connection) = Connection::open(&target).await
                && connection.json(Method::GET, "/readyz", Bytes::new()).await.is_ok()
                && connection.json(Method::GET, "/api/v1/namespaces/default", Bytes::new()).await.is_ok()
            {
                break connection;
            }
            let is_starting = !server.has_exited()? && Instant::now() < deadline;
            ensure!(is_starting, "the server failed to start: {}", std::fs::read_to_string(&log)?);
            tokio::time::sleep(READY_POLL * 10).await;
        };
        Ok(Self { connection, pki, url: format!("https://{address}"), _server: server, dir })
    }

    /// Starts a scheduler. Kontiki and kube-scheduler use the same KubeSchedulerConfiguration.
    pub(super) fn schedule_with(&self, program: &Program, extenders: &[Value]) -> anyhow::Result<Process> {
        let (dir, identity) = (self.dir.path(), self.pki.client("system:kube-scheduler", &[])?);
        let kubeconfig = pki::kubeconfig(self.pki.ca(), &identity, &[("bench".to_owned(), self.url.clone())]);
        let configuration = json!({
            "apiVersion": "kubescheduler.config.k8s.io/v1", "kind": "KubeSchedulerConfiguration",
            "clientConnection": {"kubeconfig": write(dir, "kubeconfig", &kubeconfig)?, "qps": 100_000, "burst": 100_000},
            "leaderElection": {"leaderElect": false}, "extenders": extenders,
        });
        let configuration = write(dir, "scheduler.yaml", &configuration.to_string())?;
        let (Program::Ours(path) | Program::Peer(path)) = program;
        let mut command = Command::new(path);
        match program {
            Program::Peer(_) => command.args(["--secure-port=0", "--config"]).arg(configuration),
            Program::Ours(_) => {
                // Give Kontiki's scheduler a long leader election Lease, so that it stays leader on a busy
                // machine. kube-scheduler runs without leader election in this benchmark.
                let options = json!({"name": "bench", "servers": [self.url], "schedulerConfig": configuration,
                    "ca": write(dir, "ca.crt", self.pki.ca())?, "key": write(dir, "scheduler.key", &identity.key)?,
                    "certificate": write(dir, "scheduler.crt", &identity.certificate)?, "cluster": {"leadershipS": 60}});
                command.arg("--config").arg(write(dir, "scheduler.json", &options.to_string())?)
            }
        };
        Process::spawn(command, dir.join("scheduler.log"))
    }

    /// Creates objects in a collection.
    pub(super) async fn create(&self, path: &str, objects: Vec<Value>) -> anyhow::Result<()> {
        self.send(Method::POST, objects, |_| path.to_owned()).await
    }

    /// Creates nodes, then updates each to remove the not-ready taint, because no controller is running.
    pub(super) async fn create_nodes(&self, nodes: Vec<Value>) -> anyhow::Result<()> {
        self.create("/api/v1/nodes", nodes.clone()).await?;
        let path =
            |node: &Value| format!("/api/v1/nodes/{}", node["metadata"]["name"].as_str().unwrap_or_default());
        self.send(Method::PUT, nodes, path).await
    }

    pub(super) async fn list(&self, path: &str) -> anyhow::Result<Vec<Value>> {
        let mut list: Value =
            serde_json::from_slice(&self.connection.json(Method::GET, path, Bytes::new()).await?)?;
        Ok(serde_json::from_value(list["items"].take())?)
    }

    async fn send(
        &self,
        method: Method,
        objects: Vec<Value>,
        path: impl Fn(&Value) -> String,
    ) -> anyhow::Result<()> {
        let send = async |object: Value| {
            self.connection.json(method.clone(), &path(&object), object.to_string().into()).await.map(drop)
        };
        stream::iter(objects).map(send).buffer_unordered(CREATES_AT_ONCE).try_collect().await
    }
}

fn write(dir: &Path, name: &str, text: &str) -> anyhow::Result<PathBuf> {
    let path = dir.join(name);
    std::fs::write(&path, text).with_context(|| format!("writing {}", path.display()))?;
    Ok(path)
}
