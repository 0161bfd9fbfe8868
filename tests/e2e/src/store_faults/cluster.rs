//! A store cluster of real processes, each in its own network namespace.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use harness::process::{Process, binary, log_tail, memory_kib};
use rustix::process::{Pid, Rlimit, Signal, getrlimit, kill_process, prlimit};

use crate::store_faults::exhaustion::LimitedResource;
use crate::store_faults::limits::{DISK_MIB, POLL, READY};
use crate::store_faults::network::{CLIENT_PORT, Network, PEER_PORT};
use crate::store_faults::power::PoweredDisk;
use crate::store_faults::proxy::Proxies;
use crate::store_faults::space::SmallDisk;

/// The configuration of a test cluster.
#[derive(Clone, Copy, Debug)]
pub struct Layout {
    /// Maximum number of members. Each gets a slot with its own network namespace.
    pub places: usize,
    /// Number of initial members.
    pub founders: usize,
    /// Whether each member has a small disk of its own.
    pub small_disks: bool,
    /// Whether each member has a disk that can simulate power loss.
    pub powered_disks: bool,
    /// Whether corrupted members automatically rejoin as new members.
    pub auto_rejoin: bool,
    /// Whether members reach each other through proxies.
    pub proxied: bool,
    /// Log entries between state flushes. A low value produces table files early.
    pub flush_after: u32,
    /// Whether the members run etcd, for comparison.
    pub etcd: bool,
}

impl Default for Layout {
    fn default() -> Self {
        Self {
            places: 3,
            founders: 3,
            small_disks: false,
            powered_disks: false,
            auto_rejoin: false,
            proxied: false,
            flush_after: 10_000,
            etcd: false,
        }
    }
}

/// A slot that can hold one member.
#[derive(Default)]
struct Slot {
    process: Option<Process>,
    disk: Option<SmallDisk>,
    powered_disk: Option<PoweredDisk>,
    /// How often the member's peer address has changed.
    moves: u16,
    state: State,
}

/// The membership state of a slot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum State {
    /// The slot has no member.
    #[default]
    Vacant,
    /// The slot holds an initial member.
    Founder,
    /// The slot holds a member that was added later.
    Joined,
}

/// A store cluster whose processes are killed on drop.
pub struct Cluster {
    /// The members' network.
    pub network: Network,
    /// The proxies for peer traffic, if enabled.
    pub proxies: Option<Proxies>,
    // Dropped before the directory in which the members' disks are mounted.
    places: Vec<Slot>,
    layout: Layout,
    directory: tempfile::TempDir,
    program: PathBuf,
    shim: PathBuf,
}

/// Returns a missing prerequisite of these tests, if any.
pub fn missing() -> Option<&'static str> {
    if !harness::is_root() {
        return Some("root");
    }
    ["ip", "nft", "cc"].into_iter().find(|name| harness::program(name).is_none())
}

impl Cluster {
    /// Bootstraps a store and waits until each member serves a linearizable read.
    pub async fn start(layout: Layout) -> anyhow::Result<Self> {
        let directory = tempfile::Builder::new().prefix("kontiki-faults-").tempdir()?;
        let shim = crate::shim::build(directory.path())?;
        let network = Network::new(layout.places)?;
        let proxies =
            if layout.proxied { Some(Proxies::start(&network, layout.places).await?) } else { None };
        let places = (0..layout.places).map(|_| Slot::default()).collect();
        let program = if layout.etcd {
            harness::program("etcd").context("etcd is missing")?
        } else {
            binary("kontiki-store")?
        };
        let mut cluster = Self { network, proxies, places, layout, directory, program, shim };
        for at in 0..layout.places {
            if layout.small_disks {
                cluster.places[at].disk = Some(SmallDisk::mount(&cluster.data(at), DISK_MIB)?);
            }
            if layout.powered_disks {
                cluster.places[at].powered_disk = Some(PoweredDisk::mount(&cluster.data(at))?);
            }
            if at < layout.founders {
                cluster.places[at].state = State::Founder;
            }
        }
        for at in cluster.members() {
            cluster.spawn(at)?;
        }
        for at in cluster.members() {
            cluster.ready(at).await?;
        }
        Ok(cluster)
    }

    /// Returns the indexes of the current members.
    pub fn members(&self) -> Vec<usize> {
        let taken = |place: &Slot| place.state != State::Vacant;
        self.places.iter().enumerate().filter(|(_, place)| taken(place)).map(|(at, _)| at).collect()
    }

