//! Computes a Job's backoff after pod failures. Performs no I/O.

use std::{collections::BTreeSet, time::Duration};

use client::refs;
use jiff::Timestamp;
use retry::Policy;

use crate::pods::{self, ContainerStatus, Pod};

/// The backoff after pod failures, as upstream.
const BACKOFF: Policy = Policy::exact(Duration::from_secs(10), Duration::from_secs(600));

/// Returns the remaining backoff in seconds. `last` is the Unix time of the latest failure.
pub(super) fn remaining_s(failures: i32, last: i64, now: Timestamp) -> i64 {
    let Ok(failures @ 1..) = u32::try_from(failures) else { return 0 };
    last.saturating_add_unsigned(BACKOFF.delay(failures).as_secs()).saturating_sub(now.as_second()).max(0)
}

/// The number of failures at which the backoff reaches its maximum.
const FAILURES_MAX: usize = 7;

/// A Job's pod failures since its last success. They are remembered, because a deleted pod disappears as soon
/// as it is counted.
#[derive(Debug, Default)]
pub(super) struct Failures {
    last_success: Option<i64>,
    /// The finish times and UIDs of the latest failed pods.
    latest: BTreeSet<(i64, String)>,
}

impl Failures {
    /// Adds finished pods. A pod may be passed repeatedly.
    pub(super) fn observe<'a>(
        &mut self,
        succeeded: impl Iterator<Item = &'a Pod>,
        failed: impl Iterator<Item = &'a Pod>,
    ) {
        self.last_success = self.last_success.max(succeeded.map(end_of).max());
        for pod in failed {
            if !self.latest.iter().any(|(_, uid)| uid == refs::uid(pod)) {
                self.latest.insert((end_of(pod), refs::uid(pod).to_owned()));
            }
            if self.latest.len() > FAILURES_MAX {
                self.latest.pop_first();
            }
        }
        self.latest.retain(|(end, _)| Some(*end) > self.last_success);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.latest.is_empty()
    }

    /// Returns the remaining backoff in seconds.
    pub(super) fn remaining_s(&self, now: Timestamp) -> i64 {
        self.latest.last().map_or(0, |(last, _)| remaining_s(pods::number(self.latest.len()), *last, now))
    }
}

/// Returns a pod's finish time in Unix seconds: when its last container exited, or else when it became
/// unready, or else when its deletion was requested.
pub(super) fn end_of(pod: &Pod) -> i64 {
    let unready = pods::condition(pod, "Ready").filter(|c| c.status == "False");
    let unready = unready.and_then(|c| c.last_transition_time.as_ref()).map(|t| t.0.as_second());
    let meta = &pod.metadata;
    let deleted = meta.deletion_timestamp.as_ref();
    let deleted =
        deleted.map(|t| t.0.as_second().saturating_sub(meta.deletion_grace_period_seconds.unwrap_or(0)));
    let created = meta.creation_timestamp.as_ref().map_or(0, |t| t.0.as_second());
    last_container(pod).or(unready).or(deleted).unwrap_or(created)
}

/// Returns the time at which the pod's last container exited, in Unix seconds, or `None` if a container has
/// not exited yet. Init containers other than sidecars are ignored, because they exit earlier.
fn last_container(pod: &Pod) -> Option<i64> {
    let all = pod.status.as_ref()?.container_statuses.iter().flatten().chain(pods::sidecar_statuses(pod));
    let end = |c: &ContainerStatus| {
        c.state.as_ref()?.terminated.as_ref()?.finished_at.as_ref().map(|t| t.0.as_second())
    };
    let ends: Option<Vec<i64>> = all.map(end).collect();
    ends?.into_iter().max()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn pod(value: Value) -> Pod {
        serde_json::from_value(value).unwrap()
    }

    #[test]
    fn the_wait_doubles_with_each_failure_since_the_last_success() {
        let at = |(uid, second): (usize, &i64)| {
            pod(
                json!({"metadata": {"uid": uid.to_string(), "creationTimestamp": Timestamp::from_second(*second).unwrap()}}),
            )
        };
        let now = Timestamp::from_second(1000).unwrap();
        let cases: [(&[i64], &[i64], i64); 6] = [
            (&[], &[], 0),
            (&[], &[995], 5),
            (&[], &[900], 0),
            (&[], &[990, 995], 15),
            (&[992], &[990, 995], 5),
            (&[], &[1000; 20], 600),
        ];
        for (succeeded, failed, expect) in cases {
            let (succeeded, failed): (Vec<_>, Vec<_>) =
                (succeeded.iter().enumerate().map(at).collect(), failed.iter().enumerate().map(at).collect());
            let mut failures = Failures::default();
            failures.observe(succeeded.iter(), failed.iter());
            assert_eq!(failures.remaining_s(now), expect, "{failed:?}");
        }
    }

    #[test]
    fn pod_finish_time_is_that_of_its_last_container() {
        let container = |name: &str, end: Option<&str>| {
            let state = end.map_or(
                json!({"running": {}}),
                |at| json!({"terminated": {"exitCode": 1, "finishedAt": at}}),
            );
            json!({"name": name, "image": "", "imageID": "", "ready": false, "restartCount": 0, "state": state})
        };
        let (early, late) = ("1970-01-01T00:00:10Z", "1970-01-01T00:00:20Z");
        let ready =
            json!([{"type": "Ready", "status": "False", "lastTransitionTime": "1970-01-01T00:00:30Z"}]);
        let deleted = json!({"deletionTimestamp": "1970-01-01T00:01:10Z", "deletionGracePeriodSeconds": 30});
        let cases = [
            (
                json!({"status": {"containerStatuses": [container("a", Some(early)), container("b", Some(late))], "conditions": ready}}),
                20,
            ),
            (
                json!({"status": {"containerStatuses": [container("a", Some(early)), container("b", None)], "conditions": ready}}),
                30,
            ),
            (json!({"metadata": deleted, "status": {}}), 40),
        ];
        for (value, expect) in cases {
            assert_eq!(end_of(&pod(value.clone())), expect, "{value}");
        }
    }
}
