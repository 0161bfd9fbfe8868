//! The scheduling queue of pending pods.
//!
//! A pod moves between the sub-queues as follows:
//!
//! ```text
//!   add --> active --pop--> (cycle) --bound
//!             ^                |
//!             | back-off over  v no node fits
//!          backing off <--- parked --- something changed that could help
//! ```
//!
//! The caller supplies the current time. Each pod is in exactly one sub-queue, and the queue size is bounded
//! by the number of pods in the API.

use std::{
    collections::{BTreeMap, HashMap},
    time::Duration,
};

use retry::Policy;
use tokio::time::Instant;

/// Retry backoff for unschedulable pods, as in kube-scheduler.
pub const BACKOFF: Policy = Policy::exact(Duration::from_secs(1), Duration::from_secs(10));
/// Maximum time that a pod stays parked in the unschedulable queue without a retry, as in kube-scheduler.
pub const PARKED_MAX: Duration = Duration::from_secs(300);

/// The UID of a queued pod.
pub type Uid = String;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SubQueue {
    Active {
        rank: (i64, u64),
    },
    BackingOff {
        until: Instant,
    },
    Parked {
        since: Instant,
    },
    /// Popped from the queue: the pod is in a scheduling cycle or being bound.
    Taken,
}

impl SubQueue {
    /// Returns when the pod automatically moves to the active queue.
    fn due(self) -> Option<Instant> {
        match self {
            Self::BackingOff { until } => Some(until),
            Self::Parked { since } => Some(since + PARKED_MAX),
            Self::Active { .. } | Self::Taken => None,
        }
    }
}

#[derive(Debug)]
struct QueuedPod {
    place: SubQueue,
    priority: i64,
    /// Orders pods of equal priority by when they were added or last failed.
    order: u64,
    /// Number of attempts that found no node.
    failures: u32,
    /// Number of consecutive attempts that ended with an error.
    errors: u32,
    /// Set if a relevant cluster event occurred while the pod was being scheduled. The pod then goes to the
    /// backoff queue instead of being parked as unschedulable.
    needs_requeue: bool,
    /// When the pod's first scheduling attempt started.
    since: Option<Instant>,
}

/// The queue of pending pods.
#[derive(Debug)]
pub struct Queue {
    waiting: HashMap<Uid, QueuedPod>,
    /// Highest priority first, then oldest.
    active: BTreeMap<(i64, u64), Uid>,
    /// The `order` of each pod that has scheduling gates.
    gated: HashMap<Uid, u64>,
    next: u64,
    backoff: Policy,
    /// The earliest time at which a waiting pod could become active. Until then, `tick` skips scanning the
    /// queue. `None` if no pod is unschedulable or in backoff.
    due: Option<Instant>,
}

impl Queue {
    /// An empty queue.
    pub fn new(backoff: Policy) -> Self {
        Self {
            waiting: HashMap::new(),
            active: BTreeMap::new(),
            gated: HashMap::new(),
            next: 0,
            backoff,
            due: None,
        }
    }

    /// Adds or updates a pod. A parked pod is activated, since the update may make it schedulable. Other
    /// queued pods keep their position.
    pub fn add(&mut self, uid: &str, priority: i64) {
        match self.waiting.get_mut(uid) {
            Some(known) => {
                known.priority = priority;
                if let SubQueue::Parked { .. } = known.place {
                    self.activate(uid);
                }
            }
            None => {
                self.next += 1;
                let (place, order) = (SubQueue::Taken, self.gated.remove(uid).unwrap_or(self.next));
                self.waiting.insert(
                    uid.to_owned(),
                    QueuedPod {
                        place,
                        priority,
                        order,
                        failures: 0,
                        errors: 0,
                        needs_requeue: false,
                        since: None,
                    },
                );
                self.activate(uid);
            }
        }
    }

    /// Records a pod that has scheduling gates. When it is [added](Self::add), it goes ahead of later pods.
    pub fn gate(&mut self, uid: &str) {
        self.next += 1;
        self.gated.entry(uid.to_owned()).or_insert(self.next);
    }

    /// Returns the number of pods that have scheduling gates.
    pub fn gated(&self) -> usize {
        self.gated.len()
    }

