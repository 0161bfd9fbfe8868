//! The configuration of a member.

use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::error::Error;
use crate::limits;
use crate::member::MemberId;

/// Options of a [`Node`](crate::Node). Everything but the identity and the directory has a default.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Options {
    /// This member's nonzero ID. It is stored in the log on first start, and a data directory with a
    /// different ID is rejected.
    pub id: MemberId,
    /// The cluster ID. Peers from other clusters are rejected.
    pub cluster_id: u64,
    /// The directory for the log and received snapshots, created if missing. The state machine must use the
    /// same file system, so that snapshots can be created with hard links.
    pub data_dir: PathBuf,
    /// The leader's heartbeat interval in milliseconds. Should be at least one round trip. Default: 100.
    pub heartbeat_interval_ms: u64,
    /// The minimum election timeout in milliseconds. Must be at least three heartbeat intervals, so that one
    /// lost packet does not cause an election. Default: 1000.
    pub election_timeout_min_ms: u64,
    /// The maximum election timeout in milliseconds. Must be less than twice the minimum. Randomizing within
    /// this range avoids split votes. Default: 1250.
    pub election_timeout_max_ms: u64,
    /// The number of applied entries that triggers a state machine flush. Lower values mean a shorter log and
    /// faster restarts, but more flushes. Default: 100,000.
    pub snapshot_entries: u64,
    /// The number of applied command bytes that triggers a state machine flush. Default: 24 MiB.
    pub snapshot_bytes: u64,
    /// The number of flushed entries to retain in the log. A member that lags by fewer entries needs no
    /// snapshot. Default: 5000.
    pub log_keep_entries: u64,
    /// The size limit for the entries retained by `log_keep_entries`, rounded down to whole segments but at
    /// least one. Default: 128 MiB.
    pub log_keep_bytes: u64,
    /// How long to retain the entries that an unresponsive member needs, in milliseconds. After that it may
    /// need a snapshot. Default: 60,000, enough for a restart.
    pub log_keep_absent_ms: u64,
    /// The size limit for the entries that slow or unresponsive members need. A member that lags further gets
    /// a snapshot. Default: 8 GiB.
    pub log_keep_lagging_bytes: u64,
    /// The entry cache size in bytes, of which committed entries use at most a sixteenth. Up-to-date members
    /// are served entirely from this cache. Default: 64 MiB.
    pub log_cache_bytes: usize,
    /// The log segment size in bytes. Space is freed in whole segments, and the active segment grows to this
    /// size in steps. This and the other log sizes count entries before compression. Default: 16 MiB.
    pub log_segment_bytes: u64,
    /// Disk space in bytes that the log leaves free, so that a state machine on the same disk can flush. Only
    /// flushed entries can be purged. Default: 0.
    pub log_reserve_bytes: u64,
    /// The maximum command size in bytes. Default: 8 MiB.
    pub command_bytes_max: usize,
    /// The proposal timeout in milliseconds, after which the outcome is reported as unknown. Default: 10,000.
    pub propose_timeout_ms: u64,
    /// The timeout for linearizable reads in milliseconds. Default: 5000.
    pub read_timeout_ms: u64,
    /// How long a proposal waits for a leader, in milliseconds. Default: 3000, slightly more than two
    /// election timeouts.
    pub leader_wait_ms: u64,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            id: MemberId(0),
            cluster_id: 0,
            data_dir: PathBuf::new(),
            heartbeat_interval_ms: 100,
            election_timeout_min_ms: 1000,
            election_timeout_max_ms: 1250,
            snapshot_entries: 100_000,
            snapshot_bytes: 24 << 20,
            log_keep_entries: 5_000,
            log_keep_bytes: 128 << 20,
            log_keep_absent_ms: 60_000,
            log_keep_lagging_bytes: limits::LOG_NEEDED_BYTES_MAX,
            log_cache_bytes: 64 << 20,
            log_segment_bytes: 16 << 20,
            log_reserve_bytes: 0,
            command_bytes_max: 8 << 20,
            propose_timeout_ms: 10_000,
            read_timeout_ms: 5_000,
            leader_wait_ms: 3_000,
        }
    }
}

