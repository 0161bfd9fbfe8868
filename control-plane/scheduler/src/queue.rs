//! The scheduling queue.
//!
//! Pods that wait for a node.
//!
//! ```text
//!   add --> active --pop--> (cycle) --bound
//!             ^                |
//!             | back-off over  v no node fits
//!          backing off <--- parked --- something changed that could help
//! ```
//!
//! Time is passed in. A pod is in one place only; the number of pods is bounded by what the API holds.

use std::{
    collections::{BTreeMap, HashMap},
    time::Duration,
};

use client::backoff::Backoff;
use tokio::time::Instant;

/// How long a pod that did not fit waits before it is tried again. kube-scheduler's default.
pub const BACKOFF: Backoff = Backoff { first: Duration::from_secs(1), max: Duration::from_secs(10) };
/// A parked pod is tried again after this, whatever happened. kube-scheduler's default.
pub const PARKED_MAX: Duration = Duration::from_secs(300);

/// Identity of a waiting pod.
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
    /// Popped, in a cycle or being bound.
    Taken,
}

impl SubQueue {
    /// When a pod becomes active by itself.
    fn due(self) -> Option<Instant> {
        match self {
            Self::BackingOff { until } => Some(until),
            Self::Parked { since } => Some(since + PARKED_MAX),
            Self::Active { .. } | Self::Taken => None,
        }
    }
}

#[derive(Debug)]
struct Waiting {
    place: SubQueue,
    priority: i64,
    failures: u32,
    /// Something helpful happened while the pod was taken: do not park it on what was true before.
    helped: bool,
    /// When its first cycle began.
    since: Option<Instant>,
}

/// The queue.
#[derive(Debug)]
pub struct Queue {
    waiting: HashMap<Uid, Waiting>,
    /// Highest priority first, then oldest.
    active: BTreeMap<(i64, u64), Uid>,
    next: u64,
    backoff: Backoff,
    /// No pod is due before this, so that most ticks need not look at any. `None` if none is parked or backs off.
    due: Option<Instant>,
}

impl Queue {
    /// An empty queue.
    pub fn new(backoff: Backoff) -> Self {
        Self { waiting: HashMap::new(), active: BTreeMap::new(), next: 0, backoff, due: None }
    }

    /// A pod appeared or changed. A pod that backs off or is taken keeps its place; a parked one is activated,
    /// for the change may be what it waited for.
    pub fn add(&mut self, uid: &str, priority: i64) {
        match self.waiting.get_mut(uid) {
            Some(known) => {
                known.priority = priority;
                if let SubQueue::Parked { .. } = known.place {
                    self.activate(uid);
                }
            }
            None => {
                let place = SubQueue::Taken;
                self.waiting.insert(
                    uid.to_owned(),
                    Waiting { place, priority, failures: 0, helped: false, since: None },
                );
                self.activate(uid);
            }
        }
    }

    /// A pod needs no node any more.
    pub fn remove(&mut self, uid: &str) {
        if let Some(Waiting { place: SubQueue::Active { rank }, .. }) = self.waiting.remove(uid) {
            self.active.remove(&rank);
        }
    }

    /// A pod is scheduled now, out of turn.
    pub fn take(&mut self, uid: &str) {
        let Some(waiting) = self.waiting.get_mut(uid) else { return };
        if let SubQueue::Active { rank } = std::mem::replace(&mut waiting.place, SubQueue::Taken) {
            self.active.remove(&rank);
        }
        waiting.helped = false;
    }

    /// A pod gets its turn without a back-off.
    pub fn activate(&mut self, uid: &str) {
        let Some(waiting) = self.waiting.get_mut(uid) else { return };
        if let SubQueue::Active { rank } = waiting.place {
            self.active.remove(&rank);
        }
        self.next += 1;
        // The complement reverses the order as the negative would, and cannot overflow.
        let rank = (!waiting.priority, self.next);
        waiting.place = SubQueue::Active { rank };
        waiting.helped = false;
        self.active.insert(rank, uid.to_owned());
    }

    /// A pod that is parked or backs off gets its turn now.
    pub fn end_wait(&mut self, uid: &str) {
        if self.waiting.get(uid).is_some_and(|waiting| waiting.place.due().is_some()) {
            self.activate(uid);
        }
    }

