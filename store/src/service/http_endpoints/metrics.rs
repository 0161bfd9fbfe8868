//! The Prometheus metrics served at `/metrics`. Metrics with an etcd equivalent use etcd's name; the others
//! start with `kontiki_`.

use prometheus_text::{Format, Kind, Page};
use raft::MemberId;
use raft::metrics::{PeerSample, Reachability};
use tonic::Code;

use super::super::{ETCD_CLUSTER_VERSION, ETCD_VERSION};
use crate::member::Handle;
use crate::metrics::OPS;
use crate::metrics::calls::{CODES, Calls, Method};
use crate::metrics::process::Process;
use crate::process::stderr;
use crate::watch::History;

/// A metric's name, help text and value.
type Row = (&'static str, &'static str, f64);

/// Renders all metrics of a member.
pub fn text(handle: &Handle, calls: &Calls, format: Format) -> String {
    let (mut page, process) = (Page::new(format), Process::now());
    for (kind, rows) in [
        (Kind::Gauge, raft_gauges(handle)),
        (Kind::Gauge, state_gauges(handle, calls)),
        (Kind::Gauge, process_gauges(&process)),
        (Kind::Counter, counters(handle, calls, &process)),
    ] {
        for (name, help, value) in rows {
            page.family(name, kind, help).value(&[], value);
        }
    }
    identity(handle, &mut page);
    durations(handle, &mut page);
    peers(handle, &mut page);
    methods(calls, &mut page);
    health_checks(calls, &mut page);
    page.end()
}

fn flag(is: bool) -> f64 {
    f64::from(u8::from(is))
}

fn raft_gauges(handle: &Handle) -> Vec<Row> {
    let status = handle.raft().status();
    let learner = status.members.get(&status.id).is_some_and(|(_, voter)| !voter);
    vec![
        ("etcd_server_has_leader", "Whether a leader is known", flag(status.leader.is_some())),
        (
            "etcd_server_is_leader",
            "Whether this member is the leader",
            flag(status.leader == Some(status.id)),
        ),
        ("etcd_server_is_learner", "Whether this member is a learner", flag(learner)),
        (
            "etcd_server_proposals_committed_total",
            "Index of the last committed log entry",
            status.committed.0 as f64,
        ),
        (
            "etcd_server_proposals_applied_total",
            "Index of the last applied log entry",
            status.applied.0 as f64,
        ),
        (
            "etcd_server_proposals_pending",
            "Number of pending proposals on this member",
            handle.raft().proposals_pending() as f64,
        ),
        (
            "etcd_disk_wal_write_bytes_total",
            "Total bytes written to the Raft log",
            handle.raft().metrics().written_bytes() as f64,
        ),
        ("kontiki_raft_term", "Current Raft term", status.term.0 as f64),
        ("kontiki_raft_log_purged_index", "Index of the last purged log entry", status.purged_index.0 as f64),
        ("kontiki_raft_members", "Number of members, including learners", status.members.len() as f64),
    ]
}

fn state_gauges(handle: &Handle, calls: &Calls) -> Vec<Row> {
    let machine = handle.machine();
    let (revisions, size, metrics) =
        (machine.revisions(), machine.engine().size_bytes() as f64, machine.metrics());
    vec![
        (
            "etcd_server_quota_backend_bytes",
            "Maximum database size that the disk allows, in bytes",
            handle.maintenance().quota_bytes() as f64,
        ),
        ("etcd_debugging_auth_revision", "Current auth revision", machine.auth().state().revision as f64),
        ("etcd_debugging_mvcc_current_revision", "Current store revision", revisions.current as f64),
        ("etcd_debugging_mvcc_compact_revision", "The oldest readable revision", revisions.compacted as f64),
        (
            "etcd_debugging_mvcc_db_compaction_last",
            "Unix time of the last removal of compacted revisions; 0 if none since startup",
            (metrics.scrubbed_unix_ms() / 1000) as f64,
        ),
        (
            "etcd_debugging_mvcc_total_put_size_in_bytes",
            "Total bytes of keys and values written",
            metrics.put_bytes.get() as f64,
        ),
        ("etcd_mvcc_db_total_size_in_bytes", "Database size on disk in bytes", size),
        ("etcd_mvcc_db_total_size_in_use_in_bytes", "Database size on disk in bytes", size),
        ("etcd_debugging_mvcc_watch_stream_total", "Open watch streams", watch_streams(calls)),
        ("etcd_debugging_mvcc_watcher_total", "Open watches", machine.hub().watchers() as f64),
        (
            "etcd_debugging_mvcc_slow_watcher_total",
            "Watches that are catching up from history",
            machine.hub().slow() as f64,
        ),
        (
            "kontiki_no_space",
            "Whether writes are refused because the disk is nearly full",
            flag(handle.maintenance().no_space()),
        ),
        ("kontiki_store_level", "Current cluster feature level; see Upgrades", f64::from(machine.level().0)),
    ]
}

