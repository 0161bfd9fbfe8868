//! Places the members of a gang one after another, with no other pod in between, and holds their bindings back until there are enough.
//! If there cannot be enough, all give their places back at once. So two gangs never hold half of the cluster each.

use std::collections::VecDeque;

use client::{Informer, ObjectKey, informer::Selection};
use tokio::time::Instant;

use super::{Round, Work};
use crate::{
    bind::Placed,
    gang::{Membership, PodGroup},
    pod::Pod,
};

/// The gang that is being placed.
pub(super) struct Attempt {
    group: ObjectKey,
    min_member: usize,
    /// How many more members must get a node than had one before.
    missing: usize,
    /// UIDs of all members that had no node.
    members: Vec<String>,
    untried: VecDeque<String>,
    pub(super) held: Vec<Placed>,
    /// Why the last member that fits nowhere does not.
    pub(super) refusal: String,
    /// Whether a cycle ended with an error, which may pass although nothing changes in the cluster.
    pub(super) has_failed: bool,
}

impl Work {
    /// Whether a pod from the queue is scheduled by itself. If not, it is parked, or its gang is being placed now.
    pub(super) fn goes_alone(&mut self, pod: &Pod) -> bool {
        let membership = self.options.registry.permit(pod, &self.cluster);
        let Some(Membership { group, min_member }) = membership else { return true };
        let Some(min_member) = min_member.or_else(|| Some(self.pod_groups().get(&group)?.spec.min_member))
        else {
            self.hold_back(pod, &format!("PodGroup {group} not found"));
            return false;
        };
        let size = self.gangs.size(&group);
        if size < min_member && !self.queue.has_failed(&pod.uid) {
            // The others are probably being created. A report would cost two writes for each member, just before it is bound.
            self.queue.retry(&pod.uid, Instant::now());
            return false;
        }
        if size < min_member {
            self.hold_back(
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
        members.iter().for_each(|uid| self.queue.take(uid));
        let (untried, refusal) =
            (members.iter().cloned().collect(), "its other pods are not ours to schedule".to_owned());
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

    /// The next member to place. Ends the attempt when its outcome is certain.
    pub(super) fn next_member(&mut self, round: &mut Round) -> Option<Pod> {
        let mut attempt = self.attempt.take()?;
        if attempt.held.len() >= attempt.missing {
            // Members may have been deleted while an extender was asked.
            let (held, gone): (Vec<_>, Vec<_>) =
                attempt.held.into_iter().partition(|placed| self.waiting.contains_key(&placed.pod.uid));
            attempt.held = held;
            gone.iter().for_each(|placed| self.take_back(placed));
        }
        if attempt.held.len() >= attempt.missing {
            attempt.held.into_iter().for_each(|placed| self.dispatch(placed, round));
            // The others need not go together with anybody now.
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
        self.give_up(attempt);
        None
    }

    fn give_up(&mut self, attempt: Attempt) {
        let Attempt { group, min_member, members, held, refusal, has_failed, .. } = attempt;
        held.iter().for_each(|placed| self.take_back(placed));
        let why =
            format!("pod group {group} cannot place its minMember of {min_member} pods together: {refusal}");
        for uid in members {
            if let Some(pod) = self.waiting.get(&uid).cloned() {
                self.hold_back(&pod, &why);
                if has_failed {
                    self.queue.retry(&uid, Instant::now());
                }
            }
        }
    }

    /// No other pod has seen this place taken, so none is helped by its return.
    fn take_back(&mut self, placed: &Placed) {
        self.cluster.storage.settle(&placed.claims);
        self.cluster.devices.settle(&placed.devices);
        if !self.is_confirmed(&placed.pod) {
            self.cluster.displace(&placed.pod.uid);
        }
    }

    pub(super) fn hold_back(&mut self, pod: &Pod, why: &str) {
        self.queue.park(&pod.uid, Instant::now());
        self.reporter.unscheduled(pod, "Unschedulable", why, "");
    }

    /// PodGroups are followed only once a pod names one, because most clusters do not have their definition.
    fn pod_groups(&mut self) -> &Informer<PodGroup> {
        self.pod_groups
            .get_or_insert_with(|| self.informers.custom(&PodGroup::resource(), Selection::default()))
    }

    /// PodGroups appeared or changed.
    pub(crate) fn pod_groups_changed(&mut self, groups: impl IntoIterator<Item = ObjectKey>) {
        for group in groups {
            for pod in self.gangs.members(&group).filter_map(|(uid, _)| self.waiting.get(uid)) {
                self.queue.add(&pod.uid, pod.rank);
            }
        }
    }
}
