//! Runs scheduling cycles for queued pods and turns the results into API writes.

use std::sync::Arc;

use client::isolation::isolated;
use tokio::time::Instant;
use tracing::debug;

use super::{Round, Work};
use crate::{
    bind::{AssumedPod, BoundBy},
    cluster::Slot,
    cycle::Unschedulable,
    evict::Eviction,
    extender::{Extender, ExtenderCall, Verdict},
    framework::ClaimReservations,
    limits::ROUND_MAX,
    metrics::Outcome,
    pod::Pod,
    post_filter::Candidate,
    reservations::Reservations,
};

/// The extenders' combined result, or an error message.
type ExtenderResult = Result<Verdict, String>;

/// The state of extender calls. Extenders expect one pod at a time, so scheduling pauses during a call.
pub(super) enum ExtenderState {
    No,
    /// A call is in flight for the pod with this UID.
    InFlight(String),
    Completed(String, ExtenderResult),
}

impl Work {
    /// Whether [`Work::schedule_batch`] would do anything.
    pub(crate) fn is_ready(&self) -> bool {
        match self.extender_state {
            ExtenderState::No => {
                self.attempt.is_some() || self.queue.is_ready() && self.evicting < self.options.evicting_max
            }
            ExtenderState::InFlight(_) => false,
            ExtenderState::Completed(..) => true,
        }
    }

    /// Runs cycles until the queue is empty, `pods` pods are placed, or `ROUND_MAX` has elapsed.
    pub(crate) fn schedule_batch(&mut self, pods: usize) -> Round {
        let (mut round, deadline) = (Round::default(), Instant::now() + ROUND_MAX);
        while round.placed.len() + round.claiming.len() < pods && self.is_ready() && Instant::now() < deadline
        {
            if let Some((pod, extender_result)) = self.next(&mut round) {
                // Catch panics. Otherwise a pod that triggers one would crash the server again after every
                // restart.
                let uid = pod.uid.clone();
                if isolated("scheduling a pod", || self.schedule(pod, extender_result, &mut round)).is_none()
                {
                    self.on_panic(&uid);
                }
            }
        }
        self.metrics.pending.set(i64::try_from(self.waiting.len() + self.queue.gated()).unwrap_or(i64::MAX));
        round
    }

    /// Records the extenders' result.
    pub(crate) fn extenders_finished(&mut self, extender_result: ExtenderResult) {
        if let ExtenderState::InFlight(uid) = std::mem::replace(&mut self.extender_state, ExtenderState::No) {
            self.extender_state = ExtenderState::Completed(uid, extender_result);
        }
    }

    /// Returns the next pod to schedule, or `None` if the dequeued pod needs no scheduling cycle.
    fn next(&mut self, round: &mut Round) -> Option<(Pod, Option<ExtenderResult>)> {
        if let ExtenderState::Completed(uid, extender_result) =
            std::mem::replace(&mut self.extender_state, ExtenderState::No)
        {
            return Some((self.waiting.get(&uid)?.clone(), Some(extender_result)));
        }
        if self.attempt.is_some() {
            return Some((self.next_member(round)?, None));
        }
        let uid = self.queue.pop()?;
        self.rejected_locally.remove(&uid);
        let Some(pod) = self.waiting.get(&uid).cloned() else {
            self.queue.remove(&uid);
            return None;
        };
        let has_turn = isolated("taking a pod from the queue", || {
            if !self.schedulers[&pod.scheduler].is_ready(&pod, &self.cluster) {
                self.queue.park(&uid, Instant::now());
                return false;
            }
            self.schedules_individually(&pod)
        });
        if has_turn.is_none() {
            self.on_panic(&uid);
        }
        has_turn?.then_some((pod, None))
    }

    fn on_panic(&mut self, uid: &str) {
        self.queue.retry(uid, Instant::now());
        if let Some(pod) = self.waiting.get(uid) {
            self.reporter.unscheduled(pod, "SchedulerError", "a scheduler plugin panicked", "");
        }
    }

