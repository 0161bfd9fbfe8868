//! Graceful node shutdown.
//!
//! The machine shuts down: pods end first, in their own time.
//!
//! systemd waits for whoever holds a lock, and says on its bus when a shutdown begins. Its own programs do both, so that nothing here speaks that
//! protocol: `systemd-inhibit` holds the lock for as long as `busctl` listens. Does nothing without systemd.

use std::{fs, io, path::Path, process::Stdio, sync::Arc, time::Duration};

use client::Informer;
use k8s_openapi::api::core::v1::Pod;
use rustix::process::{Signal, set_parent_process_death_signal};
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    process::{Child, Command},
    sync::mpsc,
    time::Instant,
};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::{
    limits,
    pod::{plan::Stop, supervisor::Order},
    shared::Shared,
    spec,
};

/// Where systemd's login manager is on the bus.
const LOGIN: [&str; 3] =
    ["org.freedesktop.login1", "/org/freedesktop/login1", "org.freedesktop.login1.Manager"];
/// The logind drop-in that sets how long a lock may delay a shutdown.
pub const SETTINGS: &str = "/etc/systemd/logind.conf.d/99-kontiki.conf";

/// Waits for shutdowns until the agent ends.
pub async fn run(
    shared: Arc<Shared>,
    pods: Informer<Pod>,
    orders: mpsc::Sender<Order>,
    shutdown: CancellationToken,
) {
    let period = shared.options.shutdown_grace_period;
    if period.is_zero() || !Path::new("/run/systemd/system").exists() {
        return shutdown.cancelled().await;
    }
    let work = async {
        let mut has_warned = false;
        loop {
            match wait_for_shutdown(period).await {
                // The lock is let go when this is dropped, and the machine goes on.
                Ok(_lock) => {
                    info!("graceful node shutdown: terminating pods");
                    shared.shutting_down.send_replace(true);
                    stop_all(&shared, &pods, &orders).await;
                }
                Err(_) if has_warned => {}
                Err(e) => {
                    has_warned = true;
                    warn!(error = %e, "graceful node shutdown is unavailable");
                }
            }
            tokio::time::sleep(limits::SHUTDOWN_RETRY).await;
            // Whoever is still here after that called the shutdown off.
            shared.shutting_down.send_if_modified(std::mem::take);
        }
    };
    shutdown.run_until_cancelled(work).await;
}

async fn wait_for_shutdown(period: Duration) -> io::Result<Child> {
    allow_delay(period).await?;
    // Any local user can emit a signal with this name, so the sender must match too.
    let [sender, _, interface] = LOGIN;
    let mut command = Command::new("systemd-inhibit");
    command
        .args(["--what=shutdown", "--mode=delay", "--who=kontiki", "--why=Pods need time to end"])
        .args(["busctl", "--system", "--json=short", "monitor"])
        .arg(format!(
            "--match=type='signal',sender='{sender}',interface='{interface}',member='PrepareForShutdown'"
        ))
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .kill_on_drop(true);
    // The service has `KillMode=process`, so the lock of a killed agent would stay and delay every shutdown.
    #[expect(unsafe_code, reason = "the closure only makes a system call")]
    unsafe {
        command.pre_exec(|| set_parent_process_death_signal(Some(Signal::KILL)).map_err(io::Error::from));
    }
    let mut child = command.spawn()?;
    let output = child.stdout.take().ok_or_else(|| io::Error::other("systemd-inhibit has no output"))?;
    let mut lines = BufReader::new(output).lines();
    while let Some(line) = lines.next_line().await? {
        if begins(&line) {
            return Ok(child);
        }
    }
    Err(io::Error::other("systemd-inhibit ended"))
}

/// Whether a message of the bus says that a shutdown begins, and not that one was called off.
fn begins(line: &str) -> bool {
    let message: serde_json::Value = serde_json::from_str(line).unwrap_or_default();
    message["member"] == "PrepareForShutdown" && message["payload"]["data"][0] == true
}

/// Has systemd wait for us as long as pods may take.
async fn allow_delay(period: Duration) -> io::Result<()> {
    let [service, path, interface] = LOGIN;
    let asked = Command::new("busctl")
        .args(["--system", "get-property", service, path, interface, "InhibitDelayMaxUSec"])
        .stdin(Stdio::null())
        .output()
        .await?;
    let text = String::from_utf8_lossy(&asked.stdout).into_owned();
    let micros = text.split_whitespace().nth(1).and_then(|number| number.parse().ok());
    let present = Duration::from_micros(micros.ok_or_else(|| io::Error::other("systemd does not answer"))?);
    if present >= period {
        return Ok(());
    }
    if let Some(folder) = Path::new(SETTINGS).parent() {
        fs::create_dir_all(folder)?;
    }
    durable_file::Options::new().mode(0o644).write(
        SETTINGS.as_ref(),
        format!("# Time for pods to end.\n[Login]\nInhibitDelayMaxSec={}\n", period.as_secs()),
    )?;
    let reload = ["kill", "--signal=HUP", "systemd-logind.service"];
    Command::new("systemctl").args(reload).stdin(Stdio::null()).output().await.map(|_| ())
}

/// Stops ordinary pods, then those that the system needs, each group in its part of the time.
async fn stop_all(shared: &Shared, pods: &Informer<Pod>, orders: &mpsc::Sender<Order>) {
    let options = &shared.options;
    let last = options.shutdown_grace_period_critical_pods.min(options.shutdown_grace_period);
    // A period shorter than the default share of critical pods must not leave the others without time.
    let last = if last == options.shutdown_grace_period { last / 4 } else { last };
    let statics = shared.statics.read().values().cloned().collect::<Vec<_>>();
    let all = pods.list().into_iter().chain(statics).filter(|pod| shared.allocations.holds(spec::uid(pod)));
    let (critical, ordinary): (Vec<_>, Vec<_>) = all.partition(|pod| spec::is_critical(pod));
    for (group, time) in [(ordinary, options.shutdown_grace_period - last), (critical, last)] {
        let stop = Stop {
            is_disruption: true,
            grace_s: Some(i64::try_from(time.as_secs()).unwrap_or(i64::MAX).max(limits::GRACE_S_MIN)),
            ..Stop::new("Terminated", "Pod was terminated in response to imminent node shutdown.")
        };
        let deadline = Instant::now() + time;
        for pod in &group {
            let order = Order { uid: spec::uid(pod).to_owned(), stop: stop.clone() };
            if orders.send(order).await.is_err() {
                return;
            }
        }
        while group.iter().any(|pod| shared.allocations.holds(spec::uid(pod))) && Instant::now() < deadline {
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::begins;

    #[test]
    fn a_shutdown_that_is_called_off_is_none() {
        let message = |data: &str| {
            format!(
                r#"{{"type":"signal","member":"PrepareForShutdown","payload":{{"type":"b","data":[{data}]}}}}"#
            )
        };
        assert!(
            begins(&message("true"))
                && !begins(&message("false"))
                && !begins("Monitoring bus message stream.")
        );
    }
}
