//! Graceful node shutdown.
//!
//! Terminates pods gracefully before the machine shuts down.
//!
//! systemd announces a shutdown on D-Bus and delays it while an inhibitor lock is held. To avoid implementing
//! D-Bus, the agent runs `systemd-inhibit`, which holds the lock while `busctl` monitors the bus. Does
//! nothing without systemd.

use std::{fs, io, path::Path, process::Stdio, sync::Arc, time::Duration};

use client::{Informer, events::EventType};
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

use super::last_shutdown::LastShutdown;
use crate::{
    Options, limits,
    pod::{plan::Stop, supervisor::StopRequest},
    shared::Shared,
    spec,
    sys::clock::after,
};

/// The D-Bus name, object path and interface of logind.
const LOGIN: [&str; 3] =
    ["org.freedesktop.login1", "/org/freedesktop/login1", "org.freedesktop.login1.Manager"];
/// The logind drop-in file that sets how long an inhibitor lock may delay a shutdown. The last file by name
/// wins, and Debian installs `unattended-upgrades-logind-maxdelay.conf`.
pub const SETTINGS: &str = "/etc/systemd/logind.conf.d/zz-kontiki.conf";

/// Handles machine shutdowns until the agent stops.
pub async fn run(
    shared: Arc<Shared>,
    pods: Informer<Pod>,
    orders: mpsc::Sender<StopRequest>,
    shutdown: CancellationToken,
) {
    let period = total_period(&shared.options);
    if period.is_zero() || !Path::new("/run/systemd/system").exists() {
        return shutdown.cancelled().await;
    }
    let work = async {
        let mut has_warned = false;
        loop {
            match wait_for_shutdown(period).await {
                // Dropping `_lock` releases the inhibitor and lets the shutdown proceed.
                Ok((_lock, period)) => {
                    info!("graceful node shutdown: terminating pods");
                    Box::pin(shut_down(&shared, &pods, &orders, period)).await;
                }
                Err(_) if has_warned => {}
                Err(e) => {
                    has_warned = true;
                    warn!(error = %e, "graceful node shutdown is unavailable");
                }
            }
            let is_shutting_down = *shared.shutting_down.borrow();
            if is_shutting_down {
                wait_for_cancellation(|| property("PreparingForShutdown")).await;
            } else {
                tokio::time::sleep(limits::SHUTDOWN_RECHECK).await;
            }
            if shared.shutting_down.send_if_modified(std::mem::take) {
                let message = "Shutdown manager detected shutdown cancellation";
                shared.node_event(EventType::Normal, "Shutdown", message);
            }
        }
    };
    shutdown.run_until_cancelled(work).await;
}

/// Returns the inhibitor lock and the part of `period` that logind grants.
async fn wait_for_shutdown(period: Duration) -> io::Result<(Child, Duration)> {
    let period = allow_delay(period).await?;
    // Any local user can emit a D-Bus signal with the same name as logind's shutdown signal, so also match on
    // the sender.
    let [sender, _, interface] = LOGIN;
    let mut command = Command::new("systemd-inhibit");
    command
        .args(["--what=shutdown", "--mode=delay", "--who=kontiki", "--why=Pods need time to terminate"])
        .args(["busctl", "--system", "--json=short", "monitor"])
        .arg(format!(
            "--match=type='signal',sender='{sender}',interface='{interface}',member='PrepareForShutdown'"
        ))
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .kill_on_drop(true);
    // Tie the inhibitor process to the agent's lifetime. The agent's systemd unit uses `KillMode=process`, so
    // the inhibitor lock would otherwise outlive a killed agent and delay every shutdown.
    #[expect(unsafe_code, reason = "the closure only makes a system call")]
    unsafe {
        command.pre_exec(|| set_parent_process_death_signal(Some(Signal::KILL)).map_err(io::Error::from));
    }
    let mut child = command.spawn()?;
    let output = child.stdout.take().ok_or_else(|| io::Error::other("systemd-inhibit has no output"))?;
    let mut lines = BufReader::new(output).lines();
    while let Some(line) = lines.next_line().await? {
        if announces_shutdown(&line) {
            return Ok((child, period));
        }
    }
    Err(io::Error::other("systemd-inhibit exited"))
}

/// Whether a D-Bus message announces a shutdown, as opposed to its cancellation.
fn announces_shutdown(line: &str) -> bool {
    let message: serde_json::Value = api::json::from_str(line).unwrap_or_default();
    message["member"] == "PrepareForShutdown" && message["payload"]["data"][0] == true
}

