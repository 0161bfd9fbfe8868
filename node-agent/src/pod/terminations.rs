//! Counts terminated containers for the kubelet's `terminated_containers_total` metric.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::{ContainerStateTerminated, ContainerStatus, PodStatus};
use parking_lot::Mutex;

use crate::limits;

/// Metric label values: container type, exit code and termination reason.
pub type Series = (&'static str, i32, String);

/// Container termination counts, by label set.
#[derive(Debug, Default)]
pub struct Terminations(Mutex<BTreeMap<Series, u64>>);

impl Terminations {
    /// Counts the terminations that are in `after` but not in `before`.
    pub fn count(&self, before: &PodStatus, after: &PodStatus) {
        for (kind, before, after) in [
            ("init_container", &before.init_container_statuses, &after.init_container_statuses),
            ("container", &before.container_statuses, &after.container_statuses),
            (
                "ephemeral_container",
                &before.ephemeral_container_statuses,
                &after.ephemeral_container_statuses,
            ),
        ] {
            let known: BTreeSet<_> = latest_terminations(before).map(|end| &end.container_id).collect();
            for end in latest_terminations(after).filter(|end| !known.contains(&end.container_id)) {
                let series = (kind, end.exit_code, end.reason.clone().unwrap_or_default());
                let mut counters = self.0.lock();
                if counters.len() < limits::TERMINATION_SERIES_MAX || counters.contains_key(&series) {
                    *counters.entry(series).or_default() += 1;
                }
            }
        }
    }

    /// All counters.
    pub fn all(&self) -> BTreeMap<Series, u64> {
        self.0.lock().clone()
    }
}

/// Returns each container's latest termination, from `state` or else from `lastState`. After an immediate
/// restart, the termination appears only in `lastState`. An older termination can also reappear there.
fn latest_terminations(
    rows: &Option<Vec<ContainerStatus>>,
) -> impl Iterator<Item = &ContainerStateTerminated> {
    let rows = rows.iter().flatten();
    rows.filter_map(|row| row.state.iter().chain(&row.last_state).find_map(|state| state.terminated.as_ref()))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn each_termination_is_counted_once() {
        let status = |(state, last): (Option<&str>, Option<&str>)| -> PodStatus {
            let end =
                |id: &str| json!({"terminated": {"containerID": id, "exitCode": 139, "reason": "Error"}});
            let row = json!({"name": "c", "state": state.map(end), "lastState": last.map(end)});
            serde_json::from_value(json!({"containerStatuses": [row]})).unwrap()
        };
        let (a, b) = (Some("a"), Some("b"));
        let history = [(None, None), (a, None), (None, a), (None, b), (b, a), (None, b)].map(status);
        let terminations = Terminations::default();
        history.windows(2).for_each(|pair| terminations.count(&pair[0], &pair[1]));
        assert_eq!(terminations.all(), [(("container", 139, "Error".to_owned()), 2)].into());
    }
}