    /// Since when a pod is being scheduled: the `now` of the first call for it.
    pub fn since(&mut self, uid: &str, now: Instant) -> Instant {
        self.waiting.get_mut(uid).map_or(now, |waiting| *waiting.since.get_or_insert(now))
    }

    /// Whether a pod was tried in vain before.
    pub fn has_failed(&self, uid: &str) -> bool {
        self.waiting.get(uid).is_some_and(|waiting| waiting.failures > 0)
    }

    /// The next pod to place.
    pub fn pop(&mut self) -> Option<Uid> {
        let (_, uid) = self.active.pop_first()?;
        if let Some(waiting) = self.waiting.get_mut(&uid) {
            waiting.place = SubQueue::Taken;
            waiting.helped = false;
        }
        Some(uid)
    }

    /// Whether a pod could be placed now.
    pub fn is_ready(&self) -> bool {
        !self.active.is_empty()
    }

    /// No node fitted: wait for something to change.
    pub fn park(&mut self, uid: &str, now: Instant) {
        let Some(waiting) = self.waiting.get_mut(uid) else { return };
        waiting.failures += 1;
        waiting.place = if waiting.helped {
            SubQueue::BackingOff { until: now + self.backoff.after(waiting.failures) }
        } else {
            SubQueue::Parked { since: now }
        };
        self.due = earlier(self.due, waiting.place.due());
    }

    /// Binding failed: try again after a back-off.
    pub fn retry(&mut self, uid: &str, now: Instant) {
        let Some(waiting) = self.waiting.get_mut(uid) else { return };
        waiting.failures += 1;
        waiting.place = SubQueue::BackingOff { until: now + self.backoff.after(waiting.failures) };
        self.due = earlier(self.due, waiting.place.due());
    }

    /// Nodes or placed pods changed in a way that may help: parked pods are tried again after their back-off.
    pub fn help(&mut self, now: Instant) {
        self.help_some(now, |_| true);
    }

    /// The same for some of them.
    pub fn help_some(&mut self, now: Instant, is_helped: impl Fn(&str) -> bool) {
        let can_be_helped =
            |waiting: &Waiting| matches!(waiting.place, SubQueue::Parked { .. } | SubQueue::Taken);
        for (_, waiting) in
            self.waiting.iter_mut().filter(|(uid, waiting)| can_be_helped(waiting) && is_helped(uid))
        {
            match waiting.place {
                SubQueue::Parked { since } => {
                    waiting.place = SubQueue::BackingOff {
                        until: (since + self.backoff.after(waiting.failures)).max(now),
                    };
                    self.due = earlier(self.due, waiting.place.due());
                }
                SubQueue::Taken => waiting.helped = true,
                SubQueue::Active { .. } | SubQueue::BackingOff { .. } => {}
            }
        }
    }

    /// Activates what has waited long enough; answers when to call again.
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
        due.sort();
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
    async fn higher_priority_goes_first_and_then_the_older() {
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
    async fn a_pod_that_did_not_fit_waits_for_help_and_then_backs_off() {
        let mut queue = Queue::new(BACKOFF);
        let start = Instant::now();
        queue.add("a", 0);
        queue.pop();
        queue.park("a", start);
        assert_eq!(queue.tick(start + Duration::from_secs(60)), Some(start + PARKED_MAX));
        assert!(!queue.is_ready());
        queue.help(start);
        assert_eq!(queue.tick(start), Some(start + BACKOFF.first));
        queue.tick(start + BACKOFF.first);
        assert_eq!(queue.pop().as_deref(), Some("a"));
    }

    #[tokio::test(start_paused = true)]
    async fn help_that_comes_during_the_cycle_is_not_lost() {
        let mut queue = Queue::new(BACKOFF);
        let start = Instant::now();
        queue.add("a", 0);
        queue.pop();
        queue.help(start);
        queue.park("a", start);
        assert_eq!(queue.tick(start), Some(start + BACKOFF.first));
    }

    #[tokio::test(start_paused = true)]
    async fn backoff_doubles_up_to_its_bound() {
        let waits: Vec<u64> = (1..=6).map(|n| BACKOFF.after(n).as_secs()).collect();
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