/// Raises logind's `InhibitDelayMaxSec` to at least `period`. Returns a shorter period if that has no effect.
async fn allow_delay(period: Duration) -> io::Result<Duration> {
    if delay_max().await? >= period {
        return Ok(period);
    }
    if let Some(directory) = Path::new(SETTINGS).parent() {
        fs::create_dir_all(directory)?;
    }
    durable_file::Options::new().mode(0o644).write(
        SETTINGS.as_ref(),
        format!("# Time for pods to terminate.\n[Login]\nInhibitDelayMaxSec={}\n", period.as_secs()),
    )?;
    let reload = ["kill", "--signal=HUP", "systemd-logind.service"];
    Command::new("systemctl").args(reload).stdin(Stdio::null()).output().await?;
    let deadline = Instant::now() + limits::LOGIND_RELOAD_TIMEOUT;
    loop {
        let limit = delay_max().await?;
        if limit >= period {
            return Ok(period);
        }
        if Instant::now() >= deadline {
            warn!(
                ?limit,
                ?period,
                "another logind.conf.d file sets InhibitDelayMaxSec below the shutdown period"
            );
            return Ok(limit);
        }
        tokio::time::sleep(limits::SHUTDOWN_POLL).await;
    }
}

async fn delay_max() -> io::Result<Duration> {
    let micros = property("InhibitDelayMaxUSec").await?.parse().map_err(io::Error::other)?;
    Ok(Duration::from_micros(micros))
}

/// Returns the value of one of logind's properties.
async fn property(name: &'static str) -> io::Result<String> {
    let [service, path, interface] = LOGIN;
    let result = Command::new("busctl")
        .args(["--system", "get-property", service, path, interface, name])
        .stdin(Stdio::null())
        .output()
        .await?;
    let value = String::from_utf8_lossy(&result.stdout).split_whitespace().nth(1).map(str::to_owned);
    value.ok_or_else(|| io::Error::other(format!("cannot read {name} from systemd")))
}

/// Waits until logind no longer prepares a shutdown, or has not responded for [`limits::SHUTDOWN_RECHECK`].
async fn wait_for_cancellation<F: Future<Output = io::Result<String>>>(is_preparing: impl Fn() -> F) {
    let mut confirmed_at = Instant::now();
    while confirmed_at.elapsed() < limits::SHUTDOWN_RECHECK {
        tokio::time::sleep(limits::SHUTDOWN_CANCELLATION_POLL).await;
        match is_preparing().await.as_deref() {
            Ok("false") => return,
            Ok(_) => confirmed_at = Instant::now(),
            Err(_) => {}
        }
    }
}

/// Returns the time that all priority groups together ask for.
fn total_period(options: &Options) -> Duration {
    match options.shutdown_grace_period_by_pod_priority.as_slice() {
        [] => options.shutdown_grace_period,
        groups => {
            Duration::from_secs(groups.iter().map(|g| u64::from(g.shutdown_grace_period_seconds)).sum())
        }
    }
}

/// Returns the lowest priority of each group and its share of `granted`, in ascending order of priority.
fn periods(options: &Options, granted: Duration) -> Vec<(i32, Duration)> {
    let configured = &options.shutdown_grace_period_by_pod_priority;
    if configured.is_empty() {
        let last = options.shutdown_grace_period_critical_pods.min(granted);
        // If the share for critical pods equals the entire shutdown grace period, reduce it to a quarter so
        // that regular pods also have time to stop.
        let last = if last == granted { last / 4 } else { last };
        return vec![(0, granted - last), (limits::PRIORITY_SYSTEM, last)];
    }
    let total_s = u32::try_from(total_period(options).as_secs()).unwrap_or(u32::MAX).max(1);
    let share = |seconds: u32| granted.saturating_mul(seconds) / total_s;
    let mut periods: Vec<_> =
        configured.iter().map(|group| (group.priority, share(group.shutdown_grace_period_seconds))).collect();
    periods.sort_unstable();
    periods
}

/// Returns the index of a pod's group: the last one whose priority the pod reaches, or else the first.
fn group_of(periods: &[(i32, Duration)], pod: &Pod) -> usize {
    let priority = spec::of(pod).priority.unwrap_or(0);
    periods.iter().rposition(|(lowest, _)| *lowest <= priority).unwrap_or(0)
}

/// Announces the shutdown, and terminates all pods within `period`.
pub(crate) async fn shut_down(
    shared: &Shared,
    pods: &Informer<Pod>,
    orders: &mpsc::Sender<StopRequest>,
    period: Duration,
) {
    shared.shutting_down.send_replace(true);
    shared.node_event(EventType::Normal, "Shutdown", "Shutdown manager detected shutdown event");
    let start_s = shared.clock.now().as_second();
    LastShutdown { start_s, end_s: 0 }.save(&shared.options);
    stop_all(shared, pods, orders, &periods(&shared.options, period)).await;
    LastShutdown { start_s, end_s: shared.clock.now().as_second() }.save(&shared.options);
}