    fn schedule(&mut self, pod: Pod, extender_result: Option<ExtenderResult>, round: &mut Round) {
        let scheduler = self.schedulers.get_mut(&pod.scheduler).expect("pending pods have a known profile");
        if let Err(reason) = scheduler.pre_enqueue(&pod, &self.cluster) {
            self.set_nomination(&pod, None);
            match &mut self.attempt {
                Some(attempt) => attempt.refusal = reason.text.into_owned(),
                None => self.defer_pod(&pod, &reason.text),
            }
            return;
        }
        let begun = Instant::now();
        let first_tried = self.queue.since(&pod.uid, begun);
        let extenders =
            self.options.extenders.iter().filter(|one| one.filters_or_scores() && one.is_interested(&pod));
        let extenders: Vec<_> = extenders.cloned().collect();
        self.rejected_by_extenders.remove(&pod.uid);
        let chosen = match extender_result {
            Some(Ok(verdict)) => {
                let chosen = scheduler.choose_with(&pod, &mut self.cluster, &verdict);
                self.rejected_by_extenders.extend(chosen.is_err().then(|| pod.uid.clone()));
                chosen
            }
            Some(Err(why)) => Err(Unschedulable::failed(why)),
            None if extenders.is_empty() => scheduler.choose(&pod, &mut self.cluster),
            None => match scheduler.feasible(&pod, &mut self.cluster) {
                Ok(slots) => {
                    let nodes = slots
                        .iter()
                        .filter_map(|slot| self.caches.nodes.by_name(&self.cluster.nodes[*slot].name));
                    self.extender_state = ExtenderState::InFlight(pod.uid.clone());
                    // A change during the call may invalidate a rejection.
                    self.rejected_by_extenders.insert(pod.uid.clone());
                    let client = self.client.clone();
                    let nominated =
                        self.cluster.nomination(&pod.uid).map(|slot| self.cluster.nodes[slot].name.clone());
                    round.extender_call =
                        Some(ExtenderCall { client, extenders, pod, nodes: nodes.collect(), nominated });
                    return;
                }
                Err(refused) => Err(refused),
            },
        };
        let took = begun.elapsed();
        self.metrics.algorithm.observe(took.as_secs_f64());
        match chosen {
            Ok(slot) => self.place(pod, slot, (first_tried, begun), round),
            Err(refused) => {
                let outcome = if refused.error.is_some() { Outcome::Error } else { Outcome::Unschedulable };
                self.metrics.record_attempt(outcome, took);
                self.refuse(&pod, &refused, round);
            }
        }
    }

    fn place(&mut self, pod: Pod, slot: Slot, (first_tried, begun): (Instant, Instant), round: &mut Round) {
        let (node, uid) = (&self.cluster.nodes[slot], pod.uid.clone());
        let scheduler = &self.schedulers[&pod.scheduler];
        let binds = |one: &&Arc<Extender>| one.bind_verb.is_some() && one.is_interested(&pod);
        let extenders: Vec<_> = self.options.extenders.iter().filter(binds).cloned().collect();
        let plugin = scheduler.binder(&pod);
        let binder = if extenders.is_empty() {
            plugin.map(BoundBy::Plugin)
        } else {
            Some(BoundBy::Extenders(extenders, plugin))
        };
        let Some(binder) = binder else {
            return self.refuse(
                &pod,
                &Unschedulable::failed("no Bind plugin binds the pod".to_owned()),
                round,
            );
        };
        let claims = scheduler.reserve_claims(&pod, node, &self.cluster);
        let (node, reserved) = (node.name.clone(), Reservations::default());
        let placed = claims.map(|ClaimReservations { volumes: claims, devices }| AssumedPod {
            pod,
            node,
            claims,
            devices,
            reserved,
            binder,
            begun,
            first_tried,
        });
        let Some(mut placed) = placed else {
            return self.queue.retry(&uid, Instant::now());
        };
        placed.reserved = match scheduler.reserve(&placed.pod, &self.cluster.nodes[slot], &self.cluster) {
            Ok(reserved) => reserved,
            Err(why) => return self.refuse(&placed.pod, &Unschedulable::failed(why), round),
        };
        if self.cluster.nomination(&uid) == Some(slot) {
            // The pod takes the room that was reserved for it, so no other pod gains any.
            self.cluster.withdraw(&uid);
        } else {
            self.set_nomination(&placed.pod, None);
        }
        self.cluster.place(&placed.pod, &placed.node);
        self.cluster.storage.decide(&placed.claims);
        self.cluster.devices.assume(&placed.devices);
        match &mut self.attempt {
            Some(attempt) => attempt.held.push(placed),
            None => self.dispatch(placed, round),
        }
    }

