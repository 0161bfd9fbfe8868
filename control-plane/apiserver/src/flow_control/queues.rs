//! The queues of one priority level: shuffle sharding and fair queuing.
//!
//! Each flow has a hand of a few queues and joins the shortest, so a flow that fills its hand leaves most others at least one free queue. Queues
//! take turns by the work that they have had, in seats times time (start-time fair queuing, Goyal and others, 1996). Only queues with requests
//! exist.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use serde::Deserialize;

/// What a request is charged for each seat until it is known how long it took; upstream's guess.
const GUESS: Duration = Duration::from_millis(3);

/// A level's `limitResponse.queuing`. The hand has at least one queue, and no more than there are.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Queuing {
    pub(super) queues: u32,
    pub(super) hand_size: u32,
    pub(super) queue_length_limit: usize,
}

/// A request in a queue. `W` is how it is told that its turn has come.
pub(super) struct Waiting<W> {
    pub(super) id: u64,
    pub(super) flow: u64,
    pub(super) seats: usize,
    pub(super) waker: W,
}

struct Queue<W> {
    waiting: VecDeque<Waiting<W>>,
    /// Requests that came from here and have not ended.
    executing: usize,
    /// The virtual time at which its next request begins, in nanoseconds of one seat.
    start: u128,
}

/// The queues.
pub(super) struct Queues<W> {
    queues: BTreeMap<u32, Queue<W>>,
    /// The latest virtual time at which a request began.
    now: u128,
    waiting: usize,
}

impl<W> Default for Queues<W> {
    fn default() -> Self {
        Self { queues: BTreeMap::new(), now: 0, waiting: 0 }
    }
}

impl<W> Queues<W> {
    /// Whether nobody waits.
    pub(super) fn is_empty(&self) -> bool {
        self.waiting == 0
    }

    /// The shortest queue in the hand of a flow, and its length.
    pub(super) fn shortest(&self, flow: u64, queuing: Queuing) -> Option<(u32, usize)> {
        let length = |at: u32| self.queues.get(&at).map_or(0, |queue| queue.waiting.len());
        hand(flow, queuing).into_iter().map(|at| (at, length(at))).min_by_key(|(_, length)| *length)
    }

    /// Adds a request at the end of a queue.
    pub(super) fn push(&mut self, at: u32, request: Waiting<W>) {
        let queue = self.queues.entry(at).or_insert_with(|| Queue {
            waiting: VecDeque::new(),
            executing: 0,
            start: 0,
        });
        if queue.waiting.is_empty() {
            // A queue saves up nothing while it is empty.
            queue.start = queue.start.max(self.now);
        }
        queue.waiting.push_back(request);
        self.waiting += 1;
    }

    /// The queue whose turn it is, of those whose first request is `eligible`, and that request.
    pub(super) fn next(&self, eligible: impl Fn(&Waiting<W>) -> bool) -> Option<(u32, &Waiting<W>)> {
        let heads =
            self.queues.iter().filter_map(|(at, queue)| Some((queue.start, *at, queue.waiting.front()?)));
        let first =
            heads.filter(|(_, _, head)| eligible(head)).min_by_key(|(start, _, head)| (*start, head.id));
        first.map(|(_, at, head)| (at, head))
    }

    /// Takes the first request of a queue, which executes from now on.
    pub(super) fn pop(&mut self, at: u32) -> Option<Waiting<W>> {
        let queue = self.queues.get_mut(&at)?;
        let request = queue.waiting.pop_front()?;
        self.waiting -= 1;
        self.now = self.now.max(queue.start);
        queue.start += work(request.seats, GUESS);
        queue.executing += 1;
        Some(request)
    }

    /// A request of a queue is over. Says whether it had left the queue to be executed; then the queue is charged what it really took.
    pub(super) fn remove(&mut self, at: u32, id: u64, seats: usize, took: Duration) -> bool {
        let Some(queue) = self.queues.get_mut(&at) else { return false };
        let place = queue.waiting.binary_search_by_key(&id, |request| request.id).ok();
        match place {
            Some(place) => {
                queue.waiting.remove(place);
                self.waiting -= 1;
            }
            None => {
                queue.executing -= 1;
                queue.start = (queue.start + work(seats, took)).saturating_sub(work(seats, GUESS));
            }
        }
        if queue.waiting.is_empty() && queue.executing == 0 {
            self.queues.remove(&at);
        }
        place.is_none()
    }
}

fn work(seats: usize, time: Duration) -> u128 {
    seats as u128 * time.as_nanos()
}

/// Deals different queues from the hash of a flow: each digit of the hash picks one of those that are left.
fn hand(mut hash: u64, Queuing { queues, hand_size, .. }: Queuing) -> Vec<u32> {
    let mut dealt: Vec<u32> = Vec::new();
    for left in (1..=u64::from(queues)).rev().take(hand_size as usize) {
        let mut card = (hash % left) as u32;
        hash /= left;
        let mut place = 0;
        while dealt.get(place).is_some_and(|taken| *taken <= card) {
            (card, place) = (card + 1, place + 1);
        }
        dealt.insert(place, card);
    }
    dealt
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_hand_has_different_queues_and_all_hands_are_equally_likely() {
        let queuing = Queuing { queues: 6, hand_size: 3, queue_length_limit: 1 };
        let mut hands: BTreeMap<Vec<u32>, usize> = BTreeMap::new();
        (0..6 * 5 * 4).for_each(|hash| *hands.entry(hand(hash, queuing)).or_default() += 1);
        assert_eq!(hands.len(), 20);
        assert!(
            hands
                .iter()
                .all(|(hand, count)| *count == 6 && hand[0] < hand[1] && hand[1] < hand[2] && hand[2] < 6)
        );
    }

    #[test]
    fn queues_get_equal_time_and_not_equal_numbers_of_requests() {
        let mut queues = Queues::default();
        (0..400)
            .for_each(|id| queues.push((id % 2) as u32, Waiting { id, flow: id % 2, seats: 1, waker: () }));
        let mut served = [0; 2];
        for _ in 0..110 {
            let (at, _) = queues.next(|_| true).unwrap();
            let request = queues.pop(at).unwrap();
            assert!(queues.remove(at, request.id, 1, Duration::from_millis(if at == 0 { 100 } else { 10 })));
            served[at as usize] += 1;
        }
        assert_eq!(served, [10, 100]);
    }
}
