//! The backup service: creates scheduled and on-demand backups, one at a time.

use std::{path::PathBuf, sync::Arc, time::Duration};

use client::error::chain;
use parking_lot::Mutex;
use prometheus_text::{Format, Kind, Page};
use store::clock::now_unix_ms;
use store_client::Kv as _;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{error, info, warn};

use super::{
    CompletedBackup, Error, Key, Options, SOURCE, STATE, STATUS, Source, Status, create::Job, socket,
};
use crate::files::write_json;

/// Minimum delay between startup and the first scheduled backup, so that a crash-looping server does not
/// replace its good backups.
const FIRST_WAIT: Duration = Duration::from_secs(60);
/// Backoff after a failed scheduled backup, capped at the backup interval. It starts low, because a failure is
/// reported until the next attempt, even if its cause was brief.
const RETRY: retry::Policy = retry::Policy::exact(Duration::from_secs(15), Duration::from_secs(300));
/// Caps the interval at one year, so that adding it to an instant cannot overflow.
const INTERVAL_MAX: Duration = Duration::from_secs(365 * 24 * 3600);
/// Timeout for a quorum to confirm that this server is up to date.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(10);

/// The backup service of one server.
pub struct Service {
    pub(super) job: Job,
    pub(super) state_dir: PathBuf,
    /// The backup status, and the number of failures since startup.
    status: Mutex<(Status, u64)>,
    /// Serializes backups.
    turn: tokio::sync::Mutex<()>,
}

impl Service {
    /// Creates the service. Errors are reported in the log and the status, because the server must run even
    /// if backups fail. `all_options` becomes [`Source::options`].
    pub fn new(
        mut backups: Options,
        server: &crate::ServerOptions,
        all_options: serde_json::Value,
        store: store::Handle,
        stop: CancellationToken,
    ) -> Arc<Self> {
        let data_dir = &server.data_dir;
        if !backups.location.contains("://") {
            let dir =
                if backups.location.is_empty() { data_dir.join("backups") } else { backups.location.into() };
            backups.location = std::path::absolute(&dir).unwrap_or(dir).display().to_string();
        }

        let before =
            super::status(data_dir).ok().flatten().filter(|status| status.location == backups.location);
        let (location, interval_s) = (backups.location.clone(), backups.interval.as_secs());
        let status = Status { location, interval_s, ..before.unwrap_or_default() };
        let source = Source {
            name: server.name.clone(),
            peer_url: server.peer_url(),
            cluster_token: server.cluster_token.clone(),
            options: all_options,
            backups,
        };
        let (state_dir, pki_dir) = (data_dir.join(STATE), server.pki_dir.clone());
        let written = write_json(&state_dir.join(SOURCE), &source)
            .and_then(|()| write_json(&state_dir.join(STATUS), &status))
            .map_err(Error::from);
        if let Err(why) = written.and(Key::of_cluster(&pki_dir)) {
            warn!(error = chain(&why), "cannot prepare backups");
        }
        let job = Job { source, data_dir: data_dir.clone(), pki_dir, store, stop };
        Arc::new(Self { job, state_dir, status: Mutex::new((status, 0)), turn: tokio::sync::Mutex::new(()) })
    }

    /// The options in effect, with the location filled in.
    pub fn options(&self) -> &Options {
        &self.job.source.backups
    }

    /// Runs until the server stops.
    pub async fn run(self: Arc<Self>) {
        let work = futures::future::join(self.follow_schedule(), socket::serve(&self));
        self.job.stop.run_until_cancelled(Box::pin(work)).await;
        self.job.stop.cancelled().await;
    }

    async fn follow_schedule(self: &Arc<Self>) {
        let interval = self.job.source.backups.interval.min(INTERVAL_MAX);
        if interval.is_zero() {
            return;
        }
        let last = self.status.lock().0.last.as_ref().map(|last| last.unix_ms);
        let mut due = Instant::now() + first_wait(last, now_unix_ms(), interval);
        let (mut peers, mut backoff) = (self.job.peer_urls(), RETRY.backoff());
        loop {
            sleep_until(due.min(Instant::now() + FIRST_WAIT)).await;
            let current = self.job.peer_urls();
            let has_new_peer = current.iter().any(|url| !peers.contains(url));
            if Instant::now() < due && !is_due_early(&self.status.lock().0, has_new_peer, now_unix_ms()) {
                continue;
            }
            peers = current;
            let delay = if self.back_up().await.is_ok() {
                backoff.reset();
                interval
            } else {
                interval.min(backoff.next_delay())
            };
            due = Instant::now() + delay;
        }
    }

