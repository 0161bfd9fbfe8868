//! A Job counts each pod that succeeded exactly once.

use std::collections::BTreeMap;

use super::{Verdict, require};
use crate::workloads::object::Object;

#[derive(Default)]
pub(crate) struct Jobs {
    /// By the UIDs of Job and pod: the revision at which the pod succeeded, and whether it must be counted.
    succeeded: BTreeMap<String, BTreeMap<String, (u64, bool)>>,
    /// Jobs that wait for the watch of pods to come as far.
    completed: Vec<Completed>,
    /// The revision of the last list of pods. Pods may have come and gone unseen before it.
    listed: u64,
}

pub(crate) struct Completed {
    pub job: Object,
    /// The revision of its creation, or an earlier one.
    pub created: u64,
    pub completions: usize,
    /// After a create of unknown outcome a Job may run a pod too many, as upstream's do.
    pub was_disturbed: bool,
}

impl Jobs {
    pub fn pod_succeeded(&mut self, pod: &Object) {
        // The controller takes its finalizer from a pod that it deletes as surplus, and does not count that one.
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

    /// Judges the Jobs that were complete at the revision to which the watch of pods has come.
    pub fn pods_passed(&mut self, revision: u64) -> Verdict {
        let due: Vec<_> =
            self.completed.extract_if(.., |one| one.job.metadata.revision <= revision).collect();
        due.iter().try_for_each(|one| self.judge(one))
    }

    fn judge(&mut self, completed: &Completed) -> Verdict {
        let Completed { job, created, completions, was_disturbed } = completed;
        let mut pods = self.succeeded.remove(&job.metadata.uid).unwrap_or_default();
        pods.retain(|_, (revision, _)| *revision < job.metadata.revision);
        let least = pods.values().filter(|(_, must_count)| *must_count).count().max(*completions);
        let seen = if self.listed < *created { pods.len() } else { usize::MAX };
        let most = if *was_disturbed { seen } else { seen.min(*completions) };
        let counted = job.status.succeeded;
        require((least..=most).contains(&counted), || {
            format!(
                "{job} asked for {completions} completions and counts {counted}; these pods succeeded: {pods:?}"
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
        // Pods that succeeded, the Job's count, whether faults struck, the revision of the last list, and whether that is right.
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