fn watch_streams(calls: &Calls) -> f64 {
    calls.method("/etcdserverpb.Watch/Watch").map_or(0, |watch| watch.open()) as f64
}

fn process_gauges(process: &Process) -> Vec<Row> {
    vec![
        ("process_resident_memory_bytes", "Resident memory", process.resident_bytes),
        ("process_virtual_memory_bytes", "Virtual memory", process.virtual_bytes),
        ("process_virtual_memory_max_bytes", "Virtual memory limit", process.virtual_bytes_max),
        (
            "process_start_time_seconds",
            "Process start time in seconds since the Unix epoch",
            process.started_unix_s,
        ),
        ("process_open_fds", "Open files", process.open_files),
        ("process_max_fds", "Open file limit", process.open_files_max),
        ("os_fd_used", "Open files", process.open_files),
        ("os_fd_limit", "Open file limit", process.open_files_max),
    ]
}

fn counters(handle: &Handle, calls: &Calls, process: &Process) -> Vec<Row> {
    let (raft, metrics) = (handle.raft().metrics(), handle.machine().metrics());
    let rows = [
        ("etcd_server_leader_changes_seen_total", "Number of leader changes seen", raft.leader_changes()),
        ("etcd_server_proposals_failed_total", "Failed proposals on this member", raft.proposals_failed()),
        (
            "etcd_server_heartbeat_send_failures_total",
            "Heartbeats that this member sent late as the leader",
            raft.late_heartbeats(),
        ),
        (
            "etcd_server_slow_apply_total",
            "Batches that took longer to apply than --warning-apply-duration",
            metrics.slow_applies.get(),
        ),
        (
            "etcd_server_slow_read_indexes_total",
            "Read index rounds not confirmed by a quorum in time",
            raft.reads_failed(),
        ),
        ("etcd_server_read_indexes_failed_total", "Failed read index rounds", raft.reads_failed()),
        ("etcd_server_health_success", "Successful /health checks", calls.healthy.get()),
        ("etcd_server_health_failures", "Failed /health checks", calls.unhealthy.get()),
        ("etcd_mvcc_range_total", "Range reads, including those in transactions", metrics.ranges.get()),
        ("etcd_mvcc_put_total", "Puts applied", metrics.puts.get()),
        ("etcd_mvcc_delete_total", "Keys deleted", metrics.deletes.get()),
        ("etcd_mvcc_txn_total", "Transactions with more than one operation", metrics.txns.get()),
        (
            "etcd_debugging_mvcc_db_compaction_keys_total",
            "Key versions removed after compaction",
            metrics.scrubbed_versions.get(),
        ),
        ("etcd_debugging_mvcc_events_total", "Changes sent to watchers", metrics.events.get()),
        ("etcd_debugging_lease_granted_total", "Leases granted", metrics.leases_granted.get()),
        ("etcd_debugging_lease_revoked_total", "Leases revoked", metrics.leases_revoked.get()),
        ("etcd_debugging_lease_renewed_total", "Leases renewed", metrics.leases_renewed.get()),
        ("etcd_debugging_server_lease_expired_total", "Leases expired", metrics.leases_expired.get()),
        (
            "etcd_network_client_grpc_received_bytes_total",
            "Bytes of messages from clients",
            calls.received_bytes.get(),
        ),
        ("etcd_network_client_grpc_sent_bytes_total", "Bytes of messages to clients", calls.sent_bytes.get()),
        (
            "kontiki_log_lines_left_out_total",
            "Log lines dropped because stderr was not read in time",
            stderr::dropped_lines(),
        ),
    ];
    let cpu = ("process_cpu_seconds_total", "User and system CPU time", process.cpu_s);
    rows.into_iter().map(|(name, help, count)| (name, help, count as f64)).chain([cpu]).collect()
}