impl Options {
    /// Checks that the options are valid and consistent, or returns [`Error::Options`].
    pub fn validate(&self) -> Result<(), Error> {
        let refuse = |option, detail: String| Err(Error::Options { option, detail });
        if self.id.0 == 0 {
            return refuse("id", "must not be zero".into());
        }
        if self.data_dir.as_os_str().is_empty() {
            return refuse("data_dir", "must be set".into());
        }
        if self.heartbeat_interval_ms == 0 {
            return refuse("heartbeat_interval_ms", "must not be zero".into());
        }
        if self.election_timeout_min_ms < 3 * self.heartbeat_interval_ms {
            return refuse("election_timeout_min_ms", "must be at least three heartbeat intervals".into());
        }
        if self.election_timeout_max_ms <= self.election_timeout_min_ms {
            return refuse("election_timeout_max_ms", "must exceed election_timeout_min_ms".into());
        }
        if self.election_timeout_max_ms >= 2 * (self.election_timeout_min_ms - self.heartbeat_interval_ms) {
            return refuse(
                "election_timeout_max_ms",
                "must be less than twice election_timeout_min_ms minus one heartbeat interval".into(),
            );
        }
        if self.snapshot_entries == 0 {
            return refuse("snapshot_entries", "must not be zero".into());
        }
        if self.snapshot_bytes == 0 {
            return refuse("snapshot_bytes", "must not be zero".into());
        }
        if self.command_bytes_max == 0 || self.command_bytes_max > limits::COMMAND_BYTES_CEILING {
            return refuse(
                "command_bytes_max",
                format!("must be between 1 and {} bytes", limits::COMMAND_BYTES_CEILING),
            );
        }
        let segment_bytes = limits::SEGMENT_BYTES_MIN..=limits::SEGMENT_BYTES_CEILING;
        if !segment_bytes.contains(&self.log_segment_bytes) {
            let detail =
                format!("must be between {} and {} bytes", segment_bytes.start(), segment_bytes.end());
            return refuse("log_segment_bytes", detail);
        }
        if self.propose_timeout_ms == 0 || self.read_timeout_ms == 0 {
            return refuse("propose_timeout_ms", "timeouts must not be zero".into());
        }
        Ok(())
    }

    /// The timeout for connecting to a peer. It exceeds any round-trip time that still allows an election.
    pub(crate) fn connect_timeout(&self) -> Duration {
        (Duration::from_millis(self.election_timeout_min_ms) * 2 / 5).max(limits::CONNECT_TIMEOUT_MIN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(change: impl FnOnce(&mut Options), expected: Option<&str>) {
        let mut options = Options { id: MemberId(1), data_dir: "data".into(), ..Options::default() };
        change(&mut options);
        let refused = match options.validate() {
            Ok(()) => None,
            Err(Error::Options { option, .. }) => Some(option),
            Err(error) => panic!("{error}"),
        };
        assert_eq!(refused, expected);
    }

    #[test]
    fn conflicting_options_are_rejected() {
        check(|_| {}, None);
        check(|options| options.id = MemberId(0), Some("id"));
        check(|options| options.data_dir = PathBuf::new(), Some("data_dir"));
        check(|options| options.log_segment_bytes = 100, Some("log_segment_bytes"));
        check(|options| options.heartbeat_interval_ms = 400, Some("election_timeout_min_ms"));
        check(|options| options.election_timeout_max_ms = 1000, Some("election_timeout_max_ms"));
        check(|options| options.election_timeout_max_ms = 1800, Some("election_timeout_max_ms"));
        check(|options| options.command_bytes_max = 1 << 30, Some("command_bytes_max"));
    }

    #[test]
    fn omitted_options_have_defaults() {
        let options: Options = serde_json::from_str(r#"{"id": 3, "data_dir": "x"}"#).unwrap();
        let expected = Options { id: MemberId(3), data_dir: "x".into(), ..Options::default() };
        assert_eq!(options, expected);
        assert!(serde_json::from_str::<Options>(r#"{"idd": 3}"#).is_err());
    }
}
