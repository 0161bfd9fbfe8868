//! Controls and injects faults into the processes of a cluster started by `kontiki up`.

use std::{
    collections::BTreeMap,
    fs,
    net::Ipv4Addr,
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::Command,
    sync::Arc,
};

use anyhow::Context;
use api::objects::Objects;
use client::grpc::{ClientTls, Remote};
use harness::{
    Credentials,
    process::{Process, output, run},
    workloads::RunningPod,
};
use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process};
use serde::Deserialize;

use crate::cluster_faults::log_progress;

/// Each server runs with its own GID, so that nftables can match its packets.
const FIRST_GROUP: u32 = 61_001;

/// The fields of `cluster.json` that this test needs.
#[derive(Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Plan {
    id: String,
    service_cidr: String,
    pub servers: Vec<Member>,
    pub agents: Vec<Member>,
}

/// A server or an agent.
#[derive(Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Member {
    pub name: String,
    api_port: u16,
    peer_port: u16,
    /// An agent's network namespace.
    pub namespace: String,
    cable: String,
    /// The process's data directory.
    #[serde(skip)]
    pub home: PathBuf,
    /// The GID of a server, or `None` for an agent.
    #[serde(skip)]
    group: Option<u32>,
}

/// A running cluster, stopped on drop.
pub struct Cluster {
    // Dropped first, so that `kontiki down` stops the restarted processes too.
    pub local: harness::Cluster,
    pub plan: Plan,
    shim: PathBuf,
    restarted: Mutex<BTreeMap<String, Process>>,
}

impl Cluster {
    pub fn up(kontiki: &Path, parent: &Path) -> anyhow::Result<Self> {
        let mut local = harness::Cluster::new(kontiki, parent)?;
        local.keep_dir(true);
        log_progress(format_args!(
            "starting {} in {}, which is kept after a failure",
            kontiki.display(),
            local.dir().display()
        ));
        local.start(3, 3, &[])?;
        let (data, shim) = (local.data_dir(), crate::shim::build(local.dir())?);
        let mut cluster = Self { plan: local.plan()?, local, shim, restarted: Mutex::default() };
        for (server, group) in cluster.plan.servers.iter_mut().zip(FIRST_GROUP..) {
            (server.home, server.group) = (data.join("servers").join(&server.name), Some(group));
        }
        for agent in &mut cluster.plan.agents {
            agent.home = data.join("agents").join(&agent.name);
        }
        // Restart the servers with their GIDs and with the preloaded library that injects disk latency.
        for server in &cluster.plan.servers {
            server.kill()?;
            cluster.start(server)?;
        }
        Ok(cluster)
    }

    pub fn members(&self) -> impl Iterator<Item = &Member> {
        self.plan.servers.iter().chain(&self.plan.agents)
    }

    /// An administrator's client for each server.
    pub fn clients(&self) -> anyhow::Result<Vec<Arc<dyn Objects>>> {
        let Credentials { ca, certificate: cert, key, .. } = self.local.credentials()?;
        let tls = ClientTls::new(ca, cert, key);
        let connect = |server: &Member| -> anyhow::Result<Arc<dyn Objects>> {
            Ok(Arc::new(Remote::connect(&[format!("https://127.0.0.1:{}", server.api_port)], &tls)?))
        };
        self.plan.servers.iter().map(connect).collect()
    }

    pub fn dns_address(&self) -> anyhow::Result<Ipv4Addr> {
        let network: Ipv4Addr = self.plan.service_cidr.split('/').next().unwrap_or_default().parse()?;
        Ok((u32::from(network) + 10).into())
    }

    /// Returns the index of the server that is the Raft leader.
    pub fn leader(&self) -> Option<usize> {
        let leader = self.local.leader().ok()?;
        self.plan.servers.iter().position(|server| server.name == leader)
    }

    pub fn start(&self, member: &Member) -> anyhow::Result<()> {
        let mut command = Command::new(self.local.binary());
        command
            .arg(if member.is_server() { "server" } else { "agent" })
            .arg("--config")
            .arg(member.home.join("config.json"));
        command.current_dir(&member.home).env("MALLOC_ARENA_MAX", "2").process_group(0);
        if let Some(group) = member.group {
            command.gid(group).env("LD_PRELOAD", &self.shim).env("FAULTS_DISK", member.home.join("disk"));
        }
        let process = Process::spawn(command, member.home.join("log"))?;
        fs::write(member.home.join("pid"), process.id().to_string())?;
        self.restarted.lock().insert(member.name.clone(), process);
        Ok(())
    }

    /// Drops packets between a server and its peers. With `from_all`, also drops client traffic.
    pub fn cut_server(&self, server: &Member, from_all: bool) -> anyhow::Result<()> {
        let (group, Member { name, peer_port, api_port, .. }) = (server.group.unwrap_or_default(), server);
        let peers: Vec<String> = self.plan.servers.iter().map(|peer| peer.peer_port.to_string()).collect();
        let (outgoing, ports) = match from_all {
            true => (String::new(), format!("{peer_port}, {api_port}")),
            false => (format!("tcp dport {{ {} }}", peers.join(", ")), peer_port.to_string()),
        };
        let rules = format!(
            "meta skgid {group} {outgoing} drop; tcp dport {{ {ports} }} drop; tcp sport {{ {ports} }} drop"
        );
        let chain = format!("chain out {{ type filter hook output priority 0; {rules}; }}");
        output(Command::new("nft").arg(format!("table ip {name} {{ {chain}; }}"))).map(drop)
    }

