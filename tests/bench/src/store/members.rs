//! Members of a store on loopback: `kontiki store` or etcd, which take the same flags.

use std::{
    net::Ipv4Addr,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use harness::process::{Process, free_ports};
use proto::etcd::etcdserverpb::{RangeRequest, RangeResponse};

use crate::{
    grpc,
    limits::{ANSWER_MAX, CLUSTER_MAX, READY_POLL},
    machine, process,
    wire::{Connection, Target},
};

/// A program that is a store.
pub struct Program {
    /// What the table calls it.
    pub name: &'static str,
    path: PathBuf,
    /// What comes before the flags.
    before: &'static [&'static str],
}

impl Program {
    /// Ours: the whole program, or the one that is only the store.
    pub fn kontiki(path: PathBuf) -> Self {
        let whole = path.file_name().is_none_or(|name| name != process::STORE_PROGRAM);
        // What a compaction leaves behind goes at once, as it does with the peer.
        let before: &[_] = match whole {
            true => &["store", "--auto-compaction-retention=0"],
            false => &["--auto-compaction-retention=0"],
        };
        Self { name: "kontiki", path, before }
    }

    /// The peer; says which version it is.
    pub fn etcd(path: PathBuf) -> anyhow::Result<Self> {
        let version = machine::first_line(&path, "--version")?;
        println!("peer: {version} ({})\n", path.display());
        // Without a larger quota, the peer refuses writes in the middle of the long rows.
        Ok(Self { name: "etcd", path, before: &["--quota-backend-bytes", "34359738368"] })
    }
}

/// Running members; killed when dropped.
pub struct Members {
    /// Where each serves clients.
    pub targets: Vec<Target>,
    children: Vec<Process>,
    /// From the start of the last process to the first answered read.
    pub first_read: Duration,
    // After the children, so that they are gone before their directory.
    dir: tempfile::TempDir,
}

impl Members {
    /// Founds a store, and waits until each member answers a linearizable read.
    pub async fn start(program: &Program, members: usize, pinned: bool) -> anyhow::Result<Self> {
        Self::start_in(&std::env::temp_dir(), program, members, pinned).await
    }

    /// The same, with the data below this directory.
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

    /// Kills a member as a crash would, starts it again and waits until it answers a linearizable read.
    pub async fn restart(&mut self, at: usize) -> anyhow::Result<()> {
        self.children[at].kill()?;
        let begin = Instant::now();
        self.children[at].restart()?;
        self.ready(at).await?;
        self.first_read = begin.elapsed();
        Ok(())
    }

    /// The processes.
    pub fn pids(&self) -> Vec<u32> {
        self.children.iter().map(Process::id).collect()
    }

    async fn ready(&mut self, at: usize) -> anyhow::Result<()> {
        let deadline = Instant::now() + CLUSTER_MAX;
        loop {
            let asked = async {
                let connection = Connection::open(&self.targets[at]).await?;
                let request = RangeRequest { key: "ready".into(), ..RangeRequest::default() };
                grpc::unary::<RangeResponse>(&connection, grpc::RANGE, &request).await
            };
            let asked = tokio::time::timeout(ANSWER_MAX, asked).await.map_err(anyhow::Error::from).flatten();
            let Err(error) = asked else { return Ok(()) };
            let ended = self.children[at].has_exited()?;
            if ended || Instant::now() > deadline {
                let log = self.children[at].log_tail();
                return Err(error.context(format!("member {at} does not serve (ended: {ended:?}): {log}")));
            }
            tokio::time::sleep(READY_POLL).await;
        }
    }
}

fn url(port: u16) -> String {
    format!("http://127.0.0.1:{port}")
}
