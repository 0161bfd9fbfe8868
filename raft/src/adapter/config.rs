//! Converts our options to openraft's configuration.

use openraft::{Config, SnapshotPolicy};

use crate::error::Error;
use crate::limits;
use crate::options::Options;

/// Returns openraft's election timeout and leader lease, in milliseconds.
///
/// An openraft follower first waits for the leader lease (openraft's maximum election timeout) to expire, and
/// then for an election timeout. [`Options`] specifies the sum of the two waits, which this function splits.
fn election_timeout_and_lease(options: &Options) -> (u64, u64) {
    let lease = options.election_timeout_max_ms / 2;
    (options.election_timeout_min_ms - lease, lease)
}

pub(super) fn configuration(options: &Options) -> Result<Config, Error> {
    let (election_timeout_min, election_timeout_max) = election_timeout_and_lease(options);
    // A heartbeat times out when the next one is due. If the network round trip exceeded the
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
        snapshot_policy: SnapshotPolicy::LogsSinceLast(options.snapshot_entries),
        // `Compaction` controls purging, because openraft would not retain the entries that follow an
        // in-flight snapshot.
        max_in_snapshot_log_to_keep: u64::MAX,
        api_channel_size: Some(limits::API_QUEUE_MAX),
        api_batch_capacity: Some(limits::API_BATCH_MAX),
        // Do not delay proposals for batching. Those that arrive during an fsync share the next one anyway.
        api_batch_linger_ms: Some(0),
        enable_pre_vote: Some(true),
        // A restarted leader would otherwise campaign at once, without a pre-vote, and could depose its
        // successor.
        enable_leader_restore: Some(false),
        // A follower whose disk was reverted no longer has entries that it acknowledged. The leader must stop
        // counting them toward a quorum, and send them again.
        allow_log_reversion: Some(true),
        ..Config::default()
    };
    config.validate().map_err(|error| Error::Options { option: "timing", detail: error.to_string() })
}
