//! Schedules a gang's members consecutively and delays their bindings until enough have nodes. If that is
//! impossible, all placements are released at once, so two gangs cannot deadlock by each holding half of the
//! cluster.

use std::collections::VecDeque;

use client::{Informer, ObjectKey, informer::Selection};
use tokio::time::Instant;

use super::{Round, Work};
use crate::{
    bind::AssumedPod,
    gang::{Membership, PodGroup},
    pod::Pod,
};

/// The gang that is being placed.
pub(super) struct Attempt {
    group: ObjectKey,
    min_member: usize,
    /// Number of additional members that must get a node to reach `min_member`.
    missing: usize,
    /// UIDs of the gang's pods that had no node when this attempt began.
    members: Vec<String>,
    untried: VecDeque<String>,
    pub(super) held: Vec<AssumedPod>,
    /// The failure message of the last unschedulable member.
    pub(super) refusal: String,
    /// Whether scheduling one of the gang's pods failed with an error, which may resolve without any cluster
    /// change.
    pub(super) has_failed: bool,
}

impl Work {
    /// Whether a dequeued pod should be scheduled individually. If not, it has been requeued, or an attempt
    /// to schedule its whole gang has started.
    pub(super) fn schedules_individually(&mut self, pod: &Pod) -> bool {
        let membership = self.options.registry.permit(pod, &self.cluster);
        let Some(Membership { group, min_member }) = membership else { return true };
        let Some(min_member) = min_member.or_else(|| Some(self.pod_groups().get(&group)?.spec.min_member))
        else {
            self.defer_pod(pod, &format!("PodGroup {group} not found"));
            return false;
        };
        let size = self.gangs.size(&group);
        if size < min_member && !self.queue.has_failed(&pod.uid) {
            // The gang's other pods are probably still being created. Reporting the gang as incomplete now
            // would cost two needless API writes per pod.
            self.queue.retry(&pod.uid, Instant::now());
            return false;
        }
        if size < min_member {
            self.defer_pod(
                pod,
                &format!("pod group {group} has fewer than its minMember of {min_member} pods"),
            );
            return false;
        }
        let has_node = |(uid, succeeded): &(&String, bool)| *succeeded || self.cluster.is_placed(uid);
        let missing = min_member - self.gangs.members(&group).filter(has_node).take(min_member).count();
        if missing == 0 {
            return true;
        }
        let waiting = self.gangs.members(&group).filter(|member| !has_node(member));
        let members: Vec<String> = waiting.map(|(uid, _)| uid.clone()).collect();
        for uid in &members {
            self.queue.take(uid);
            self.rejected_locally.remove(uid);
        }
        let (untried, refusal) = (
            members.iter().cloned().collect(),
            "its other pods are not handled by this scheduler".to_owned(),
        );
        self.attempt = Some(Attempt {
            group,
            min_member,
            missing,
            members,
            untried,
            held: Vec::new(),
            refusal,
            has_failed: false,
        });
        false
    }

    /// Returns the gang's next pod to schedule. Ends the attempt once the gang is certain to reach, or to
    /// miss, its minimum size.
    pub(super) fn next_member(&mut self, round: &mut Round) -> Option<Pod> {
        let mut attempt = self.attempt.take()?;
        if attempt.held.len() >= attempt.missing {
            // Members may have been deleted during an extender call.
            let (held, gone): (Vec<_>, Vec<_>) =
                attempt.held.into_iter().partition(|placed| self.waiting.contains_key(&placed.pod.uid));
            attempt.held = held;
            gone.iter().for_each(|placed| self.revert_placement(placed));
        }
        if attempt.held.len() >= attempt.missing {
            attempt.held.into_iter().for_each(|placed| self.dispatch(placed, round));
            // The minimum is met, so the remaining members are scheduled individually.
            attempt
                .members
                .iter()
                .filter(|uid| !self.cluster.is_placed(uid))
                .for_each(|uid| self.queue.activate(uid));
            return None;
        }
        while attempt.held.len() + attempt.untried.len() >= attempt.missing
            && let Some(uid) = attempt.untried.pop_front()
        {
            if let Some(pod) = self.waiting.get(&uid).cloned() {
                self.attempt = Some(attempt);
                return Some(pod);
            }
        }
        self.abort_attempt(attempt);
        None
    }

    fn abort_attempt(&mut self, attempt: Attempt) {
        let Attempt { group, min_member, members, held, refusal, has_failed, .. } = attempt;
        held.iter().for_each(|placed| self.revert_placement(placed));
        let why =
            format!("pod group {group} cannot place its minMember of {min_member} pods together: {refusal}");
        for uid in members {
            if let Some(pod) = self.waiting.get(&uid).cloned() {
                if has_failed {
                    self.queue.retry(&uid, Instant::now());
                    self.reporter.unscheduled(&pod, "Unschedulable", &why, "");
                } else {
                    self.defer_pod(&pod, &why);
                }
            }
        }
    }

    /// Reverts a gang member's placement. No other pod was scheduled while the placement was in effect, so no
    /// pod needs to be requeued.
    fn revert_placement(&mut self, placed: &AssumedPod) {
        self.cluster.storage.settle(&placed.claims);
        self.cluster.devices.settle(&placed.devices);
        if !self.is_confirmed(&placed.pod) {
            self.cluster.displace(&placed.pod.uid);
        }
    }

    pub(super) fn defer_pod(&mut self, pod: &Pod, why: &str) {
        self.queue.park(&pod.uid, Instant::now());
        self.reporter.unscheduled(pod, "Unschedulable", why, "");
    }

    /// Starts the PodGroup informer on first use, because most clusters do not have the CRD.
    fn pod_groups(&mut self) -> &Informer<PodGroup> {
        self.pod_groups
            .get_or_insert_with(|| self.informers.custom(&PodGroup::resource(), Selection::default()))
    }

    /// Requeues the members of added or updated PodGroups.
    pub(crate) fn pod_groups_changed(&mut self, groups: impl IntoIterator<Item = ObjectKey>) {
        for group in groups {
            for pod in self.gangs.members(&group).filter_map(|(uid, _)| self.waiting.get(uid)) {
                self.queue.add(&pod.uid, pod.rank);
            }
        }
    }
}
