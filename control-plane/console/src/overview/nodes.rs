//! Node status and usage, and rules for nearly full disks and volumes.

use api::quantity::Quantity;
use serde::Serialize;

use super::{
    limits::FULL_PERCENT,
    object::{Object, text, time},
    problem::{Kind, Problem, Reference, Severity},
};

/// Usage and capacity of a resource, in cores, bytes or pods.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct Gauge {
    /// The amount in use, or `None` if it was not measured.
    pub used: Option<f64>,
    /// The total amount, or 0 if unknown.
    pub capacity: f64,
}

impl Gauge {
    pub(super) fn percent(self) -> f64 {
        self.used.filter(|_| self.capacity > 0.0).map_or(0.0, |used| 100.0 * used / self.capacity)
    }
}

/// A row in the node table.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Node {
    pub(super) name: String,
    pub(super) ready: bool,
    pub(super) cordoned: bool,
    pub(super) pods: Gauge,
    pub(super) cpu: Gauge,
    pub(super) memory: Gauge,
    pub(super) disk: Gauge,
}

impl Node {
    /// Builds a row without usage metrics.
    pub(super) fn of(node: &Object, pods: usize) -> Self {
        let gauge = |resource: &str| {
            let capacity = text(&node.status["capacity"][resource]).parse::<Quantity>();
            Gauge { used: None, capacity: capacity.map_or(0.0, Quantity::approximate) }
        };
        Self {
            name: node.metadata.name.clone(),
            ready: node.condition("Ready", "True").is_some(),
            cordoned: node.spec.unschedulable,
            pods: Gauge { used: Some(pods as f64), ..gauge("pods") },
            cpu: gauge("cpu"),
            memory: gauge("memory"),
            disk: Gauge::default(),
        }
    }
}

/// Returns a node's most severe problem, if any.
pub(super) fn problem(node: &Object, disk: Gauge) -> Option<Problem> {
    let object = node.reference(Kind::NODE);
    let conditions = [
        ("Ready", "False", "NodeNotReady", "is not ready"),
        ("Ready", "Unknown", "NodeNotReady", "is not responding"),
        ("DiskPressure", "True", "DiskFull", "has a full disk and is evicting pods"),
        ("MemoryPressure", "True", "NodePressure", "is low on memory and is evicting pods"),
        ("PIDPressure", "True", "NodePressure", "is low on process IDs and is evicting pods"),
    ];
    let found = conditions.into_iter().find_map(|(kind, status, reason, verb)| {
        let condition = node.condition(kind, status)?;
        let problem = Problem::of(object.clone(), Severity::Critical, reason, format!("{object} {verb}."));
        let wait =
            if kind == "Ready" { "" } else { "; by default, this clears five minutes after its cause" };
        let cause = format!("{}{wait}", text(&condition["message"]));
        Some(problem.because(&cause).since(time(&condition["lastTransitionTime"])))
    });
    found.or_else(|| disk_usage_problem(object, disk))
}

/// Reports a node's disk or a claim's volume if it is nearly full.
pub(super) fn disk_usage_problem(object: Reference, space: Gauge) -> Option<Problem> {
    let percent = space.percent();
    if percent < FULL_PERCENT.0 {
        return None;
    }
    let severity = if percent < FULL_PERCENT.1 { Severity::Warning } else { Severity::Critical };
    let (reason, what) =
        if object.kind == Kind::NODE.any() { ("DiskFull", "disk") } else { ("VolumeFull", "volume") };
    let summary = format!("The {what} of {object} is {:.0} % full.", percent.floor());
    let size_mib = space.capacity / f64::from(1 << 20);
    let cause = format!("It has a capacity of {size_mib:.0} MiB and is running out of space or inodes.");
    Some(Problem::of(object, severity, reason, summary).because(&cause))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_node_reports_its_most_severe_problem() {
        for (ready, pressure, used, expected) in [
            ("True", "False", None, ""),
            ("True", "False", Some(89.0), ""),
            ("True", "False", Some(91.5), "The disk of Node a is 91 % full."),
            ("True", "True", Some(99.0), "Node a has a full disk and is evicting pods."),
            ("Unknown", "True", None, "Node a is not responding."),
        ] {
            let conditions =
                json!([{"type": "DiskPressure", "status": pressure}, {"type": "Ready", "status": ready}]);
            let node = Object::of(json!({"metadata": {"name": "a"}, "status": {"conditions": conditions}}));
            let found = problem(&node, Gauge { used, capacity: 100.0 });
            assert_eq!(found.map(|problem| problem.summary).unwrap_or_default(), expected);
        }
    }

    #[test]
    fn a_volume_of_unknown_size_is_not_full() {
        let of =
            |capacity| disk_usage_problem(Kind::CLAIM.named("n", "c"), Gauge { used: Some(98.0), capacity });
        assert_eq!(of(0.0), None);
        assert_eq!(of(100.0).unwrap().severity, Severity::Critical);
    }
}