    pub fn cut_node(&self, agent: &Member) -> anyhow::Result<()> {
        run(&format!("ip link set {} nomaster", agent.cable)).map(drop)
    }

    /// Heals a member's network partition.
    pub fn reconnect(&self, member: &Member) -> anyhow::Result<()> {
        let command = match member.is_server() {
            true => format!("nft delete table ip {}", member.name),
            false => format!("ip link set {} master kontiki-{}", member.cable, self.plan.id),
        };
        run(&command).map(drop)
    }

    /// Kills the agent and every other process on its node. Unlike after a real power loss, mounts and links
    /// remain.
    pub fn kill_node(&self, agent: &Member) -> anyhow::Result<()> {
        agent.kill()?;
        let groups = self.plan.cgroups(agent).into_iter().flat_map(|root| below(&root));
        let in_groups = groups.flat_map(|group| processes_of(&group));
        for pid in agent.processes().into_iter().chain(in_groups) {
            // The process may have exited with its parent.
            let _ = kill_process(pid, Signal::KILL);
        }
        Ok(())
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for member in self.members() {
            // An interrupted run may leave the process paused or dead.
            let _ = member.signal(Signal::CONT);
        }
    }
}

impl Plan {
    /// Returns a node's cgroup in each hierarchy.
    pub fn cgroups(&self, agent: &Member) -> Vec<PathBuf> {
        let (root, name) = (Path::new("/sys/fs/cgroup"), format!("kontiki-{}-{}", self.id, agent.name));
        let hierarchies = entries(root).into_iter().chain([root.to_owned()]);
        hierarchies.map(|hierarchy| hierarchy.join(&name)).filter(|group| group.is_dir()).collect()
    }

    /// Returns the pods that have a process on a node, according to their cgroups.
    pub fn running(&self, agent: &Member) -> Vec<RunningPod> {
        let groups: Vec<PathBuf> =
            self.cgroups(agent).iter().map(|root| root.join("pods/kubepods/besteffort")).collect();
        let running = |logs: PathBuf| {
            let name = logs.file_name()?.to_str()?;
            let [namespace, name, uid] = name.split('_').collect::<Vec<_>>()[..] else { return None };
            let mut containers = groups.iter().flat_map(|group| entries(&group.join(format!("pod{uid}"))));
            let runs = containers.any(|container| container.is_dir() && !processes_of(&container).is_empty());
            runs.then(|| RunningPod { namespace: namespace.into(), name: name.into(), uid: uid.into() })
        };
        entries(&agent.home.join("data/agent/logs/pods")).into_iter().filter_map(running).collect()
    }
}

impl Member {
    pub fn is_server(&self) -> bool {
        self.group.is_some()
    }

    /// Returns the process ID, if the member is running.
    pub fn pid(&self) -> Option<Pid> {
        let pid = Pid::from_raw(fs::read_to_string(self.home.join("pid")).ok()?.trim().parse().ok()?)?;
        self.owns(pid).then_some(pid)
    }

    /// Returns all processes whose command line contains the member's directory. For an agent, this includes
    /// the shims and the DNS server.
    pub fn processes(&self) -> Vec<Pid> {
        let pid = |path: PathBuf| Pid::from_raw(path.file_name()?.to_str()?.parse().ok()?);
        entries(Path::new("/proc")).into_iter().filter_map(pid).filter(|pid| self.owns(*pid)).collect()
    }

    pub fn signal(&self, signal: Signal) -> anyhow::Result<()> {
        Ok(kill_process(self.pid().with_context(|| format!("{} is not running", self.name))?, signal)?)
    }

    /// Kills the process and waits until its ports and file locks are released.
    pub fn kill(&self) -> anyhow::Result<()> {
        let Some(pid) = self.pid() else { return Ok(()) };
        harness::process::kill(&[pid.as_raw_nonzero().get().try_into()?])
    }

    /// Delays each fsync of a server by `delay_ms`.
    pub fn slow_disk(&self, delay_ms: u64) -> anyhow::Result<()> {
        Ok(fs::write(self.home.join("disk"), format!("slow {delay_ms}"))?)
    }

    pub fn log(&self) -> String {
        String::from_utf8_lossy(&fs::read(self.home.join("log")).unwrap_or_default()).into_owned()
    }

    fn owns(&self, pid: Pid) -> bool {
        let mut arguments = command_line(pid).into_iter();
        arguments.next().is_some_and(|program| program.contains("kontiki") || program.ends_with("/exe"))
            && arguments.any(|argument| Path::new(&argument).starts_with(&self.home))
    }
}

pub fn command_line(pid: Pid) -> Vec<String> {
    let text = fs::read_to_string(format!("/proc/{}/cmdline", pid.as_raw_nonzero())).unwrap_or_default();
    text.split_terminator('\0').map(str::to_owned).collect()
}

/// Lists a directory. Returns nothing if it does not exist.
pub fn entries(dir: &Path) -> Vec<PathBuf> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}

/// A directory and all directories below it.
pub fn below(dir: &Path) -> Vec<PathBuf> {
    let children = entries(dir).into_iter().filter(|path| path.is_dir());
    children.flat_map(|child| below(&child)).chain([dir.to_owned()]).collect()
}

fn processes_of(cgroup: &Path) -> Vec<Pid> {
    let text = fs::read_to_string(cgroup.join("cgroup.procs")).unwrap_or_default();
    text.lines().filter_map(|line| Pid::from_raw(line.parse().ok()?)).collect()
}
