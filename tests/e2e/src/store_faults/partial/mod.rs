//! Enumerates the partial failures of one of three machines, and measures how long writes fail on the other
//! two (invariant C12). `KONTIKI_ROWS` selects the rows whose name contains one of its `|`-separated parts.

mod failure;
mod servers;
mod stores;

use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use anyhow::ensure;
use harness::{Bridge, wait_for};
use rustix::process::Pid;

use self::failure::Failure;

/// Writes must resume within this time.
const OUTAGE_MAX: Duration = Duration::from_secs(5);
/// How long writes are sent during a failure.
const WINDOW: Duration = Duration::from_secs(8);
/// The interval between writes to each address. A write does not wait for earlier ones.
const WRITE_INTERVAL: Duration = Duration::from_millis(250);
/// A write that takes longer counts as failed.
const WRITE_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause after a row that changed the leader, which outlasts a healthy successor's grace period.
const SETTLE: Duration = Duration::from_secs(8);

/// Three processes on the hosts `m0` to `m2`, each with its own file system.
trait System: Sync {
    /// The peer port and the client port.
    const PORTS: [u16; 2];
    /// An address that follows the leader.
    const VIRTUAL_IP: Option<Ipv4Addr> = None;

    /// Returns a machine's process and the mount point of its data.
    fn machine(&self, at: usize) -> anyhow::Result<(Pid, PathBuf)>;
    fn leader(&self) -> anyhow::Result<usize>;
    /// Writes over a new connection, within [`WRITE_TIMEOUT`].
    fn write(&self, address: Ipv4Addr) -> anyhow::Result<()>;
    /// Checks anything else that must work during a failure, and returns a remark for the row.
    fn check(&self, _failed_at: Instant) -> anyhow::Result<String> {
        Ok(String::new())
    }
}

fn address(at: usize) -> Ipv4Addr {
    Bridge::address(at as u8 + 1)
}

/// Injects each failure into the machine that `victim` selects, and prints a row. Returns the rows that
/// miss the bound, keep a stalled leader or replace a healthy one.
fn table<S: System>(system: &S, victim: fn(&S) -> anyhow::Result<usize>) -> anyhow::Result<Vec<String>> {
    let (filter, mut violations) = (std::env::var("KONTIKI_ROWS").unwrap_or_default(), Vec::new());
    let is_selected = |failure: &Failure| filter.split('|').any(|part| failure.to_string().contains(part));
    let wait_until_healthy =
        || wait_for("all machines accept writes", || (0..3).try_for_each(|at| system.write(address(at))));
    wait_until_healthy()?;
    for failure in Failure::all(S::PORTS).into_iter().filter(is_selected) {
        let (leader, at) = (system.leader()?, victim(system)?);
        let others: Vec<_> = (0..3).filter(|other| *other != at).map(address).chain(S::VIRTUAL_IP).collect();
        let (pid, data) = system.machine(at)?;
        let (outage, checked) = failure.during(&format!("m{at}"), pid, &data, || {
            let begin = Instant::now();
            (outage(system, &others), system.check(begin))
        })?;
        wait_until_healthy()?;
        let moved = system.leader()? != leader;
        let is_right_leader = if at == leader { moved || !failure.is_stall() } else { !moved };
        let passed = outage.is_some_and(|outage| outage <= OUTAGE_MAX) && is_right_leader && checked.is_ok();
        let row = format!(
            "| {} | {failure} | {} | {} leader | {}",
            if at == leader { "leader" } else { "follower" },
            outage.map_or("no recovery".into(), |outage| format!("{:.1} s", outage.as_secs_f64())),
            if moved { "new" } else { "same" },
            checked.unwrap_or_else(|error| format!("{error:#}")),
        );
        println!("{row}");
        violations.extend((!passed).then_some(row));
        if moved {
            sleep(SETTLE);
        }
    }
    Ok(violations)
}

/// Returns the time until the first write after the last failed one completed, or `None` if writes still
/// failed at the end of the [`WINDOW`].
fn outage(system: &impl System, addresses: &[Ipv4Addr]) -> Option<Duration> {
    let begin = Instant::now();
    let completed: Vec<Option<Duration>> = scope(|scope| {
        let mut writes = Vec::new();
        while begin.elapsed() < WINDOW {
            for &address in addresses {
                writes.push(scope.spawn(move || system.write(address).ok().map(|()| begin.elapsed())));
            }
            sleep(WRITE_INTERVAL);
        }
        writes.into_iter().map(|write| write.join().unwrap()).collect()
    });
    match completed.iter().rposition(Option::is_none) {
        Some(failed) => *completed.get(failed + addresses.len())?,
        None => Some(Duration::ZERO),
    }
}

fn require_none(violations: &[String]) -> anyhow::Result<()> {
    ensure!(violations.is_empty(), "C12:\n{}", violations.join("\n"));
    Ok(())
}

mod nightly {
    mod timing {
        use harness::{Need, missing};

        use crate::store_faults::partial::{
            Failure, System, require_none, servers::Servers, stores::Stores, table,
        };
        use crate::store_faults::{cluster, power, quota};

        fn skips(needs: &[Need]) -> bool {
            let lacks =
                cluster::missing().or_else(power::missing).or_else(|| quota::missing(quota::Quota::Cpu));
            lacks.map(test_support::skip).is_some() || missing(needs)
        }

        fn check_stores(victim: fn(&Stores) -> anyhow::Result<usize>) -> anyhow::Result<()> {
            if skips(&[]) {
                return Ok(());
            }
            // etcd is measured for comparison, and is not held to the bound.
            let etcd = std::env::var_os("KONTIKI_AGAINST_ETCD").is_some();
            let violations = table(&Stores::start(etcd)?, victim)?;
            if etcd { Ok(()) } else { require_none(&violations) }
        }

        fn check_servers(victim: fn(&Servers) -> anyhow::Result<usize>) -> anyhow::Result<()> {
            if skips(&[Need::Kubectl, Need::Program("curl")]) {
                return Ok(());
            }
            let servers = Servers::start()?;
            let checked = table(&servers, victim).and_then(|violations| require_none(&violations));
            checked.inspect_err(|_| servers.network.show_logs())
        }

        #[test]
        fn the_store_leader_fails() -> anyhow::Result<()> {
            check_stores(Stores::leader)
        }

        #[test]
        fn a_store_follower_fails() -> anyhow::Result<()> {
            check_stores(|stores| Ok((stores.leader()? + 1) % 3))
        }

        #[test]
        fn the_virtual_ip_holder_fails() -> anyhow::Result<()> {
            check_servers(Servers::leader)
        }

        #[test]
        fn the_lease_holder_fails() -> anyhow::Result<()> {
            check_servers(Servers::lease_holder)
        }

        #[test]
        fn a_starved_lease_holder_hands_over() -> anyhow::Result<()> {
            if skips(&[Need::Kubectl, Need::Program("curl")]) {
                return Ok(());
            }
            let servers = Servers::start()?;
            for failure in [Failure::Starved, Failure::Throttled] {
                servers.check_handover(failure).inspect_err(|_| servers.network.show_logs())?;
            }
            Ok(())
        }
    }
}
