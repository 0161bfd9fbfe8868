//! Runs store members on loopback, using either `kontiki store` or etcd. Both accept the same flags.

use std::{
    net::Ipv4Addr,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use harness::process::{Process, free_ports};
use proto::etcd::etcdserverpb::{RangeRequest, RangeResponse};

use crate::{
    grpc,
    limits::{CLUSTER_MAX, READY_POLL, REQUEST_TIMEOUT},
    machine, process,
    wire::{Connection, Target},
};

/// A store binary under test.
pub struct Program {
    /// The name shown in the result table.
    pub name: &'static str,
    path: PathBuf,
    /// Arguments that precede the common flags.
    before: &'static [&'static str],
}

impl Program {
    /// The Kontiki store, from either the `kontiki` or the `kontiki-store` binary.
    pub fn kontiki(path: PathBuf) -> Self {
        let whole = path.file_name().is_none_or(|name| name != process::STORE_PROGRAM);
        // Discard compacted history immediately, as etcd does.
        let before: &[_] = match whole {
            true => &["store", "--auto-compaction-retention=0"],
            false => &["--auto-compaction-retention=0"],
        };
        Self { name: "kontiki", path, before }
    }

    /// An etcd binary. Prints its version.
    pub fn etcd(path: PathBuf) -> anyhow::Result<Self> {
        let version = machine::first_line(&path, "--version")?;
        println!("peer: {version} ({})\n", path.display());
        // With the default quota, etcd rejects writes partway through the long measurements.
        Ok(Self { name: "etcd", path, before: &["--quota-backend-bytes", "34359738368"] })
    }

    /// Returns the name and version.
    pub fn describe(&self) -> anyhow::Result<String> {
        Ok(format!("{} {}", self.name, machine::version(&self.path, "--version")?))
    }
}

/// Running members; killed when dropped.
pub struct Members {
    /// Each member's client endpoint.
    pub targets: Vec<Target>,
    children: Vec<Process>,
    /// Time from the latest start or restart to the first successful read.
    pub first_read: Duration,
    // Declared last, so that the processes are killed before their directory is deleted.
    dir: tempfile::TempDir,
}

impl Members {
    /// Bootstraps a store and waits until each member serves a linearizable read.
    pub async fn start(program: &Program, members: usize, pinned: bool) -> anyhow::Result<Self> {
        Self::start_in(&std::env::temp_dir(), program, members, pinned).await
    }

    /// Like [`Self::start`], with the data directories under `parent`.
    pub async fn start_in(
        parent: &Path,
        program: &Program,
        members: usize,
        pinned: bool,
    ) -> anyhow::Result<Self> {
        let dir = tempfile::Builder::new().prefix("kontiki-bench-").tempdir_in(parent)?;
        let ports = free_ports(2 * members)?;
        let (client_ports, peer_ports) = ports.split_at(members);
        let founders: Vec<String> = (0..members).map(|at| format!("m{at}={}", url(peer_ports[at]))).collect();
        let mut cluster = Self { targets: Vec::new(), children: Vec::new(), first_read: Duration::ZERO, dir };
        let begin = Instant::now();
        for at in 0..members {
            let flags = [
                ("--name", format!("m{at}")),
                ("--data-dir", cluster.dir.path().join(format!("m{at}")).display().to_string()),
                ("--listen-client-urls", url(client_ports[at])),
                ("--advertise-client-urls", url(client_ports[at])),
                ("--listen-peer-urls", url(peer_ports[at])),
                ("--initial-advertise-peer-urls", url(peer_ports[at])),
                ("--initial-cluster", founders.join(",")),
            ];
            let mut command = process::command(&program.path, pinned);
            command.args(program.before).args(flags.map(|(flag, value)| format!("{flag}={value}")));
            cluster.children.push(Process::spawn(command, cluster.dir.path().join(format!("m{at}.log")))?);
            cluster
                .targets
                .push(Target { address: (Ipv4Addr::LOCALHOST, client_ports[at]).into(), tls: None });
        }
        for at in 0..members {
            cluster.ready(at).await?;
        }
        cluster.first_read = begin.elapsed();
        Ok(cluster)
    }

    /// Kills a member.
    pub fn kill(&mut self, at: usize) -> anyhow::Result<()> {
        self.children[at].kill()
    }

    /// Kills and restarts a member, and waits until it serves a linearizable read.
    pub async fn restart(&mut self, at: usize) -> anyhow::Result<()> {
        self.kill(at)?;
        let begin = Instant::now();
        self.children[at].restart()?;
        self.ready(at).await?;
        self.first_read = begin.elapsed();
        Ok(())
    }

    /// Returns the members' process IDs.
    pub fn pids(&self) -> Vec<u32> {
        self.children.iter().map(Process::id).collect()
    }

    async fn ready(&mut self, at: usize) -> anyhow::Result<()> {
        let deadline = Instant::now() + CLUSTER_MAX;
        loop {
            let attempt = async {
                let connection = Connection::open(&self.targets[at]).await?;
                let request = RangeRequest { key: "ready".into(), ..RangeRequest::default() };
                grpc::unary::<RangeResponse>(&connection, grpc::RANGE, &request).await
            };
            let attempt =
                tokio::time::timeout(REQUEST_TIMEOUT, attempt).await.map_err(anyhow::Error::from).flatten();
            let Err(error) = attempt else { return Ok(()) };
            let ended = self.children[at].has_exited()?;
            if ended || Instant::now() > deadline {
                let log = self.children[at].log_tail();
                return Err(error.context(format!("member {at} is not serving (exited: {ended:?}): {log}")));
            }
            tokio::time::sleep(READY_POLL).await;
        }
    }
}

fn url(port: u16) -> String {
    format!("http://127.0.0.1:{port}")
}