    /// Creates a backup and records the result.
    pub(super) async fn back_up(self: &Arc<Self>) -> Result<CompletedBackup, Error> {
        let _turn = self.turn.lock().await;
        let completed = self.create_backup().await;
        match &completed {
            Ok(CompletedBackup { location, revision, bytes, .. }) => {
                info!(%location, revision, bytes, "backup created")
            }
            Err(why) => error!(error = chain(why), "backup failed"),
        }
        let status = {
            let mut guard = self.status.lock();
            let (status, failures) = &mut *guard;
            *failures += u64::from(completed.is_err());
            status.last = completed.as_ref().ok().cloned().or(status.last.take());
            status.failure = completed.as_ref().err().map(|why| chain(why));
            match &completed {
                Ok(_) => status.unverified = None,
                Err(Error::Unverified(name, _)) => status.unverified = Some(name.clone()),
                Err(_) => {}
            }
            status.clone()
        };
        let path = self.state_dir.join(STATUS);
        if let Ok(Err(why)) = tokio::task::spawn_blocking(move || write_json(&path, &status)).await {
            warn!(error = chain(&why), "cannot record the backup status");
        }
        completed
    }

    async fn create_backup(self: &Arc<Self>) -> Result<CompletedBackup, Error> {
        let store = &self.job.store;
        let catch_up = async {
            let revision = store.read_revision().await.ok()?;
            while store.revision() < revision {
                tokio::time::sleep(crate::limits::CATCH_UP_POLL).await;
            }
            Some(())
        };
        if timeout(QUORUM_TIMEOUT, catch_up).await.ok().flatten().is_none() {
            return Err(Error::NoQuorum);
        }
        let service = self.clone();
        tokio::task::spawn_blocking(move || service.write_archive()).await?
    }

    /// Writes and verifies an archive, and prunes old archives. The caller must ensure that the store member
    /// is up to date. Performs blocking I/O.
    pub fn write_archive(&self) -> Result<CompletedBackup, Error> {
        let unverified = self.status.lock().0.unverified.clone();
        self.job.run(unverified.as_deref())
    }
}

impl apiserver::Report for Service {
    fn metrics(&self, text: &mut String) {
        let (status, failures) = self.status.lock().clone();
        // If there is no backup, measure the age from the Unix epoch so that age-based alerts fire.
        let last_backup_s = status.last.map_or(0, |last| last.unix_ms / 1000);
        let age_s = (now_unix_ms() / 1000).abs_diff(last_backup_s);
        let mut page = Page::new(Format::OpenMetrics);
        for (name, kind, help, value) in [
            ("kontiki_backup_age_seconds", Kind::Gauge, "Age of this server's last verified backup.", age_s),
            (
                "kontiki_backup_last_success_timestamp_seconds",
                Kind::Gauge,
                "Unix time of this server's last verified backup.",
                last_backup_s,
            ),
            ("kontiki_backup_failures_total", Kind::Counter, "Number of failed backups.", failures),
        ] {
            page.family(name, kind, help).value(&[], value as f64);
        }
        text.push_str(page.end().trim_end_matches("# EOF\n"));
    }
}

/// Returns whether to back up ahead of schedule. This is needed when a server has joined, because a restore
/// can probe only the servers listed in a backup. It is also needed when the last backup appears overdue, for
/// example after a clock jump. Returns false after a failure, because a retry is already scheduled.
fn is_due_early(status: &Status, has_new_peer: bool, now_unix_ms: u64) -> bool {
    status.failure.is_none() && (has_new_peer || status.is_overdue(now_unix_ms))
}

/// Returns the delay before the first scheduled backup. A last backup dated in the future counts as just
/// created.
fn first_wait(last_unix_ms: Option<u64>, now_unix_ms: u64, interval: Duration) -> Duration {
    let age = last_unix_ms.map_or(interval, |last| Duration::from_millis(now_unix_ms.saturating_sub(last)));
    interval.saturating_sub(age).max(FIRST_WAIT.min(interval))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restart_does_not_move_the_schedule() {
        for (last_s, interval_s, expected_s) in [
            (None, 3600, 60),
            (Some(9000), 3600, 2600),
            (Some(0), 3600, 60),
            (Some(99_000), 3600, 3600),
            (None, 5, 5),
        ] {
            let wait =
                first_wait(last_s.map(|last: u64| last * 1000), 10_000_000, Duration::from_secs(interval_s));
            assert_eq!(wait.as_secs(), expected_s, "{last_s:?}");
        }
    }

    #[test]
    fn a_new_server_or_a_clock_jump_brings_the_next_backup_forward() {
        let last =
            Some(CompletedBackup { location: String::new(), unix_ms: 10_000_000, revision: 1, bytes: 1 });
        let good = Status { interval_s: 3600, last, ..Status::default() };
        let failing = Status { failure: Some(String::new()), ..good.clone() };
        for (has_new_peer, now_s, expected) in [
            (false, 10_100, false),
            (false, 9999, false),
            (true, 10_100, true),
            (false, 9000, true),
            (false, 20_000, true),
        ] {
            assert_eq!(is_due_early(&good, has_new_peer, now_s * 1000), expected, "{now_s}");
            assert!(!is_due_early(&failing, has_new_peer, now_s * 1000));
        }
    }
}