    /// Removes a pod that no longer needs scheduling.
    pub fn remove(&mut self, uid: &str) {
        self.gated.remove(uid);
        if let Some(QueuedPod { place: SubQueue::Active { rank }, .. }) = self.waiting.remove(uid) {
            self.active.remove(&rank);
        }
    }

    /// Takes a specific pod for scheduling, regardless of its position in the queue.
    pub fn take(&mut self, uid: &str) {
        let Some(waiting) = self.waiting.get_mut(uid) else { return };
        if let SubQueue::Active { rank } = std::mem::replace(&mut waiting.place, SubQueue::Taken) {
            self.active.remove(&rank);
        }
        waiting.needs_requeue = false;
    }

    /// Moves a pod to the active queue without backoff.
    pub fn activate(&mut self, uid: &str) {
        let Some(waiting) = self.waiting.get_mut(uid) else { return };
        if let SubQueue::Active { rank } = waiting.place {
            self.active.remove(&rank);
        }
        // Bitwise NOT reverses the order like negation, but cannot overflow.
        let rank = (!waiting.priority, waiting.order);
        waiting.place = SubQueue::Active { rank };
        waiting.needs_requeue = false;
        self.active.insert(rank, uid.to_owned());
    }

    /// Moves a pod from the unschedulable queue or the backoff queue to the active queue.
    pub fn end_wait(&mut self, uid: &str) {
        if self.waiting.get(uid).is_some_and(|waiting| waiting.place.due().is_some()) {
            self.activate(uid);
        }
    }

    /// Iterates over the pods that are backing off after finding no node, each with its rank in the active
    /// queue. A backoff after an error protects the API server, so those pods are left out.
    pub fn backing_off(&self) -> impl Iterator<Item = ((i64, u64), &str)> {
        let is_waiting =
            |pod: &QueuedPod| matches!(pod.place, SubQueue::BackingOff { .. }) && pod.errors == 0;
        let all = self.waiting.iter().filter(move |(_, pod)| is_waiting(pod));
        all.map(|(uid, pod)| ((!pod.priority, pod.order), uid.as_str()))
    }

    /// Returns the time of the pod's first attempt, recording `now` on the first call.
    pub fn since(&mut self, uid: &str, now: Instant) -> Instant {
        self.waiting.get_mut(uid).map_or(now, |waiting| *waiting.since.get_or_insert(now))
    }

    /// Whether the pod has had a failed attempt.
    pub fn has_failed(&self, uid: &str) -> bool {
        self.waiting.get(uid).is_some_and(|waiting| waiting.failures > 0 || waiting.errors > 0)
    }

    /// The next pod to place.
    pub fn pop(&mut self) -> Option<Uid> {
        let (_, uid) = self.active.pop_first()?;
        if let Some(waiting) = self.waiting.get_mut(&uid) {
            waiting.place = SubQueue::Taken;
            waiting.needs_requeue = false;
        }
        Some(uid)
    }

    /// Whether the active queue is non-empty.
    pub fn is_ready(&self) -> bool {
        !self.active.is_empty()
    }

    /// Parks an unschedulable pod until the cluster changes.
    pub fn park(&mut self, uid: &str, now: Instant) {
        let Some(waiting) = self.waiting.get_mut(uid) else { return };
        self.next += 1;
        waiting.order = self.next;
        waiting.failures += 1;
        waiting.errors = 0;
        waiting.place = if waiting.needs_requeue {
            SubQueue::BackingOff { until: now + self.backoff.delay(waiting.failures) }
        } else {
            SubQueue::Parked { since: now }
        };
        self.due = earlier(self.due, waiting.place.due());
    }

    /// Requeues a pod with backoff, such as after a failed binding.
    pub fn retry(&mut self, uid: &str, now: Instant) {
        let Some(waiting) = self.waiting.get_mut(uid) else { return };
        self.next += 1;
        waiting.order = self.next;
        waiting.errors += 1;
        waiting.place = SubQueue::BackingOff { until: now + self.backoff.delay(waiting.errors) };
        self.due = earlier(self.due, waiting.place.due());
    }

    /// Moves parked pods to the backoff queue after a cluster change that may make them schedulable.
    pub fn requeue(&mut self, now: Instant) {
        self.requeue_matching(now, |_| true);
    }