/// Stops one priority group after the other, each within its period.
async fn stop_all(
    shared: &Shared,
    pods: &Informer<Pod>,
    orders: &mpsc::Sender<StopRequest>,
    periods: &[(i32, Duration)],
) {
    let statics = shared.statics.read().values().cloned().collect::<Vec<_>>();
    let is_active = |pod: &Pod| shared.allocations.holds(spec::uid(pod));
    let all: Vec<Arc<Pod>> = pods.list().into_iter().chain(statics).filter(|pod| is_active(pod)).collect();
    for (index, &(_, time)) in periods.iter().enumerate() {
        let group: Vec<Arc<Pod>> =
            all.iter().filter(|pod| group_of(periods, pod) == index).cloned().collect();
        let delay = (time / 10).min(limits::SHUTDOWN_ENDPOINTS_DELAY_MAX);
        let stop = Stop {
            is_disruption: true,
            not_before: Some(after(shared.clock.now(), delay)),
            grace_s: Some(
                i64::try_from((time - delay).as_secs()).unwrap_or(i64::MAX).max(limits::GRACE_S_MIN),
            ),
            ..Stop::new("Terminated", "Pod was terminated in response to imminent node shutdown.")
        };
        let deadline = Instant::now() + time;
        for pod in &group {
            let order = StopRequest { uid: spec::uid(pod).to_owned(), stop: stop.clone() };
            if orders.send(order).await.is_err() {
                return;
            }
        }
        // Wait even if there are no pods, so that load balancer addresses can move to other nodes.
        tokio::time::sleep(delay).await;
        // A later group may contain the CSI driver that has to unmount this group's volumes.
        let is_left = |pod: &Pod| is_active(pod) || shared.has_volumes(spec::uid(pod));
        _ = tokio::time::timeout_at(deadline, wait_while_any(&group, is_left)).await;
    }
    // Controllers replace a pod only after its final status is written.
    let reported = async {
        wait_while_any(&all, is_active).await;
        for pod in &all {
            shared.reporter.flushed(spec::uid(pod)).await;
        }
    };
    _ = tokio::time::timeout(limits::SHUTDOWN_STATUS_TIMEOUT, reported).await;
}

async fn wait_while_any(pods: &[Arc<Pod>], is_left: impl Fn(&Pod) -> bool) {
    while pods.iter().any(|pod| is_left(pod)) {
        tokio::time::sleep(limits::SHUTDOWN_POLL).await;
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_pod_gets_the_period_of_its_priority() {
        let two = Options {
            shutdown_grace_period: Duration::from_secs(40),
            shutdown_grace_period_critical_pods: Duration::from_secs(10),
            ..Options::default()
        };
        let groups = [(1_000, 20), (10, 60), (100_000, 10)]
            .map(|(priority, seconds)| json!({"priority": priority, "shutdownGracePeriodSeconds": seconds}));
        let shutdown_grace_period_by_pod_priority = serde_json::from_value(json!(groups)).unwrap();
        let three = Options { shutdown_grace_period_by_pod_priority, ..two.clone() };
        assert_eq!([&two, &three].map(|options| total_period(options).as_secs()), [40, 90]);
        for (options, granted_s, priority, expected) in [
            (&two, 40, None, (0, 30)),
            (&two, 40, Some(-1), (0, 30)),
            (&two, 40, Some(limits::PRIORITY_SYSTEM), (1, 10)),
            (&two, 8, Some(limits::PRIORITY_SYSTEM), (1, 2)),
            (&three, 90, None, (0, 60)),
            (&three, 90, Some(999), (0, 60)),
            (&three, 90, Some(1_000), (1, 20)),
            (&three, 90, Some(i32::MAX), (2, 10)),
            (&three, 45, Some(1_000), (1, 10)),
        ] {
            let metadata = json!({"annotations": {"kubernetes.io/config.source": "file"}});
            let pod = json!({"metadata": metadata, "spec": {"priority": priority, "containers": []}});
            let periods = periods(options, Duration::from_secs(granted_s));
            let index = group_of(&periods, &serde_json::from_value(pod).unwrap());
            assert_eq!((index, periods[index].1.as_secs()), expected, "{priority:?} of {periods:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_shutdown_lasts_until_logind_cancels_it() {
        for (preparing_s, then, expected_s) in
            [(0, Some("false"), 1), (100, Some("false"), 101), (5, None, 35)]
        {
            let started = Instant::now();
            let is_preparing = || {
                let value = if started.elapsed().as_secs() <= preparing_s { Some("true") } else { then };
                std::future::ready(value.map(str::to_owned).ok_or_else(|| io::Error::other("no bus")))
            };
            wait_for_cancellation(is_preparing).await;
            assert_eq!(started.elapsed().as_secs(), expected_s);
        }
    }

    #[test]
    fn a_canceled_shutdown_is_ignored() {
        let message = |data: &str| {
            format!(
                r#"{{"type":"signal","member":"PrepareForShutdown","payload":{{"type":"b","data":[{data}]}}}}"#
            )
        };
        assert!(
            announces_shutdown(&message("true"))
                && !announces_shutdown(&message("false"))
                && !announces_shutdown("Monitoring bus message stream.")
        );
    }
}
