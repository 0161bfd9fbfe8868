//! Asynchronous access to a [`harness::Cluster`], so that it can be measured while it starts.

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
    process::Stdio,
};

use anyhow::Context;
use harness::{Credentials, process::stdout, retry};
use serde_json::Value;
use tokio::process::Child;

use crate::{
    limits::{CLUSTER_MAX, READY_POLL},
    process,
    watch::Watch,
    wire::{Connection, Target, Tls},
};

/// A local cluster that is stopped and deleted on drop.
pub struct Cluster {
    local: harness::Cluster,
    pinned: bool,
}

/// A server of the cluster.
#[derive(Clone)]
pub struct Server {
    /// The name that `kontiki status` reports.
    pub name: String,
    /// The process ID, if the server is running.
    pub pid: Option<u32>,
    /// Whether the server is the Raft leader.
    pub leader: bool,
    /// The Kubernetes API endpoint.
    pub api: Target,
    /// The etcd API endpoint.
    pub etcd: Target,
}

/// The parsed output of `kontiki status`.
pub struct Status {
    /// The servers.
    pub servers: Vec<Server>,
    /// The name and process ID of each running agent.
    pub agents: Vec<(String, u32)>,
}

impl Cluster {
    /// Creates an empty cluster directory without starting any process.
    pub fn new(kontiki: &Path, pinned: bool) -> anyhow::Result<Self> {
        let mut local = harness::Cluster::new(kontiki, &std::env::temp_dir())?;
        local.shows_logs = false;
        Ok(Self { local, pinned })
    }

    /// Returns the cluster's data directory.
    pub fn data_dir(&self) -> PathBuf {
        self.local.data_dir()
    }

    /// Starts `kontiki up` and does not wait for it.
    pub fn spawn_up(&self, more: &[&str]) -> anyhow::Result<Child> {
        let mut command = process::command(self.local.binary(), self.pinned);
        command.args(self.local.command(&["up", "--quiet"]).get_args()).args(more);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
        let mut command = tokio::process::Command::from(command);
        command.kill_on_drop(true).spawn().context("running kontiki up")
    }

    /// Starts any stopped processes and waits until the cluster is ready.
    pub async fn up(&self, more: &[&str]) -> anyhow::Result<()> {
        finish(self.spawn_up(more)?).await
    }

    /// Starts `machines` servers, and as many nodes that have the image [`HELLO`].
    pub async fn up_with_hello(&self, machines: u16) -> anyhow::Result<()> {
        let image = harness::build_hello(self.local.binary(), self.local.dir(), 1)?.display().to_string();
        let count = machines.to_string();
        self.up(&["--servers", &count, "--agents", &count, "--isolated", "--image", &image]).await
    }

    /// Connects to the first server, and waits until the `default` service account exists.
    pub async fn connect(&self) -> anyhow::Result<Connection> {
        let connection = Connection::open(&self.first_server().await?).await?;
        let mut watch = Watch::open(&connection, "/api/v1/namespaces/default/serviceaccounts").await?;
        watch.find(|change| (change.name() == "default").then_some(())).await?;
        Ok(connection)
    }

    /// Waits until the cluster's credentials exist, and returns the first server's endpoint.
    pub async fn first_server(&self) -> anyhow::Result<Target> {
        retry(CLUSTER_MAX, READY_POLL, async || self.api()).await
    }

    /// Runs `kontiki status`.
    pub async fn status(&self) -> anyhow::Result<Status> {
        let mut command = tokio::process::Command::from(self.local.command(&["status", "-o", "json"]));
        command.kill_on_drop(true);
        let output = tokio::time::timeout(CLUSTER_MAX, command.stdin(Stdio::null()).output()).await??;
        let status: Value = serde_json::from_str(&stdout("kontiki status", &output)?)?;
        let plan: Value = self.local.plan()?;
        let (tls, store) = (self.api()?.tls.context("the API uses TLS")?, self.store_access()?);
        let servers = list(&status["servers"]).iter().zip(list(&plan["servers"]));
        let servers =
            servers.map(|(status, plan)| server(status, plan, &tls, &store)).collect::<Result<_, _>>()?;
        let agents = list(&status["agents"]).iter();
        let agents =
            agents.filter_map(|agent| Some((agent["name"].as_str()?.to_owned(), pid(agent)?))).collect();
        Ok(Status { servers, agents })
    }

    /// Returns client TLS settings for the store, which has a separate CA.
    fn store_access(&self) -> anyhow::Result<Tls> {
        let pki = operations::pki::Pki::open(&self.data_dir().join("pki"))?;
        let client = pki.store_client("kontiki-bench")?;
        Tls::new(pki.store_ca().as_bytes(), client.certificate.as_bytes(), client.key.as_bytes())
    }

    /// Returns the API endpoint from the admin kubeconfig.
    fn api(&self) -> anyhow::Result<Target> {
        target(self.local.credentials()?)
    }
}

/// Returns the API endpoint of a kubeconfig.
pub fn target(Credentials { server, ca, certificate, key }: Credentials) -> anyhow::Result<Target> {
    Ok(Target { address: address(&server)?, tls: Some(Tls::new(&ca, &certificate, &key)?) })
}

/// The container image of benchmark pods.
pub const HELLO: &str = "docker.io/library/kontiki-hello:1";

/// Waits for `kontiki up`.
pub async fn finish(child: Child) -> anyhow::Result<()> {
    let output = tokio::time::timeout(CLUSTER_MAX, child.wait_with_output()).await;
    stdout("kontiki up", &output.context("kontiki up timed out")??).map(drop)
}

fn server(status: &Value, plan: &Value, tls: &Tls, store: &Tls) -> anyhow::Result<Server> {
    let url = status["urls"]["api"].as_str().context("a server has a URL")?;
    let etcd = plan["etcdPort"].as_u64().and_then(|port| u16::try_from(port).ok()).context("an etcd port")?;
    Ok(Server {
        name: status["name"].as_str().unwrap_or_default().to_owned(),
        pid: pid(status),
        leader: status["leader"] == true,
        api: Target { address: address(url)?, tls: Some(tls.clone()) },
        etcd: Target { address: ([127, 0, 0, 1], etcd).into(), tls: Some(store.clone()) },
    })
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn pid(process: &Value) -> Option<u32> {
    process["pid"].as_u64().and_then(|pid| u32::try_from(pid).ok())
}

fn address(url: &str) -> anyhow::Result<SocketAddr> {
    let address = url.strip_prefix("https://").unwrap_or(url);
    address.parse().with_context(|| format!("invalid address: {url}"))
}