    /// Returns all member indexes, including those not currently in use.
    pub fn places(&self) -> std::ops::Range<usize> {
        0..self.places.len()
    }

    /// Returns the next member after `than`.
    pub fn other(&self, than: usize) -> anyhow::Result<usize> {
        self.members().into_iter().cycle().skip_while(|at| *at != than).nth(1).context("it is not a member")
    }

    /// Marks a slot as holding an added member, or as vacant.
    pub fn set_joined(&mut self, at: usize, joined: bool) {
        self.places[at].state = if joined { State::Joined } else { State::Vacant };
    }

    /// Returns a member's small disk, or an error if the layout has none.
    pub fn small_disk(&self, at: usize) -> anyhow::Result<&SmallDisk> {
        self.places[at].disk.as_ref().context("the member has no disk of its own")
    }

    /// Returns a member's disk that can simulate power loss, or an error if the cluster was configured
    /// without such disks.
    pub fn powered_disk(&self, at: usize) -> anyhow::Result<&PoweredDisk> {
        self.places[at].powered_disk.as_ref().context("the member's disk cannot lose its power")
    }

    /// Changes the peer address of a member, which must be stopped.
    pub fn relocate(&mut self, at: usize) {
        self.places[at].moves += 1;
    }

    /// Returns a member's client address.
    pub fn client_address(&self, at: usize) -> SocketAddr {
        (self.network.address(Some(at)), CLIENT_PORT).into()
    }

    /// Returns a member's advertised peer URL.
    pub fn peer_url(&self, at: usize) -> String {
        match &self.proxies {
            Some(proxies) => format!("http://{}", proxies.address(at)),
            None => self.listens_for_peers(at),
        }
    }

    fn listens_for_peers(&self, at: usize) -> String {
        format!("http://{}:{}", self.network.address(Some(at)), PEER_PORT + self.places[at].moves)
    }

    /// Returns a member's data directory.
    pub fn data(&self, at: usize) -> PathBuf {
        self.directory.path().join(format!("m{at}"))
    }

    /// Starts a stopped member.
    pub fn spawn(&mut self, at: usize) -> anyhow::Result<()> {
        let client = format!("http://{}", self.client_address(at));
        let state = if self.places[at].state == State::Joined { "existing" } else { "new" };
        let known = self.members().into_iter().map(|at| format!("m{at}={}", self.peer_url(at)));
        let known: Vec<String> = known.collect();
        let own_flag = match self.layout.etcd {
            // The default since etcd 3.5.
            true => "--pre-vote".to_owned(),
            false => format!("--replace-damaged={}", self.layout.auto_rejoin),
        };
        let mut command = self.network.command(at, &self.program);
        command
            .args(["--name", &format!("m{at}")])
            .args(["--listen-client-urls", &client, "--advertise-client-urls", &client])
            .args(["--listen-peer-urls", &self.listens_for_peers(at)])
            .args(["--initial-advertise-peer-urls", &self.peer_url(at)])
            .args(["--initial-cluster", &known.join(","), "--initial-cluster-state", state])
            .args(["--auto-compaction-retention", "0"])
            .args(["--snapshot-count", &self.layout.flush_after.to_string()])
            .arg(own_flag)
            .arg("--data-dir")
            .arg(self.data(at))
            .env("LD_PRELOAD", &self.shim)
            .env("FAULTS_DISK", self.file(at, "disk"))
            .env("FAULTS_CLOCK", self.file(at, "clock"));
        self.places[at].process = Some(Process::spawn(command, self.file(at, "log"))?);
        Ok(())
    }

    /// Sends SIGKILL to a member and waits for it to exit.
    pub fn kill(&mut self, at: usize) -> anyhow::Result<()> {
        self.places[at].process.take().map_or(Ok(()), |mut member| member.kill())
    }

    /// Sends SIGTERM to a member and waits for it to exit.
    pub async fn end(&mut self, at: usize) -> anyhow::Result<()> {
        kill_process(self.pid(at)?, Signal::TERM)?;
        self.wait_for_exit(at, READY).await
    }

    /// Waits for a member to exit.
    pub async fn wait_for_exit(&mut self, at: usize, timeout: Duration) -> anyhow::Result<()> {
        let deadline = Instant::now() + timeout;
        while !self.has_ended(at)? {
            ensure!(Instant::now() < deadline, "member {at} does not end: {}", self.member_log_tail(at));
            tokio::time::sleep(POLL).await;
        }
        Ok(())
    }

