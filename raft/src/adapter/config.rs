//! Converts our options to openraft's configuration.

use openraft::{Config, SnapshotPolicy};

#[cfg(feature = "known-bugs")]
use crate::bugs::Bug;
use crate::error::Error;
use crate::limits;
use crate::options::Options;

/// Returns openraft's election timeout and leader lease, in milliseconds.
///
/// An openraft follower first waits for the leader lease (openraft's maximum election timeout) to expire, and
/// then for an election timeout. [`Options`] specifies the sum of the two waits, which this function splits.
pub(super) fn election_timeout_and_lease(options: &Options) -> (u64, u64) {
    let lease = options.election_timeout_max_ms / 2;
    (options.election_timeout_min_ms - lease, lease)
}

pub(super) fn configuration(options: &Options) -> Result<Config, Error> {
    let (election_timeout_min, election_timeout_max) = election_timeout_and_lease(options);
    // openraft times out a heartbeat when the next one is due. If the network round trip exceeded the
    // interval, no heartbeat would be acknowledged and an idle leader would lose its lease. openraft
    // therefore gets a long interval, and `Leadership::heartbeat` triggers additional heartbeats in between.
    let heartbeat_interval = (election_timeout_max / 2).min(election_timeout_min.saturating_sub(1));
    let config = Config {
        cluster_name: format!("{:x}", options.cluster_id),
        heartbeat_interval: heartbeat_interval.max(options.heartbeat_interval_ms),
        election_timeout_min,
        election_timeout_max,
        install_snapshot_timeout: limits::SNAPSHOT_TRANSFER_MAX.as_millis() as u64,
        max_payload_entries: limits::APPEND_ENTRIES_MAX,
        max_append_entries: Some(limits::WRITE_ENTRIES_MAX),
        // Send a snapshot only when the entries a follower needs have been purged, not when it is merely
        // slow.
        replication_lag_threshold: options
            .snapshot_entries
            .saturating_mul(4)
            .saturating_add(options.log_keep_entries),
        snapshot_policy: SnapshotPolicy::LogsSinceLast(options.snapshot_entries),
        // `Compaction` controls purging, because openraft would not retain the entries that follow an
        // in-flight snapshot.
        max_in_snapshot_log_to_keep: u64::MAX,
        api_channel_size: Some(limits::API_QUEUE_MAX),
        api_batch_capacity: limits::API_BATCH_MAX,
        // Do not delay proposals for batching. Those that arrive during an fsync share the next one anyway.
        api_batch_linger_ms: 0,
        enable_pre_vote: Some(true),
        // After a restart the state machine may lag behind acknowledged writes, so a former leader must be
        // re-elected.
        enable_leader_restore: Some(false),
        allow_log_reversion: Some(false),
        ..Config::default()
    };
    #[cfg(feature = "known-bugs")]
    let config = Config {
        // The deliberately injected test bugs M1 and M2 make the leader overestimate how much of the log its
        // followers have. Allow a follower's log to appear to shrink, so that the leader keeps running when
        // it detects the mismatch.
        allow_log_reversion: Some([Bug::M1, Bug::M2].into_iter().any(crate::bugs::is_on)),
        ..config
    };
    config.validate().map_err(|error| Error::Options { option: "timing", detail: error.to_string() })
}