/// Writes the info metrics, whose value is always 1 and whose label carries the information.
fn identity(handle: &Handle, page: &mut Page) {
    let id = handle.member_id().to_string();
    for (name, label, help, value) in [
        ("etcd_server_id", "server_id", "ID of this member", id.as_str()),
        ("etcd_server_version", "server_version", "etcd API version of this member", ETCD_VERSION),
        ("etcd_cluster_version", "cluster_version", "etcd API version of the cluster", ETCD_CLUSTER_VERSION),
    ] {
        page.family(name, Kind::Gauge, help).value(&[(label, value)], 1.0);
    }
}

fn health_checks(calls: &Calls, page: &mut Page) {
    let checks = calls.checks.lock().clone();
    let mut latest =
        page.family("etcd_server_healthcheck", Kind::Gauge, "Whether a health check last passed");
    for (&(endpoint, name), results) in &checks {
        latest.value(&[("name", name), ("type", endpoint)], flag(results.is_passing));
    }
    let mut runs = page.family("etcd_server_healthchecks_total", Kind::Counter, "Health checks, by result");
    for (&(endpoint, name), results) in &checks {
        for (status, count) in [("error", results.errors), ("success", results.successes)] {
            runs.value(&[("name", name), ("status", status), ("type", endpoint)], count as f64);
        }
    }
}

fn durations(handle: &Handle, page: &mut Page) {
    let (raft, metrics) = (handle.raft().metrics(), handle.machine().metrics());
    for (name, help, histogram) in [
        (
            "etcd_disk_wal_fsync_duration_seconds",
            "Latency of Raft log writes, including fsync.",
            &raft.syncs().histogram,
        ),
        (
            "etcd_disk_wal_write_duration_seconds",
            "Latency of Raft log writes, excluding fsync.",
            raft.writes(),
        ),
        (
            "etcd_disk_backend_commit_duration_seconds",
            "Latency of writing a batch to the storage engine.",
            &metrics.commits.histogram,
        ),
        (
            "kontiki_apply_duration_seconds",
            "Latency of applying a batch of commands.",
            &metrics.applies.histogram,
        ),
    ] {
        let sample = histogram.distribution();
        page.family(name, Kind::Histogram, help).histogram(&[], &sample.buckets, sample.sum_s);
    }
    let mut scrubs = metrics.scrubs.distribution();
    scrubs.sum_s *= 1e3;
    scrubs.buckets.iter_mut().for_each(|(bound, _)| *bound *= 1e3);
    let (name, help) = (
        "etcd_debugging_mvcc_db_compaction_total_duration_milliseconds",
        "Time spent removing compacted revisions.",
    );
    page.family(name, Kind::Histogram, help).histogram(&[], &scrubs.buckets, scrubs.sum_s);
    let (name, help) = (
        "etcd_server_apply_duration_seconds",
        "Per-command share of a batch's apply time, excluding the engine write.",
    );
    let mut family = page.family(name, Kind::Histogram, help);
    for (op, outcomes) in OPS.iter().zip(&metrics.ops) {
        for (success, histogram) in ["false", "true"].iter().zip(outcomes) {
            let sample = histogram.distribution();
            if sample.count > 0 {
                family.histogram(
                    &[("op", op), ("success", success), ("version", "v3")],
                    &sample.buckets,
                    sample.sum_s,
                );
            }
        }
    }
}