    /// Pauses (SIGSTOP) or resumes (SIGCONT) a member.
    pub fn pause(&self, at: usize, paused: bool) -> anyhow::Result<()> {
        Ok(kill_process(self.pid(at)?, if paused { Signal::STOP } else { Signal::CONT })?)
    }

    /// Returns a member's process ID.
    pub fn pid(&self, at: usize) -> anyhow::Result<Pid> {
        let member = self.places[at].process.as_ref().context("the member is not running")?;
        i32::try_from(member.id()).ok().and_then(Pid::from_raw).context("no process has such a number")
    }

    /// Returns a member's current usage of a resource.
    pub fn has(&self, at: usize, scarce: LimitedResource) -> anyhow::Result<u64> {
        let pid = self.pid(at)?.as_raw_nonzero();
        match scarce {
            LimitedResource::Files => Ok(std::fs::read_dir(format!("/proc/{pid}/fd"))?.count() as u64),
            LimitedResource::Memory => Ok(memory_kib(pid, "VmSize")? * 1024),
        }
    }

    /// Sets a member's soft limit for a resource, and returns the previous limit.
    pub fn set_limit(
        &self,
        at: usize,
        scarce: LimitedResource,
        max: Option<u64>,
    ) -> anyhow::Result<Option<u64>> {
        let resource = scarce.resource();
        let limit = Rlimit { current: max, ..getrlimit(resource) };
        Ok(prlimit(Some(self.pid(at)?), resource, limit)?.current)
    }

    /// Whether a member's process has exited.
    pub fn has_ended(&mut self, at: usize) -> anyhow::Result<bool> {
        let Some(member) = self.places[at].process.as_mut() else { return Ok(true) };
        let ended = member.has_exited()?;
        if ended {
            self.places[at].process = None;
        }
        Ok(ended)
    }

    /// Sets the fsync fault that a member's preloaded library injects. An empty string clears it.
    pub fn disturb_disk(&self, at: usize, order: &str) -> anyhow::Result<()> {
        tell(&self.file(at, "disk"), order)
    }

    /// Makes the member's next process crash after `changes` disk operations. The last one may be partial.
    pub fn crash_after(&self, at: usize, changes: Option<u32>) -> anyhow::Result<()> {
        let order = self.file(at, "disk.crash");
        match changes {
            Some(changes) => Ok(std::fs::write(order, changes.to_string())?),
            None if order.exists() => Ok(std::fs::remove_file(order)?),
            None => Ok(()),
        }
    }

    /// Whether the crash set by [`Self::crash_after`] has occurred.
    pub fn has_crashed(&self, at: usize) -> bool {
        !self.file(at, "disk.crash").exists()
    }

    /// Returns the number of a member's disk reads that the preloaded library has blocked.
    pub fn reads_held(&self, at: usize) -> u64 {
        std::fs::metadata(self.file(at, "disk.held")).map_or(0, |file| file.len())
    }

    /// Offsets a member's wall clock by `seconds`.
    pub fn set_clock(&self, at: usize, seconds: i64) -> anyhow::Result<()> {
        tell(&self.file(at, "clock"), &seconds.to_string())
    }

    fn file(&self, at: usize, extension: &str) -> PathBuf {
        self.data(at).with_extension(extension)
    }

    /// Deletes a member's data directory.
    pub fn wipe(&self, at: usize) -> anyhow::Result<()> {
        Ok(std::fs::remove_dir_all(self.data(at))?)
    }

    /// Truncates a member's log file.
    pub fn truncate_log(&self, at: usize) -> anyhow::Result<()> {
        Ok(std::fs::write(self.file(at, "log"), "")?)
    }

    /// Returns the log tails of members that exited unexpectedly.
    pub fn exited_member_logs(&mut self) -> anyhow::Result<String> {
        let mut reported = String::new();
        for at in self.members() {
            if self.has_ended(at)? {
                reported += &format!("member {at} has exited: {}\n", self.member_log_tail(at));
            }
        }
        Ok(reported)
    }

    /// Returns the tail of a member's log file.
    pub fn member_log_tail(&self, at: usize) -> String {
        log_tail(&self.file(at, "log"))
    }
}

/// Atomically writes a control file for the `LD_PRELOAD` library that injects faults.
fn tell(file: &Path, order: &str) -> anyhow::Result<()> {
    let draft = file.with_extension("new");
    std::fs::write(&draft, order)?;
    Ok(std::fs::rename(draft, file)?)
}
