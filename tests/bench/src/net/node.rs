//! A single-node cluster in a network namespace, and the reference implementations that run in that
//! namespace.

use std::{
    net::Ipv4Addr,
    path::{Path, PathBuf},
    process::Stdio,
    time::{Duration, Instant},
};

use anyhow::{Context, ensure};
use harness::process::{Signal, signal};
use http::{Method, header};
use http_body_util::Full;
use serde_json::{Value, json};
use tokio::process::{Child, Command};

use crate::{
    cluster::Cluster,
    limits::{CLUSTER_MAX, READY_POLL},
    process,
    wire::Connection,
};

/// The name that `kontiki up` gives to the first node.
pub const NAME: &str = "node-1";

pub struct Node {
    cluster: Cluster,
    pinned: bool,
    api: Connection,
    namespace: String,
    /// Holds the configuration files and logs of the reference implementations.
    files: tempfile::TempDir,
    pub address: Ipv4Addr,
    /// This machine's address on the node's network.
    pub outside: Ipv4Addr,
    pub dns: Ipv4Addr,
}

/// A running reference implementation, such as nginx. The process is killed on drop.
pub struct Peer {
    pub pid: u32,
    pub child: Child,
}

impl Node {
    pub async fn start(kontiki: &Path, pinned: bool) -> anyhow::Result<Self> {
        let cluster = Cluster::new(kontiki, pinned)?;
        cluster.up(&["--servers", "1", "--agents", "1", "--isolated"]).await?;
        let api = cluster.connect().await?;
        let plan: Value = serde_json::from_slice(&std::fs::read(cluster.data_dir().join("cluster.json"))?)?;
        let text = |pointer: &str| {
            plan.pointer(pointer)
                .and_then(Value::as_str)
                .with_context(|| format!("cluster.json has no {pointer}"))
        };
        let nth = |pointer: &str, n: u32| {
            let first: Ipv4Addr = text(pointer)?.split('/').next().unwrap_or_default().parse()?;
            anyhow::Ok(Ipv4Addr::from_bits(first.to_bits() + n))
        };
        Ok(Self {
            namespace: text("/agents/0/namespace")?.to_owned(),
            address: nth("/agents/0/address", 0)?,
            outside: nth("/segment/subnet", 1)?,
            dns: nth("/serviceCidr", 10)?,
            files: tempfile::tempdir()?,
            cluster,
            pinned,
            api,
        })
    }

    /// Returns the agent's process ID.
    pub async fn agent(&self) -> anyhow::Result<u32> {
        Ok(self.cluster.status().await?.agents.first().context("the agent is not running")?.1)
    }

    /// Waits for the agent's child process called `name`, and returns its ID.
    pub async fn child(&self, name: &str) -> anyhow::Result<u32> {
        let (first_line, parent) = (format!("Name:\t{name}\n"), format!("PPid:\t{}\n", self.agent().await?));
        let is_it = |pid: &u32| {
            let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
            status.starts_with(&first_line) && status.contains(&parent)
        };
        let find = || {
            let names = std::fs::read_dir("/proc").ok()?.flatten().map(|entry| entry.file_name());
            names.filter_map(|name| name.to_str()?.parse().ok()).find(is_it)
        };
        until(name, async || find().is_some()).await?;
        find().with_context(|| format!("{name} has exited"))
    }

    /// Simulates a reboot: kills the agent and flushes the node's nftables ruleset.
    pub async fn reset(&self) -> anyhow::Result<()> {
        signal(self.agent().await?, Signal::KILL)?;
        until("the agent to exit", async || self.agent().await.is_err()).await?;
        self.flush().await
    }

    /// Removes all nftables rules of the node.
    pub async fn flush(&self) -> anyhow::Result<()> {
        let flushed = Command::new("ip")
            .args(["netns", "exec", &self.namespace, "nft", "flush", "ruleset"])
            .status()
            .await?;
        ensure!(flushed.success(), "failed to flush the node's nftables ruleset");
        Ok(())
    }