/// Writes peer connection metrics, labeled by member ID.
fn peers(handle: &Handle, page: &mut Page) {
    let own = handle.member_id().to_string();
    let members = handle.raft().status().members;
    let peers = handle.raft().metrics().peers();
    let is_other = |(id, _): &(MemberId, PeerSample)| *id != handle.member_id() && members.contains_key(id);
    let peers: Vec<(String, PeerSample)> =
        peers.into_iter().filter(is_other).map(|(id, sample)| (id.to_string(), sample)).collect();

    let mut family =
        page.family("etcd_network_known_peers", Kind::Gauge, "Known members, including this one");
    for id in members.keys() {
        family.value(&[("Local", &own), ("Remote", &id.to_string())], 1.0);
    }
    let (name, help) = (
        "etcd_network_active_peers",
        "Whether a peer is reachable; the leader reports all peers, a follower only the leader",
    );
    let mut family = page.family(name, Kind::Gauge, help);
    for (id, sample) in peers.iter().filter(|(_, sample)| sample.reachability != Reachability::Unknown) {
        let responses = flag(sample.reachability == Reachability::Reachable);
        family.value(&[("Local", &own), ("Remote", id)], responses);
    }
    let (name, help) = ("etcd_network_disconnected_peers_total", "Number of times a peer became unreachable");
    let mut family = page.family(name, Kind::Counter, help);
    for (id, sample) in &peers {
        family.value(&[("Local", &own), ("Remote", id)], sample.losses as f64);
    }
    type Count = fn(&PeerSample) -> u64;
    let rows: [(&str, &str, &str, Count); 3] = [
        ("etcd_network_peer_sent_bytes_total", "To", "Bytes of messages to a member", |sample| {
            sample.sent_bytes
        }),
        ("etcd_network_peer_received_bytes_total", "From", "Bytes of messages from a member", |sample| {
            sample.received_bytes
        }),
        (
            "etcd_network_peer_sent_failures_total",
            "To",
            "Messages to a peer that were not delivered or got no response",
            |sample| sample.failures,
        ),
    ];
    for (name, label, help, count) in rows {
        let mut family = page.family(name, Kind::Counter, help);
        for (id, sample) in &peers {
            family.value(&[(label, id)], count(sample) as f64);
        }
    }
    let (name, help) =
        ("etcd_network_peer_round_trip_time_seconds", "Heartbeat round-trip time, measured on the leader.");
    let mut family = page.family(name, Kind::Histogram, help);
    for (id, sample) in &peers {
        family.histogram(&[("To", id)], &sample.round_trips.buckets, sample.round_trips.sum_s);
    }
}

fn methods(calls: &Calls, page: &mut Page) {
    type Count = fn(&Method) -> u64;
    let methods = calls.methods();
    fn labels(method: &Method) -> [(&str, &str); 3] {
        [("grpc_method", &method.name), ("grpc_service", &method.service), ("grpc_type", method.kind)]
    }
    let families: [(&str, &str, Count); 3] = [
        ("grpc_server_started_total", "Calls started", |method| method.started.get()),
        ("grpc_server_msg_received_total", "Messages from clients", |method| method.received.get()),
        ("grpc_server_msg_sent_total", "Messages to clients", |method| method.sent.get()),
    ];
    for (name, help, count) in families {
        let mut family = page.family(name, Kind::Counter, help);
        for method in &methods {
            family.value(&labels(method), count(method) as f64);
        }
    }
    let mut family =
        page.family("grpc_server_handled_total", Kind::Counter, "Calls completed, by status code");
    for method in &methods {
        for code in 0..CODES {
            let count = method.handled[code].get();
            if count == 0 && code != 0 {
                continue;
            }
            let [name, service, kind] = labels(method);
            family.value(&[("grpc_code", code_name(code)), name, service, kind], count as f64);
        }
    }
    let (name, help) = ("grpc_server_handling_seconds", "Call duration");
    let mut family = page.family(name, Kind::Histogram, help);
    for method in &methods {
        let sample = method.handling.distribution();
        // Omit empty histograms, because most methods are never called.
        if sample.count > 0 {
            family.histogram(&labels(method), &sample.buckets, sample.sum_s);
        }
    }
}

/// Returns the name of a gRPC status code as Go spells it.
fn code_name(code: usize) -> &'static str {
    match Code::from_i32(i32::try_from(code).unwrap_or_default()) {
        Code::Ok => "OK",
        Code::Cancelled => "Canceled",
        Code::Unknown => "Unknown",
        Code::InvalidArgument => "InvalidArgument",
        Code::DeadlineExceeded => "DeadlineExceeded",
        Code::NotFound => "NotFound",
        Code::AlreadyExists => "AlreadyExists",
        Code::PermissionDenied => "PermissionDenied",
        Code::ResourceExhausted => "ResourceExhausted",
        Code::FailedPrecondition => "FailedPrecondition",
        Code::Aborted => "Aborted",
        Code::OutOfRange => "OutOfRange",
        Code::Unimplemented => "Unimplemented",
        Code::Internal => "Internal",
        Code::Unavailable => "Unavailable",
        Code::DataLoss => "DataLoss",
        Code::Unauthenticated => "Unauthenticated",
    }
}
