//! Checks that a Job counts each succeeded pod exactly once.

use std::collections::BTreeMap;

use super::{Verdict, require};
use crate::workloads::object::Object;

#[derive(Default)]
pub(crate) struct Jobs {
    /// The revision at which each pod succeeded and whether the Job's status must count it, keyed by Job UID
    /// and pod UID.
    succeeded: BTreeMap<String, BTreeMap<String, (u64, bool)>>,
    /// Completed Jobs that are checked once the pod watch reaches their revision.
    completed: Vec<Completed>,
    /// The revision of the last pod list. Earlier pods may have been created and deleted unobserved.
    listed: u64,
}

pub(crate) struct Completed {
    pub job: Object,
    /// A lower bound for the Job's creation revision.
    pub created: u64,
    pub completions: usize,
    /// Whether a fault occurred. As in Kubernetes, a Job may run an extra pod if the outcome of a pod
    /// creation is unknown.
    pub was_disturbed: bool,
}

impl Jobs {
    pub fn pod_succeeded(&mut self, pod: &Object) {
        // The controller removes its finalizer from a surplus pod that it deletes, and does not count that
        // pod.
        let must_count = !pod.is_terminating() && !pod.metadata.finalizers.is_empty();
        let pods = self.succeeded.entry(pod.owner().to_owned()).or_default();
        pods.entry(pod.metadata.uid.clone()).or_insert((pod.metadata.revision, must_count));
    }

    pub fn pods_listed(&mut self, revision: u64) {
        self.listed = revision;
    }

    pub fn completed(&mut self, completed: Completed) {
        self.completed.push(completed);
    }

    /// Checks the Jobs that completed at or before the pod watch's `revision`.
    pub fn pods_passed(&mut self, revision: u64) -> Verdict {
        let due: Vec<_> =
            self.completed.extract_if(.., |one| one.job.metadata.revision <= revision).collect();
        due.iter().try_for_each(|one| self.verify(one))
    }

    fn verify(&mut self, completed: &Completed) -> Verdict {
        let Completed { job, created, completions, was_disturbed } = completed;
        let mut pods = self.succeeded.remove(&job.metadata.uid).unwrap_or_default();
        pods.retain(|_, (revision, _)| *revision < job.metadata.revision);
        let least = pods.values().filter(|(_, must_count)| *must_count).count().max(*completions);
        let seen = if self.listed < *created { pods.len() } else { usize::MAX };
        let max = if *was_disturbed { seen } else { seen.min(*completions) };
        let counted = job.status.succeeded;
        require((least..=max).contains(&counted), || {
            format!(
                "{job} requested {completions} completions and counts {counted}; these pods succeeded: \
                 {pods:?}"
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::workloads::object::example;

    #[test]
    fn a_job_of_two_completions_counts_the_pods_that_succeeded() {
        // Columns: succeeded pods, the Job's count, whether a fault occurred, the last list revision, and
        // whether the case is valid.
        let cases = [
            (2, 2, false, 0, true),
            (1, 2, true, 0, false),
            (1, 2, true, 5, true),
            (1, 1, true, 0, false),
            (3, 2, true, 0, false),
            (3, 3, true, 0, true),
            (3, 3, false, 0, false),
        ];
        for case @ (pods, counted, was_disturbed, listed, is_right) in cases {
            let mut jobs = Jobs::default();
            let job = example("job", 9, json!({"status": {"succeeded": counted}}));
            jobs.completed(Completed { job, created: 1, completions: 2, was_disturbed });
            jobs.pods_listed(listed);
            jobs.pods_passed(8).unwrap();
            for n in 0..pods {
                let fields =
                    json!({"metadata": {"finalizers": ["tracking"], "ownerReferences": [{"uid": "job"}]}});
                jobs.pod_succeeded(&example(&format!("pod-{n}"), 2 + n, fields));
            }
            assert_eq!(jobs.pods_passed(9).is_ok(), is_right, "{case:?}");
        }
    }
}
