//! The metrics of the store benchmark, with their goals and floors (hardware and gRPC baselines).

use crate::figures::{Goal, Row};

/// A metric in the store benchmark's result table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Figure {
    /// Server CPU per put with 1,000 clients.
    PutCpu,
    /// Puts per second, with the server and the load generator on one core each.
    PutRate,
    /// Puts per second, measured with etcd's benchmark tool.
    ForeignPutRate,
    /// Median put latency with a single client.
    PutAlone,
    /// Fsyncs per 1,000 puts.
    Syncs,
    /// The ratio of put throughput on disk to that on tmpfs, where fsync is free.
    Durability,
    /// CPU per linearizable read.
    LinearizableCpu,
    /// CPU per serializable read.
    SerializableCpu,
    /// The ratio of linearizable to serializable read throughput.
    ReadParity,
    /// CPU per Kubernetes-style transaction.
    TxnCpu,
    /// CPU per transaction on an embedded store, compared with etcd over gRPC.
    InProcessTxnCpu,
    /// CPU per delivered event.
    WatchCpu,
    /// P99 latency from put to event delivery.
    WatchDelay,
    /// Bytes per watcher.
    WatcherBytes,
    /// Anonymous memory with the data set loaded.
    DataAnonymous,
    /// File-backed memory with the data set loaded.
    DataFile,
    /// Anonymous memory of a freshly started member.
    IdleAnonymous,
    /// File-backed memory of a freshly started member.
    IdleFile,
    /// Time from startup to the first successful read.
    FirstRead,
    /// Time from kill -9 to the first successful read, with a data set.
    Restart,
    /// CPU per keep-alive.
    KeepAliveCpu,
    /// The ratio of p99 put latency during mass lease expiry to that before it.
    Expiry,
    /// The ratio of p99 put latency with a large data set to that with a small one.
    LargeData,
    /// Process memory with the large data set.
    LargeMemory,
    /// Bytes written by the process per byte of keys and values.
    WriteAmplification,
    /// Memory growth during a full range read.
    RangeMemory,
    /// Puts per second on three members.
    ThreePutRate,
    /// CPU per put, summed over three members.
    ThreePutCpu,
    /// The ratio of put throughput with 16,000 clients to that with 1,000.
    Overload,
}

/// Baseline costs, measured with a no-op gRPC server.
#[derive(Clone, Copy, Debug)]
pub struct Floors {
    /// CPU per no-op call with many clients, in microseconds.
    pub call_us: f64,
    /// CPU per no-op call with the client count of the read benchmarks, in microseconds.
    pub read_us: f64,
    /// CPU per echoed stream message, in microseconds.
    pub keep_alive_us: f64,
    /// CPU per forwarded watch event, in microseconds.
    pub event_us: f64,
    /// The median latency of a single client's no-op call plus that of an fsync, in milliseconds.
    pub alone_ms: f64,
}

