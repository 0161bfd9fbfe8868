//! Starts a single-member store or etcd in a temporary directory.

use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use harness::process::{Process, free_ports};
use harness::retry;
use proto::etcd::etcdserverpb::{RangeRequest, kv_client::KvClient};
use store::{Listeners, Options, Server};
use tempfile::TempDir;
use tonic::transport::{Channel, Endpoint};

/// Timeout for a server to become ready.
const START_MAX: Duration = Duration::from_secs(20);
/// Interval between readiness checks.
const POLL: Duration = Duration::from_millis(20);

/// The minimum bcrypt cost, because the tests log in often.
const COST: u8 = 4;

/// A running server, stopped on drop.
pub struct TestServer {
    /// The client address as `host:port`.
    pub address: String,
    _guard: Guard,
}

enum Guard {
    Ours { _server: Box<Server>, _directory: TempDir },
    Etcd { _process: Box<Process>, _directory: TempDir },
}

/// Creates a temporary directory, on tmpfs if available, to avoid disk latency.
pub fn directory() -> anyhow::Result<TempDir> {
    let memory = PathBuf::from("/dev/shm");
    let parent = if memory.is_dir() { memory } else { std::env::temp_dir() };
    Ok(tempfile::Builder::new().prefix("kontiki-etcd-").tempdir_in(parent)?)
}

impl TestServer {
    /// Starts our store in this process, listening on a TCP port.
    pub async fn ours() -> anyhow::Result<Self> {
        Self::ours_on(directory()?).await
    }

    /// Starts our store on an existing, possibly restored, data directory.
    pub async fn ours_on(directory: TempDir) -> anyhow::Result<Self> {
        let socket = TcpListener::bind("127.0.0.1:0")?;
        let address = socket.local_addr()?.to_string();
        let options = Options::single(directory.path()).configure(|it| {
            it.client_urls = vec![format!("http://{address}")];
            it.free_bytes_min = 0;
            // Use etcd's default limit on operations per transaction.
            it.txn_ops_max = 128;
            it.bcrypt_cost = COST;
        });
        let server = Server::start_on(options, Listeners::new(Vec::new(), vec![socket])).await?;
        let running =
            Self { address, _guard: Guard::Ours { _server: Box::new(server), _directory: directory } };
        running.ready().await?;
        Ok(running)
    }

    /// Starts etcd. Returns `None` if it is not installed.
    pub async fn etcd() -> anyhow::Result<Option<Self>> {
        Self::etcd_with(None).await
    }

    /// Starts etcd, optionally from a snapshot restored with etcd's own tool.
    pub async fn etcd_with(snapshot: Option<&Path>) -> anyhow::Result<Option<Self>> {
        let Some(program) = test_support::program("etcd") else { return Ok(None) };
        let directory = directory()?;
        let ports = free_ports(2)?;
        let [client, peer] = [ports[0], ports[1]].map(|port| format!("http://127.0.0.1:{port}"));
        if let Some(snapshot) = snapshot {
            // Older versions restore with etcdctl; etcdutl replaces it as of 3.5.
            let Some(tool) = test_support::program("etcdutl").or_else(|| test_support::program("etcdctl"))
            else {
                return Ok(None);
            };
            let restored = Command::new(tool)
                .env("ETCDCTL_API", "3")
                .args(["snapshot", "restore"])
                .arg(snapshot)
                .arg("--data-dir")
                .arg(directory.path().join("data"))
                .args(["--initial-advertise-peer-urls", &peer])
                .args(["--initial-cluster", &format!("default={peer}")])
                .output()?;
            ensure!(restored.status.success(), "{}", String::from_utf8_lossy(&restored.stderr));
        }
        let mut command = Command::new(program);
        command
            .arg("--data-dir")
            .arg(directory.path().join("data"))
            .args(["--listen-client-urls", &client, "--advertise-client-urls", &client])
            .args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer])
            .args(["--initial-cluster", &format!("default={peer}"), "--log-level", "error"])
            .args(["--bcrypt-cost", &COST.to_string()])
            .env("ETCD_UNSUPPORTED_ARCH", std::env::consts::ARCH);
        let process = Box::new(Process::spawn(command, directory.path().join("log"))?);
        let address = client.trim_start_matches("http://").to_owned();
        let running = Self { address, _guard: Guard::Etcd { _process: process, _directory: directory } };
        running.ready().await?;
        Ok(Some(running))
    }

    /// Opens a new connection.
    pub async fn connect(&self) -> anyhow::Result<Channel> {
        Ok(Endpoint::from_shared(format!("http://{}", self.address))?.connect().await?)
    }

    async fn ready(&self) -> anyhow::Result<()> {
        let probe = async || {
            let read = RangeRequest { key: "a".into(), ..Default::default() };
            match KvClient::new(self.connect().await?).range(read).await {
                // With restored users, an authentication error also shows that the server is ready.
                Err(refusal) if refusal.message().contains("user name is empty") => anyhow::Ok(()),
                response => Ok(response.map(drop)?),
            }
        };
        retry(START_MAX, POLL, probe).await.with_context(|| format!("{} does not answer", self.address))
    }
}
