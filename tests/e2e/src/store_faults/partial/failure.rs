//! The partial failures of one machine. The kernel injects them, so they apply to any binary.

use std::fmt;
use std::path::Path;
use std::process::Command;
use std::thread::{scope, sleep};
use std::time::Duration;

use harness::{Bridge, process::output};
use rustix::process::{Pid, Signal, kill_process};

use crate::store_faults::limits::QUOTA_PERIOD_US;
use crate::store_faults::quota::{Group, Quota};

/// How long a starved process waits for the CPU. It still sends a heartbeat within each election timeout.
const STARVED_WAIT: Duration = Duration::from_millis(800);
/// How long a starved process runs after each wait.
const STARVED_RUN: Duration = Duration::from_millis(20);

#[derive(Clone, Copy)]
pub enum Failure {
    /// A firewall rule for connections to `port`.
    Firewall { port: u16, is_incoming: bool, rejects: bool, only_new: bool },
    /// All writes to the file system block.
    FrozenDisk,
    /// The process gets 1% of a core.
    Throttled,
    /// The process runs only in short bursts.
    Starved,
    /// The process does not run.
    Paused,
}

impl Failure {
    pub fn all(ports: [u16; 2]) -> Vec<Self> {
        let mut all = Vec::new();
        for port in ports {
            for is_incoming in [true, false] {
                for rejects in [false, true] {
                    all.extend([false, true].map(|only_new| Self::Firewall {
                        port,
                        is_incoming,
                        rejects,
                        only_new,
                    }));
                }
            }
        }
        all.extend([Self::FrozenDisk, Self::Throttled, Self::Starved, Self::Paused]);
        all
    }

    /// Whether the process cannot serve, however fast the machine is.
    pub fn is_stall(self) -> bool {
        matches!(self, Self::FrozenDisk | Self::Starved | Self::Paused)
    }

    /// Runs `observe` while this failure affects a host, its process or its file system.
    pub fn during<T: Send>(
        self,
        host: &str,
        pid: Pid,
        data: &Path,
        observe: impl FnOnce() -> T + Send,
    ) -> anyhow::Result<T> {
        let nft = |rules: &str| output(Bridge::command(host, "nft").arg(rules));
        let fsfreeze = |action| output(Command::new("fsfreeze").arg(action).arg(data));
        // Observe on another thread, so that a panic does not leave the file system frozen.
        let observed = scope(|scope| {
            let observed;
            match self {
                Self::Firewall { port, is_incoming, rejects, only_new } => {
                    let (hook, link) = if is_incoming { ("input", "iif") } else { ("output", "oif") };
                    let packets = if only_new { "tcp flags & (syn | ack) == syn" } else { "" };
                    let verdict = if rejects { "reject with tcp reset" } else { "drop" };
                    let rule = format!("{link} eth0 tcp dport {port} {packets} {verdict}");
                    nft(&format!(
                        "table inet fault {{ chain c {{ type filter hook {hook} priority 0; {rule}; }}; }}"
                    ))?;
                    observed = scope.spawn(observe).join();
                    nft("delete table inet fault")?;
                }
                Self::FrozenDisk => {
                    fsfreeze("--freeze")?;
                    observed = scope.spawn(observe).join();
                    fsfreeze("--unfreeze")?;
                }
                Self::Throttled => {
                    let mut group = Group::new(Quota::Cpu, QUOTA_PERIOD_US / 100)?;
                    group.take(pid)?;
                    observed = scope.spawn(observe).join();
                }
                Self::Starved => {
                    let observer = scope.spawn(observe);
                    while !observer.is_finished() {
                        kill_process(pid, Signal::STOP)?;
                        sleep(STARVED_WAIT);
                        kill_process(pid, Signal::CONT)?;
                        sleep(STARVED_RUN);
                    }
                    observed = observer.join();
                }
                Self::Paused => {
                    kill_process(pid, Signal::STOP)?;
                    observed = scope.spawn(observe).join();
                    kill_process(pid, Signal::CONT)?;
                }
            }
            anyhow::Ok(observed)
        });
        Ok(observed?.unwrap())
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Firewall { port, is_incoming, rejects, only_new } => {
                let verdict = if rejects { "reject" } else { "drop" };
                let connections = if only_new { "new" } else { "all" };
                let direction = if is_incoming { "incoming" } else { "outgoing" };
                write!(f, "{verdict} {connections} {direction} {port}")
            }
            Self::FrozenDisk => f.write_str("disk frozen"),
            Self::Throttled => f.write_str("CPU throttled"),
            Self::Starved => f.write_str("CPU starved"),
            Self::Paused => f.write_str("CPU paused"),
        }
    }
}
