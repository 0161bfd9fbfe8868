//! Takes pods from the queue through their cycles, and turns what comes out into work for the API.

use std::sync::Arc;

use client::isolation::isolated;
use tokio::time::Instant;
use tracing::debug;

use super::{Round, Work};
use crate::{
    bind::{BoundBy, Placed},
    cluster::Slot,
    cycle::Unschedulable,
    evict::Eviction,
    extender::{Consultation, Verdict},
    framework::ClaimReservations,
    limits::{PRE_BINDING_MAX, ROUND_MAX},
    metrics::Outcome,
    pod::Pod,
    post_filter::Candidate,
    reservations::Reservations,
};

/// What extenders said, or why they did not.
type Answer = Result<Verdict, String>;

/// Extenders count on being asked about one pod at a time, so no pod is placed while they think.
pub(super) enum Consulting {
    No,
    /// They were asked about the pod with this UID.
    Asked(String),
    Answered(String, Answer),
}

impl Work {
    /// Whether [`Work::place_some`] would do anything.
    pub(crate) fn is_ready(&self) -> bool {
        match self.consulting {
            Consulting::No => {
                self.attempt.is_some() || self.queue.is_ready() && self.evicting < self.options.evicting_max
            }
            Consulting::Asked(_) => false,
            Consulting::Answered(..) => true,
        }
    }

    /// Runs cycles until the queue is empty, so many `pods` are placed, or others have waited long enough for their turn.
    pub(crate) fn place_some(&mut self, pods: usize) -> Round {
        let (mut round, deadline) = (Round::default(), Instant::now() + ROUND_MAX);
        while round.placed.len() + round.claiming.len() < pods && self.is_ready() && Instant::now() < deadline
        {
            if let Some((pod, answer)) = self.next(&mut round) {
                // A panic over one pod would end the server, and again after each restart.
                let uid = pod.uid.clone();
                if isolated("scheduling a pod", || self.schedule(pod, answer, &mut round)).is_none() {
                    self.panicked(&uid);
                }
            }
        }
        self.metrics.pending.set(i64::try_from(self.waiting.len()).unwrap_or(i64::MAX));
        round
    }

    /// The extenders have answered.
    pub(crate) fn consulted(&mut self, answer: Answer) {
        if let Consulting::Asked(uid) = std::mem::replace(&mut self.consulting, Consulting::No) {
            self.consulting = Consulting::Answered(uid, answer);
        }
    }

    /// The pod whose turn it is, unless it turns out to need no cycle.
    fn next(&mut self, round: &mut Round) -> Option<(Pod, Option<Answer>)> {
        if let Consulting::Answered(uid, answer) = std::mem::replace(&mut self.consulting, Consulting::No) {
            return Some((self.waiting.get(&uid)?.clone(), Some(answer)));
        }
        if self.attempt.is_some() {
            return Some((self.next_member(round)?, None));
        }
        let uid = self.queue.pop()?;
        let Some(pod) = self.waiting.get(&uid).cloned() else {
            self.queue.remove(&uid);
            return None;
        };
        let has_turn = isolated("taking a pod from the queue", || {
            if !self.schedulers[&pod.scheduler].is_ready(&pod, &self.cluster) {
                self.queue.park(&uid, Instant::now());
                return false;
            }
            self.goes_alone(&pod)
        });
        if has_turn.is_none() {
            self.panicked(&uid);
        }
        has_turn?.then_some((pod, None))
    }

    fn panicked(&mut self, uid: &str) {
        self.queue.retry(uid, Instant::now());
        if let Some(pod) = self.waiting.get(uid) {
            self.reporter.unscheduled(pod, "SchedulerError", "a scheduler plugin panicked", "");
        }
    }