    /// Starts the agent as a service manager would, and does not wait for it. `kontiki up` would first check
    /// the host's network and firewalls and issue certificates, which is no part of a node's startup.
    pub fn restart(&self) -> anyhow::Result<Child> {
        let directory = self.cluster.data_dir().join("agents").join(NAME);
        let log = std::fs::File::options().append(true).open(directory.join("log"))?;
        let mut command = Command::from(process::command(&harness::kontiki()?, self.pinned));
        command.args(["agent", "--config"]).arg(directory.join("config.json"));
        let agent =
            command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).kill_on_drop(true).spawn()?;
        // `kontiki status` and `kontiki down` find the agent through this file.
        std::fs::write(directory.join("pid"), agent.id().context("the agent has exited")?.to_string())?;
        Ok(agent)
    }

    /// Creates an object in the namespace `default`.
    pub async fn create(&self, version: &str, kind: &str, mut object: Value) -> anyhow::Result<()> {
        (object["apiVersion"], object["kind"]) = (version.into(), kind.into());
        self.api.json(Method::POST, &collection(version, kind), object.to_string().into()).await.map(drop)
    }

    /// Applies a merge patch to an object in the `default` namespace.
    pub async fn patch(&self, version: &str, kind: &str, name: &str, patch: &Value) -> anyhow::Result<()> {
        let request = self.api.request(Method::PATCH, &format!("{}/{name}", collection(version, kind)));
        let request = request.header(header::CONTENT_TYPE, "application/merge-patch+json");
        let status = self.api.send(request.body(Full::from(patch.to_string()))?).await?.status();
        ensure!(status.is_success(), "patching {kind} {name}: {status}");
        Ok(())
    }

    /// Creates a Service without a selector, and an EndpointSlice of the same name.
    pub async fn service(
        &self,
        name: &str,
        spec: Value,
        endpoints: &[Ipv4Addr],
        port: u16,
    ) -> anyhow::Result<()> {
        self.create("v1", "Service", json!({"metadata": {"name": name}, "spec": spec})).await?;
        let endpoints: Vec<Value> = endpoints.iter().map(|address| json!({"addresses": [address]})).collect();
        let slice = json!({"metadata": {"name": name, "labels": {"kubernetes.io/service-name": name}},
            "addressType": "IPv4", "ports": [{"name": "", "port": port}], "endpoints": endpoints});
        self.create("discovery.k8s.io/v1", "EndpointSlice", slice).await
    }

    /// Writes a file for a reference implementation and returns its path.
    pub fn file(&self, name: &str, text: &str) -> anyhow::Result<String> {
        let path = self.files.path().join(name);
        std::fs::write(&path, text)?;
        Ok(path.display().to_string())
    }

    /// A kubeconfig that works in the node's namespace, and the name of its context.
    pub fn kubeconfig(&self) -> anyhow::Result<(String, String)> {
        let text = std::fs::read_to_string(self.cluster.data_dir().join("kubeconfig"))?;
        let text = text.replace("https://127.0.0.1:", &format!("https://{}:", self.outside));
        let context =
            serde_json::from_str::<Value>(&text)?["current-context"].as_str().unwrap_or_default().to_owned();
        Ok((self.file("kubeconfig", &text)?, context))
    }

    /// Starts a reference implementation in the node's network namespace. Its stderr is inherited.
    pub fn spawn(&self, program: &Path, arguments: &[&str]) -> anyhow::Result<Peer> {
        let mut command = Command::from(process::command(Path::new("ip"), self.pinned));
        command
            .args(["netns", "exec", &self.namespace])
            .arg(program)
            .args(arguments)
            .current_dir(self.files.path());
        // nginx would interpret this variable as a list of inherited sockets.
        command.env_remove("NGINX");
        let child = command.stdin(Stdio::null()).stdout(Stdio::null()).kill_on_drop(true).spawn()?;
        Ok(Peer { pid: child.id().context("the peer has exited")?, child })
    }
}

fn collection(version: &str, kind: &str) -> String {
    let (root, plural) =
        (if version == "v1" { "api" } else { "apis" }, if kind.ends_with('s') { "es" } else { "s" });
    let scope = if kind == "Node" { "" } else { "/namespaces/default" };
    format!("/{root}/{version}{scope}/{}{plural}", kind.to_lowercase())
}

/// Locates a reference implementation's binary, through a variable such as `KUBE_PROXY` or on `PATH`.
pub fn find_peer(name: &str) -> Option<PathBuf> {
    let variable = name.to_uppercase().replace('-', "_");
    std::env::var_os(variable).map(PathBuf::from).or_else(|| harness::program(name))
}

/// Polls until the condition holds, and returns the elapsed time.
pub async fn until(what: &str, mut holds: impl AsyncFnMut() -> bool) -> anyhow::Result<Duration> {
    let begin = Instant::now();
    while !holds().await {
        ensure!(begin.elapsed() < CLUSTER_MAX, "waited {CLUSTER_MAX:?} for {what}");
        tokio::time::sleep(READY_POLL).await;
    }
    Ok(begin.elapsed())
}