/// Returns the table rows in order: metric, target ID, description, unit, goal and floor.
pub fn rows(floors: Floors) -> [Row<Figure>; 29] {
    use Goal::{AtLeast, AtMost, OwnAtLeast, OwnAtMost};
    let Floors { call_us, read_us, keep_alive_us, event_us, alone_ms } = floors;
    [
        (Figure::PutCpu, "put-cpu", "CPU per put, 1000 clients", "us", AtMost(0.45), Some(call_us)),
        (Figure::PutRate, "put-rate", "puts, 1000 clients", "/s", AtLeast(2.2), None),
        (Figure::ForeignPutRate, "etcd-tool", "puts by etcd's own tool", "/s", AtLeast(1.7), None),
        (Figure::PutAlone, "put-latency", "put p50, 1 client", "ms", AtMost(0.5), Some(alone_ms)),
        (Figure::Syncs, "syncs", "syncs per 1000 puts, 1000 clients", "", OwnAtMost(20.0), None),
        (Figure::Durability, "syncs", "puts on disk / puts in memory", "", OwnAtLeast(0.8), None),
        (Figure::LinearizableCpu, "reads", "CPU per linearizable read", "us", AtMost(0.6), Some(read_us)),
        (Figure::SerializableCpu, "reads", "CPU per serializable read", "us", AtMost(0.6), Some(read_us)),
        (Figure::ReadParity, "read-parity", "linearizable / serializable", "", OwnAtLeast(0.85), None),
        (Figure::TxnCpu, "txn", "CPU per Kubernetes-shaped txn", "us", AtMost(0.4), Some(call_us)),
        (Figure::InProcessTxnCpu, "in-process", "CPU per in-process txn", "us", AtMost(0.15), None),
        (Figure::WatchCpu, "events", "CPU per delivered event", "us", AtMost(0.3), Some(event_us)),
        (Figure::WatchDelay, "events", "p99 from put to delivery", "ms", AtMost(0.5), None),
        (Figure::WatcherBytes, "watchers", "memory per watcher", "B", AtMost(0.25), None),
        (Figure::DataAnonymous, "data-memory", "anonymous memory with data", "MB", AtMost(0.6), None),
        (Figure::DataFile, "data-memory", "file-backed memory with data", "MB", AtMost(0.6), None),
        (Figure::IdleAnonymous, "startup", "anonymous memory when empty", "MB", AtMost(1.0), None),
        (Figure::IdleFile, "startup", "file-backed memory when empty", "MB", AtMost(1.0), None),
        (Figure::FirstRead, "startup", "start to first read", "ms", AtMost(0.1), None),
        (Figure::Restart, "startup", "kill -9 to first read, with data", "ms", AtMost(0.3), None),
        (Figure::KeepAliveCpu, "leases", "CPU per keep-alive", "us", AtMost(0.4), Some(keep_alive_us)),
        (Figure::Expiry, "leases", "put p99 while leases expire/before", "", OwnAtMost(2.0), None),
        (Figure::LargeData, "large-data", "put p99 large/small data set", "", OwnAtMost(1.5), None),
        (Figure::LargeMemory, "large-data", "memory with the large data set", "MB", OwnAtMost(1000.0), None),
        (Figure::WriteAmplification, "amplification", "bytes written per user byte", "", AtMost(0.6), None),
        (Figure::RangeMemory, "full-range", "memory for a full range read", "MB", AtMost(0.1), None),
        (Figure::ThreePutRate, "replication", "puts on 3 members", "/s", AtLeast(2.0), None),
        (Figure::ThreePutCpu, "replication", "CPU per put, 3 members", "us", AtMost(0.45), Some(call_us)),
        (Figure::Overload, "overload", "puts, 16000 / 1000 clients", "", OwnAtLeast(0.8), None),
    ]
    .map(|(figure, target, what, unit, goal, floor)| Row { figure, target, what, unit, goal, floor })
}

/// The results of the store benchmark.
pub type Figures = crate::figures::Figures<Figure>;

#[cfg(test)]
mod tests {
    use super::*;

    const FLOORS: Floors =
        Floors { call_us: 10.0, read_us: 12.0, keep_alive_us: 11.0, event_us: 1.0, alone_ms: 0.1 };

    #[test]
    fn a_row_shows_the_median_of_pairs_and_whether_the_goal_is_met() {
        let mut figures = Figures::default();
        for (ours, theirs) in [(20.0, 40.0), (30.0, 100.0), (40.0, 100.0)] {
            figures.note(Figure::PutCpu, 0, ours);
            figures.note(Figure::PutCpu, 1, theirs);
        }
        let text = figures.table_of(Some("etcd"), &rows(FLOORS)).to_string();
        let row = text.lines().nth(1).unwrap();
        for part in ["put-cpu", "30.0 us", "100 us", "3.00", "0.40 (0.30-0.50)", "<= 0.45", "yes"] {
            assert!(row.contains(part), "no {part:?} in {row}");
        }
    }

    #[test]
    fn without_a_peer_only_own_goals_are_judged() {
        let mut figures = Figures::default();
        figures.note(Figure::PutCpu, 0, 20.0);
        figures.note(Figure::Syncs, 0, 21.0);
        let text = figures.table_of(None, &rows(FLOORS)).to_string();
        let ends = |line: usize| text.lines().nth(line).unwrap().trim_end().to_owned();
        assert!(ends(1).ends_with("<= 0.45"), "{text}");
        assert!(ends(2).ends_with("no"), "{text}");
    }

    #[test]
    fn every_figure_is_in_the_table_once() {
        let listed = rows(FLOORS).map(|row| row.figure);
        let all: std::collections::BTreeSet<Figure> = listed.into_iter().collect();
        assert_eq!(all.len(), listed.len());
        assert!(listed.is_sorted());
    }
}
