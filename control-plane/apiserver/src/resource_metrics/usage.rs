//! Computes node and pod usage from two samples, without I/O.

use std::{sync::Arc, time::Duration};

use api::quantity::Quantity;
use jiff::Timestamp;
use serde_json::{Value, json};

use super::exposition::{Point, Sample};

/// Minimum container age for computing usage since the container's start time, as in metrics-server. Usage in
/// the first few seconds is not representative.
const FRESH_MS_MIN: i64 = 10_000;

/// Two consecutive samples of a node.
#[derive(Clone, Debug)]
pub(super) struct Window {
    pub(super) before: Arc<Sample>,
    pub(super) last: Arc<Sample>,
}

/// Resource usage between two samples.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Usage {
    cpu_nanos: i64,
    memory_bytes: i64,
    from_ms: i64,
    until_ms: i64,
}

impl Window {
    /// Returns `NodeMetrics` without metadata.
    pub(super) fn of_node(&self) -> Option<Value> {
        let used = between(Some(&self.before.node), &self.last.node)?;
        Some(object("NodeMetrics", used, "usage", used.usage()))
    }

    /// Returns `PodMetrics` without metadata, or `None` unless all of the pod's containers have usable
    /// samples.
    pub(super) fn of_pod(&self, namespace: &str, name: &str) -> Option<Value> {
        let pod = (namespace.to_owned(), name.to_owned());
        let (before, last) = (self.before.pods.get(&pod), self.last.pods.get(&pod)?);
        let mut earliest: Option<Usage> = None;
        let mut containers = Vec::with_capacity(last.len());
        for (container, point) in last {
            let used = between(before.and_then(|before| before.get(container)), point)?;
            containers.push(json!({"name": container, "usage": used.usage()}));
            earliest = earliest.filter(|earliest| earliest.until_ms <= used.until_ms).or(Some(used));
        }
        Some(object("PodMetrics", earliest?, "containers", containers.into()))
    }
}

impl Usage {
    fn usage(self) -> Value {
        let (cpu, memory) = (Quantity::from_nanos(self.cpu_nanos), Quantity::from_bytes(self.memory_bytes));
        json!({"cpu": cpu.to_string(), "memory": memory.to_string()})
    }
}

fn object(kind: &str, used: Usage, field: &str, value: Value) -> Value {
    json!({"kind": kind, "timestamp": time(used.until_ms),
        "window": go_duration::format(Duration::from_millis(used.until_ms.abs_diff(used.from_ms))), field: value})
}

fn between(before: Option<&Point>, last: &Point) -> Option<Usage> {
    let (from_ms, cpu_before) = match before.filter(|before| before.started_ms == last.started_ms) {
        Some(before) if before.cpu_seconds <= last.cpu_seconds => (before.at_ms, before.cpu_seconds),
        Some(_) => return None,
        // The container started after the previous sample, so measure from its start.
        None if last.at_ms - last.started_ms >= FRESH_MS_MIN => (last.started_ms, 0.0),
        None => return None,
    };
    if from_ms <= 0 || last.at_ms <= from_ms {
        return None;
    }
    let seconds = (last.at_ms - from_ms) as f64 / 1000.0;
    Some(Usage {
        cpu_nanos: ((last.cpu_seconds - cpu_before) / seconds * 1e9).round() as i64,
        memory_bytes: last.memory_bytes as i64,
        from_ms,
        until_ms: last.at_ms,
    })
}

/// Formats Unix milliseconds as an API timestamp.
pub(super) fn time(ms: i64) -> String {
    Timestamp::from_millisecond(ms).unwrap_or_default().strftime("%Y-%m-%dT%H:%M:%SZ").to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn point(started_ms: i64, at_ms: i64, cpu_seconds: f64) -> Point {
        Point { at_ms, started_ms, cpu_seconds, memory_bytes: 2048.0 }
    }

    #[test]
    fn cpu_is_a_rate_between_two_samples() {
        let old = point(1, 20_000, 5.0);
        let used =
            |cpu_nanos, from_ms, until_ms| Some(Usage { cpu_nanos, memory_bytes: 2048, from_ms, until_ms });
        let table = [
            ("steady", Some(&old), point(1, 30_000, 7.5), used(250_000_000, 20_000, 30_000)),
            ("no time has passed", Some(&old), point(1, 20_000, 5.0), None),
            ("the counter went back", Some(&old), point(1, 30_000, 1.0), None),
            (
                "restarted long enough ago",
                Some(&old),
                point(25_000, 35_000, 1.0),
                used(100_000_000, 25_000, 35_000),
            ),
            ("restarted just now", Some(&old), point(25_000, 30_000, 1.0), None),
            ("new", None, point(10_000, 30_000, 1.0), used(50_000_000, 10_000, 30_000)),
        ];
        for (what, before, last, expect) in table {
            assert_eq!(between(before, &last), expect, "{what}");
        }
    }

    #[test]
    fn pod_metrics_require_samples_for_all_containers() {
        let sample = |at_ms: i64, containers: &[(&str, f64)]| {
            let points = containers.iter().map(|(name, cpu)| ((*name).to_owned(), point(1, at_ms, *cpu)));
            let pods = [(("ns".to_owned(), "p".to_owned()), points.collect())].into();
            Arc::new(Sample { node: point(0, at_ms, 1.0), pods })
        };
        let (before, last) =
            (sample(10_000, &[("a", 1.0), ("b", 2.0)]), sample(75_250, &[("a", 1.0), ("b", 67.25)]));
        let window = Window { before, last };
        let expect = json!({"kind": "PodMetrics",
            "timestamp": "1970-01-01T00:01:15Z", "window": "1m5.25s", "containers": [
                {"name": "a", "usage": {"cpu": "0", "memory": "2Ki"}},
                {"name": "b", "usage": {"cpu": "1", "memory": "2Ki"}}]});
        assert_eq!(window.of_pod("ns", "p"), Some(expect));
        assert_eq!(window.of_pod("ns", "other"), None);
        assert_eq!(window.of_node().unwrap()["usage"], json!({"cpu": "0", "memory": "2Ki"}));
        let stopped = Window { before: sample(10_000, &[("a", 1.0)]), last: sample(10_000, &[("a", 1.0)]) };
        assert_eq!(stopped.of_pod("ns", "p"), None);
    }
}