    /// Like [`Self::requeue`], but only for the pods whose UID matches the predicate.
    pub fn requeue_matching(&mut self, now: Instant, mut should_requeue: impl FnMut(&str) -> bool) {
        for (uid, waiting) in &mut self.waiting {
            match waiting.place {
                SubQueue::Parked { since } if should_requeue(uid) => {
                    waiting.place = SubQueue::BackingOff {
                        until: (since + self.backoff.delay(waiting.failures)).max(now),
                    };
                    self.due = earlier(self.due, waiting.place.due());
                }
                SubQueue::Taken => waiting.needs_requeue = waiting.needs_requeue || should_requeue(uid),
                SubQueue::Parked { .. } | SubQueue::Active { .. } | SubQueue::BackingOff { .. } => {}
            }
        }
    }

    /// Activates the pods that are due and returns the next due time.
    pub fn tick(&mut self, now: Instant) -> Option<Instant> {
        if self.due.is_none_or(|at| at > now) {
            return self.due;
        }
        let mut due = Vec::new();
        self.due = None;
        for (uid, waiting) in &self.waiting {
            match waiting.place.due() {
                Some(at) if at <= now => due.push(uid.clone()),
                later => self.due = earlier(self.due, later),
            }
        }
        for uid in due {
            self.activate(&uid);
        }
        self.due
    }
}

fn earlier(a: Option<Instant>, b: Option<Instant>) -> Option<Instant> {
    a.into_iter().chain(b).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn pods_are_ordered_by_priority_then_age() {
        let mut queue = Queue::new(BACKOFF);
        queue.add("a", 0);
        queue.add("b", 10);
        queue.add("c", 0);
        assert_eq!(
            [queue.pop(), queue.pop(), queue.pop(), queue.pop()].map(Option::unwrap_or_default),
            ["b", "a", "c", ""]
        );
    }

    #[tokio::test(start_paused = true)]
    async fn an_unschedulable_pod_is_parked_until_requeued_and_then_backs_off() {
        let mut queue = Queue::new(BACKOFF);
        let start = Instant::now();
        queue.add("a", 0);
        queue.pop();
        queue.park("a", start);
        assert_eq!(queue.tick(start + Duration::from_secs(60)), Some(start + PARKED_MAX));
        assert!(!queue.is_ready());
        queue.requeue(start);
        assert_eq!(queue.tick(start), Some(start + BACKOFF.first()));
        queue.tick(start + BACKOFF.first());
        assert_eq!(queue.pop().as_deref(), Some("a"));
    }

    #[tokio::test(start_paused = true)]
    async fn a_requeue_during_the_cycle_is_not_lost() {
        let mut queue = Queue::new(BACKOFF);
        let start = Instant::now();
        queue.add("a", 0);
        queue.pop();
        queue.requeue(start);
        queue.park("a", start);
        assert_eq!(queue.tick(start), Some(start + BACKOFF.first()));
    }

    #[tokio::test(start_paused = true)]
    async fn requeued_pods_keep_their_order() {
        let (mut queue, start) = (Queue::new(BACKOFF), Instant::now());
        for uid in ["b", "c", "a"] {
            queue.add(uid, 0);
            queue.pop();
            queue.park(uid, start);
        }
        queue.add("new", 0);
        queue.tick(start + PARKED_MAX);
        assert_eq!(std::iter::from_fn(|| queue.pop()).collect::<Vec<_>>(), ["b", "c", "a", "new"]);
    }

    #[tokio::test(start_paused = true)]
    async fn the_backoff_after_an_error_ignores_unschedulable_attempts() {
        let (mut queue, start) = (Queue::new(BACKOFF), Instant::now());
        queue.add("a", 0);
        queue.pop();
        (0..5).for_each(|_| queue.park("a", start));
        queue.retry("a", start);
        assert_eq!(queue.tick(start), Some(start + BACKOFF.first()));
    }

    #[tokio::test(start_paused = true)]
    async fn backoff_doubles_up_to_its_bound() {
        let waits: Vec<u64> = (1..=6).map(|n| BACKOFF.delay(n).as_secs()).collect();
        assert_eq!(waits, [1, 2, 4, 8, 10, 10]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_removed_pod_is_forgotten() {
        let mut queue = Queue::new(BACKOFF);
        queue.add("a", 0);
        queue.remove("a");
        assert!(queue.pop().is_none() && queue.waiting.is_empty());
    }
}
