//! The queues of one priority level: shuffle sharding and fair queuing.
//!
//! Shuffle sharding assigns each flow a few queues (its hand), and a request joins the shortest of them. Even
//! if one flow fills all of its queues, most other flows still have a free queue. The queue that has received
//! the least service, measured in seats times duration, is served first (start-time fair queuing, Goyal et
//! al., 1996). Only queues with requests are allocated.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use serde::Deserialize;

/// The duration charged per seat until a request's actual duration is known. Matches upstream's estimate.
const GUESS: Duration = Duration::from_millis(3);

/// A level's `limitResponse.queuing`. `hand_size` must be between 1 and `queues`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Queuing {
    pub(super) queues: u32,
    pub(super) hand_size: u32,
    pub(super) queue_length_limit: usize,
}

/// A queued request. `W` is the waker that notifies it of its dispatch.
pub(super) struct QueuedRequest<W> {
    pub(super) id: u64,
    pub(super) flow: u64,
    pub(super) seats: usize,
    pub(super) waker: W,
}

struct Queue<W> {
    waiting: VecDeque<QueuedRequest<W>>,
    /// The number of requests dispatched from this queue that are still executing.
    executing: usize,
    /// The virtual start time of the next request, in seat-nanoseconds.
    start: u128,
}

/// The queue set of one priority level.
pub(super) struct Queues<W> {
    queues: BTreeMap<u32, Queue<W>>,
    /// The latest virtual start time of any dispatched request.
    now: u128,
    waiting: usize,
}

impl<W> Default for Queues<W> {
    fn default() -> Self {
        Self { queues: BTreeMap::new(), now: 0, waiting: 0 }
    }
}

impl<W> Queues<W> {
    /// Whether no request is queued.
    pub(super) fn is_empty(&self) -> bool {
        self.waiting == 0
    }

    /// Returns the index and length of the shortest of the queues that shuffle sharding assigns to `flow`.
    pub(super) fn shortest(&self, flow: u64, queuing: Queuing) -> Option<(u32, usize)> {
        let length = |at: u32| self.queues.get(&at).map_or(0, |queue| queue.waiting.len());
        shuffle_shard(flow, queuing).into_iter().map(|at| (at, length(at))).min_by_key(|(_, length)| *length)
    }

    /// Adds a request at the end of a queue.
    pub(super) fn push(&mut self, at: u32, request: QueuedRequest<W>) {
        let queue = self.queues.entry(at).or_insert_with(|| Queue {
            waiting: VecDeque::new(),
            executing: 0,
            start: 0,
        });
        if queue.waiting.is_empty() {
            // Advance an empty queue to the current virtual time, so that it does not gain priority from
            // having been idle.
            queue.start = queue.start.max(self.now);
        }
        queue.waiting.push_back(request);
        self.waiting += 1;
    }

    /// Returns the next queue to serve and its first request, considering only queues whose first request is
    /// `eligible`.
    pub(super) fn next(
        &self,
        eligible: impl Fn(&QueuedRequest<W>) -> bool,
    ) -> Option<(u32, &QueuedRequest<W>)> {
        let heads =
            self.queues.iter().filter_map(|(at, queue)| Some((queue.start, *at, queue.waiting.front()?)));
        let first =
            heads.filter(|(_, _, head)| eligible(head)).min_by_key(|(start, _, head)| (*start, head.id));
        first.map(|(_, at, head)| (at, head))
    }

    /// Dequeues the first request of a queue and counts it as executing.
    pub(super) fn pop(&mut self, at: u32) -> Option<QueuedRequest<W>> {
        let queue = self.queues.get_mut(&at)?;
        let request = queue.waiting.pop_front()?;
        self.waiting -= 1;
        self.now = self.now.max(queue.start);
        queue.start += seat_time(request.seats, GUESS);
        queue.executing += 1;
        Some(request)
    }

    /// Removes a finished or canceled request. Returns whether it had been dispatched, in which case the
    /// queue is charged its actual duration.
    pub(super) fn remove(&mut self, at: u32, id: u64, seats: usize, took: Duration) -> bool {
        let Some(queue) = self.queues.get_mut(&at) else { return false };
        let permit = queue.waiting.binary_search_by_key(&id, |request| request.id).ok();
        match permit {
            Some(permit) => {
                queue.waiting.remove(permit);
                self.waiting -= 1;
            }
            None => {
                queue.executing -= 1;
                queue.start = (queue.start + seat_time(seats, took)).saturating_sub(seat_time(seats, GUESS));
            }
        }
        if queue.waiting.is_empty() && queue.executing == 0 {
            self.queues.remove(&at);
        }
        permit.is_none()
    }
}

fn seat_time(seats: usize, time: Duration) -> u128 {
    seats as u128 * time.as_nanos()
}

/// Selects a flow's queues from its hash (shuffle sharding). The hash is read as a mixed-radix number, and
/// each digit picks one of the queues not yet selected.
fn shuffle_shard(mut hash: u64, Queuing { queues, hand_size, .. }: Queuing) -> Vec<u32> {
    let mut dealt: Vec<u32> = Vec::new();
    for left in (1..=u64::from(queues)).rev().take(hand_size as usize) {
        let mut card = (hash % left) as u32;
        hash /= left;
        let mut permit = 0;
        while dealt.get(permit).is_some_and(|taken| *taken <= card) {
            (card, permit) = (card + 1, permit + 1);
        }
        dealt.insert(permit, card);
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
        (0..6 * 5 * 4).for_each(|hash| *hands.entry(shuffle_shard(hash, queuing)).or_default() += 1);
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
        (0..400).for_each(|id| {
            queues.push((id % 2) as u32, QueuedRequest { id, flow: id % 2, seats: 1, waker: () })
        });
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