    fn schedule(&mut self, pod: Pod, answer: Option<Answer>, round: &mut Round) {
        let scheduler = self.schedulers.get_mut(&pod.scheduler).expect("only pods of our profiles wait");
        if let Err(reason) = scheduler.pre_enqueue(&pod, &self.cluster) {
            self.cluster.withdraw(&pod.uid);
            match &mut self.attempt {
                Some(attempt) => attempt.refusal = reason.text.into_owned(),
                None => self.hold_back(&pod, &reason.text),
            }
            return;
        }
        let begun = Instant::now();
        let first_tried = self.queue.since(&pod.uid, begun);
        let extenders = self.options.extenders.iter().filter(|one| one.judges() && one.cares_for(&pod));
        let extenders: Vec<_> = extenders.cloned().collect();
        let chosen = match answer {
            Some(Ok(verdict)) => scheduler.choose_with(&pod, &mut self.cluster, &verdict),
            Some(Err(why)) => Err(Unschedulable::failed(why)),
            None if extenders.is_empty() => scheduler.choose(&pod, &mut self.cluster),
            None => match scheduler.feasible(&pod, &mut self.cluster) {
                Ok(slots) => {
                    let nodes = slots
                        .iter()
                        .filter_map(|slot| self.caches.nodes.find("", &self.cluster.nodes[*slot].name));
                    self.consulting = Consulting::Asked(pod.uid.clone());
                    let client = self.client.clone();
                    round.consultation =
                        Some(Consultation { client, extenders, pod, nodes: nodes.collect() });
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
                self.metrics.attempted(outcome, took);
                self.refuse(&pod, &refused, round);
            }
        }
    }

    fn place(&mut self, pod: Pod, slot: Slot, (first_tried, begun): (Instant, Instant), round: &mut Round) {
        let (node, uid) = (&self.cluster.nodes[slot], pod.uid.clone());
        let scheduler = &self.schedulers[&pod.scheduler];
        let extender =
            self.options.extenders.iter().find(|one| one.bind_verb.is_some() && one.cares_for(&pod));
        let extender = extender.map(Arc::clone).map(BoundBy::Extender);
        let Some(binder) = extender.or_else(|| scheduler.binder(&pod).map(BoundBy::Plugin)) else {
            return self.refuse(
                &pod,
                &Unschedulable::failed("no Bind plugin binds the pod".to_owned()),
                round,
            );
        };
        let claims = scheduler.reserve_claims(&pod, node, &self.cluster);
        let (node, reserved) = (node.name.clone(), Reservations::default());
        let placed = claims.map(|ClaimReservations { volumes: claims, devices }| Placed {
            pod,
            node,
            claims,
            devices,
            reserved,
            binder,
            begun,
            first_tried,
        });
        // A gang may be larger than the bound, and would never be placed if it had to keep it.
        let has_room = self.claiming < self.options.claiming_max || self.attempt.is_some();
        let Some(mut placed) = placed.filter(|placed| has_room || !placed.has_claims()) else {
            return self.queue.retry(&uid, Instant::now());
        };
        placed.reserved = match scheduler.reserve(&placed.pod, &self.cluster.nodes[slot], &self.cluster) {
            Ok(reserved) => reserved,
            Err(why) => return self.refuse(&placed.pod, &Unschedulable::failed(why), round),
        };
        if !placed.reserved.is_empty() && self.pre_binding >= PRE_BINDING_MAX && self.attempt.is_none() {
            return self.queue.retry(&uid, Instant::now());
        }
        self.cluster.withdraw(&uid);
        self.cluster.place(&placed.pod, &placed.node);
        self.cluster.storage.decide(&placed.claims);
        self.cluster.devices.assume(&placed.devices);
        match &mut self.attempt {
            Some(attempt) => attempt.held.push(placed),
            None => self.dispatch(placed, round),
        }
    }

    /// Sends a pod on its way to its node.
    pub(super) fn dispatch(&mut self, placed: Placed, round: &mut Round) {
        self.claiming += usize::from(placed.has_claims());
        self.pre_binding += usize::from(!placed.reserved.is_empty());
        let must_wait = placed.has_claims() || !placed.reserved.is_empty();
        let list = if must_wait { &mut round.claiming } else { &mut round.placed };
        list.push(placed);
    }

    /// No node fits. Perhaps the pod must give up its devices, or others must go.
    fn refuse(&mut self, pod: &Pod, refused: &Unschedulable, round: &mut Round) {
        let mut why = refused.to_string();
        debug!(pod = %pod.key(), %why, "pod fits nowhere");
        let releasing = &mut self.cluster.devices.releasing;
        if let Some(key) = &refused.stranded
            && releasing.len() < self.options.claiming_max
            && releasing.insert(key.clone())
        {
            round.releases.push((pod.clone(), key.clone()));
        }
        if let Some(attempt) = &mut self.attempt {
            // Nobody is evicted for a gang, since the rest of it may not fit.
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
        if refused.nodes > 0 && refused.stranded.is_none() {
            let budgets = self.caches.budgets.list();
            match scheduler.post_filter(pod, refused, &budgets, &mut self.cluster) {
                None => {}
                Some(Ok(candidate)) => self.make_room(pod, candidate, round),
                Some(Err(nobody)) => {
                    why = format!("{why} preemption: {}", nobody.why);
                    if !nobody.keeps_waiting {
                        self.cluster.withdraw(&pod.uid);
                    }
                }
            }
        }
        let nominated = self.cluster.nomination(&pod.uid).map(|slot| self.cluster.nodes[slot].name.clone());
        let reason = if refused.error.is_some() { "SchedulerError" } else { "Unschedulable" };
        self.reporter.unscheduled(pod, reason, &why, &nominated.unwrap_or_default());
    }

    fn make_room(&mut self, pod: &Pod, candidate: Candidate, round: &mut Round) {
        let Candidate { slot, victims } = candidate;
        victims.iter().for_each(|victim| self.cluster.doom(&victim.uid));
        // Who hoped for the same place must look elsewhere.
        for other in self.cluster.behind(pod, slot) {
            self.cluster.withdraw(&other.uid);
            self.reporter.withdrawn(&other);
            self.queue.add(&other.uid, other.rank);
        }
        self.cluster.nominate(pod, slot);
        self.evicting += 1;
        round.evictions.push(Eviction {
            preemptor: pod.clone(),
            node: self.cluster.nodes[slot].name.clone(),
            victims,
        });
    }
}