    /// Handles an unschedulable pod: requeues it, and releases a claim or attempts preemption.
    fn refuse(&mut self, pod: &Pod, refused: &Unschedulable, round: &mut Round) {
        let mut why = refused.to_string();
        debug!(pod = %pod.key(), %why, "pod is unschedulable");
        if let Some(key) = &refused.stranded
            && self.cluster.devices.releasing.insert(key.clone())
        {
            round.releases.push((pod.clone(), key.clone()));
        }
        if let Some(attempt) = &mut self.attempt {
            // Do not preempt for a gang member, since the rest of the gang may not fit.
            attempt.refusal = why;
            attempt.has_failed |= refused.error.is_some();
            return;
        }
        if refused.error.is_some() {
            self.queue.retry(&pod.uid, Instant::now());
        } else {
            self.queue.park(&pod.uid, Instant::now());
        }
        let scheduler = &self.schedulers[&pod.scheduler];
        if refused.nodes == 0 {
            self.set_nomination(pod, None);
        } else if refused.stranded.is_none() {
            let budgets = self.caches.budgets.list();
            match scheduler.post_filter(pod, refused, &budgets, &mut self.cluster) {
                None => self.set_nomination(pod, None),
                Some(Ok(candidate)) => self.start_preemption(pod, candidate, round),
                Some(Err(no_victims)) => {
                    why = format!("{why} preemption: {}", no_victims.why);
                    if !no_victims.keeps_waiting {
                        self.set_nomination(pod, None);
                    }
                }
            }
        }
        let nominated = self.cluster.nomination(&pod.uid).map(|slot| self.cluster.nodes[slot].name.clone());
        // A custom plugin's PostFilter, or a preemption in progress, may depend on more than one node.
        if refused.is_local && nominated.is_none() && pod.object.is_none() {
            self.rejected_locally.insert(pod.uid.clone(), refused.reasons.keys().cloned().collect());
        }
        let reason = if refused.error.is_some() { "SchedulerError" } else { "Unschedulable" };
        self.reporter.unscheduled(pod, reason, &why, &nominated.unwrap_or_default());
    }

    fn start_preemption(&mut self, pod: &Pod, candidate: Candidate, round: &mut Round) {
        let Candidate { slot, mut victims } = candidate;
        let node = self.cluster.nodes[slot].name.clone();
        // A pod that is terminating for another reason does not hold back further preemption.
        victims
            .iter()
            .filter(|victim| !victim.terminating)
            .for_each(|victim| self.cluster.mark_victim(&victim.uid));
        // A victim in PreBind has never run, so it is requeued instead of deleted.
        victims.retain(|victim| {
            let Some(token) = self.pre_binds.get(&victim.uid) else { return true };
            token.cancel();
            self.report_preempted(victim, pod, &node);
            false
        });
        // Clear the nominations of lower-priority pods on this node and requeue them.
        for other in self.cluster.behind(pod, slot) {
            self.set_nomination(&other, None);
            self.reporter.clear_nomination(&other);
            self.queue.add(&other.uid, other.rank);
        }
        self.set_nomination(pod, Some(slot));
        self.evicting += 1;
        round.evictions.push(Eviction { preemptor: pod.clone(), node, victims });
    }
}
