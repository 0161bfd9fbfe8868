//! A linearizability checker: the algorithm of Wing and Gong (1993) with the memoization of Lowe (2017).
//!
//! The invocations and returns of all operations form a time-ordered list. The search picks an invocation
//! that comes before every remaining return. If the model accepts the operation, the search removes it and
//! restarts from the head. It backtracks when it reaches the return of an operation that is still in the
//! list. Each combination of removed operations and model state is explored only once.

use std::collections::HashSet;
use std::hash::Hash;

/// The sequential specification that a history is checked against.
pub trait Model {
    /// The model's state between operations.
    type State: Clone + Eq + Hash;
    /// An operation and its response, if any.
    type Call;

    /// Returns the initial state.
    fn initial(&self) -> Self::State;

    /// Returns the state after `call`, or `None` if its response is impossible in `state`.
    fn step(&self, state: &Self::State, call: &Self::Call) -> Option<Self::State>;
}

/// An operation with timestamps, in a unit of the caller's choice.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Timed<C> {
    /// The invocation time.
    pub invoked: u64,
    /// The response time, or `None` if there was no response.
    pub returned: Option<u64>,
    /// The request and its response.
    pub call: C,
}

/// The result of a linearizability check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// A sequential order explains every response.
    Linearizable,
    /// No sequential order explains the history.
    Impossible {
        /// The length of the longest linearization found.
        explained: usize,
    },
    /// The search exceeded its step limit. This counts as a failure.
    Exhausted,
}

const NONE: usize = usize::MAX;

/// A time-ordered linked list of invocations and returns, from which operations can be removed and restored.
struct Events {
    /// Each event's operation index, and whether it is the return.
    events: Vec<(usize, bool)>,
    /// The forward links. Event `i` has position `i + 1`, and 0 is the head.
    next: Vec<usize>,
    previous: Vec<usize>,
    /// The position of each operation's return, or [`NONE`].
    returns: Vec<usize>,
}

impl Events {
    fn new<C>(history: &[Timed<C>]) -> Self {
        let mut order: Vec<(u64, bool, usize)> = Vec::with_capacity(history.len() * 2);
        for (at, timed) in history.iter().enumerate() {
            order.push((timed.invoked, false, at));
            order.extend(timed.returned.map(|returned| (returned, true, at)));
        }
        // On equal timestamps, invocations sort first, so the operations are conservatively treated as
        // concurrent.
        order.sort_unstable();
        let count = order.len();
        let mut returns = vec![NONE; history.len()];
        for (position, (_, is_return, at)) in order.iter().enumerate() {
            if *is_return {
                returns[*at] = position + 1;
            }
        }
        Self {
            events: order.into_iter().map(|(_, is_return, at)| (at, is_return)).collect(),
            next: (1..=count + 1).collect(),
            previous: (0..=count).map(|at| at.wrapping_sub(1)).collect(),
            returns,
        }
    }

    fn event(&self, place: usize) -> Option<(usize, bool)> {
        self.events.get(place.checked_sub(1)?).copied()
    }

    fn unlink(&mut self, place: usize) {
        let (before, after) = (self.previous[place], self.next[place]);
        self.next[before] = after;
        if let Some(previous) = self.previous.get_mut(after) {
            *previous = before;
        }
    }

    fn link(&mut self, place: usize) {
        let (before, after) = (self.previous[place], self.next[place]);
        self.next[before] = place;
        if let Some(previous) = self.previous.get_mut(after) {
            *previous = place;
        }
    }

    fn take_out(&mut self, place: usize, call: usize) {
        self.unlink(place);
        if self.returns[call] != NONE {
            self.unlink(self.returns[call]);
        }
    }

    fn put_back(&mut self, place: usize, call: usize) {
        if self.returns[call] != NONE {
            self.link(self.returns[call]);
        }
        self.link(place);
    }
}

/// Searches for a linearization of `history` in at most `steps_max` steps.
pub fn check<M: Model>(model: &M, history: &[Timed<M::Call>], steps_max: u64) -> Verdict {
    let mut events = Events::new(history);
    let mut state = model.initial();
    let mut taken = vec![0_u64; history.len().div_ceil(64)];
    let mut seen = HashSet::new();
    let mut decisions: Vec<(usize, usize, M::State)> = Vec::new();
    let mut explained = 0;
    let mut place = events.next[0];
    for _ in 0..steps_max {
        match events.event(place) {
            // No return is left, so only operations without a response remain.
            None => return Verdict::Linearizable,
            Some((call, false)) => {
                let next = model.step(&state, &history[call].call);
                taken[call / 64] |= 1 << (call % 64);
                match next {
                    Some(next) if seen.insert((taken.clone(), next.clone())) => {
                        decisions.push((place, call, std::mem::replace(&mut state, next)));
                        explained = explained.max(decisions.len());
                        events.take_out(place, call);
                        place = events.next[0];
                    }
                    Some(_) | None => {
                        taken[call / 64] &= !(1 << (call % 64));
                        place = events.next[place];
                    }
                }
            }
            Some((_, true)) => {
                let Some((at, call, before)) = decisions.pop() else {
                    return Verdict::Impossible { explained };
                };
                state = before;
                taken[call / 64] &= !(1 << (call % 64));
                events.put_back(at, call);
                place = events.next[at];
            }
        }
    }
    Verdict::Exhausted
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A model of a single read/write register.
    struct Register;

    #[derive(Clone, Copy)]
    enum Call {
        Write(u8),
        Read(u8),
    }

    impl Model for Register {
        type State = u8;
        type Call = Call;

        fn initial(&self) -> u8 {
            0
        }

        fn step(&self, state: &u8, call: &Call) -> Option<u8> {
            match call {
                Call::Write(value) => Some(*value),
                Call::Read(value) => (value == state).then_some(*state),
            }
        }
    }

    fn check(history: &[(u64, Option<u64>, Call)], expected: Verdict) {
        let history: Vec<_> =
            history.iter().map(|&(invoked, returned, call)| Timed { invoked, returned, call }).collect();
        assert_eq!(super::check(&Register, &history, 10_000), expected);
    }

    #[test]
    fn overlapping_calls_may_happen_in_any_order() {
        use Call::{Read, Write};
        check(&[(0, Some(9), Write(1)), (1, Some(2), Read(0)), (3, Some(4), Read(1))], Verdict::Linearizable);
        check(
            &[(0, Some(9), Write(1)), (1, Some(2), Read(1)), (3, Some(4), Read(0))],
            Verdict::Impossible { explained: 2 },
        );
    }

    #[test]
    fn an_operation_without_a_response_takes_effect_late_or_never() {
        use Call::{Read, Write};
        check(&[(0, None, Write(1)), (1, Some(2), Read(0)), (3, Some(4), Read(1))], Verdict::Linearizable);
        check(&[(0, None, Write(1)), (1, Some(2), Read(0))], Verdict::Linearizable);
        check(&[(5, None, Write(1)), (1, Some(2), Read(1))], Verdict::Impossible { explained: 0 });
    }

    #[test]
    fn exceeding_the_step_limit_is_a_failure() {
        let history: Vec<_> =
            (0..10).map(|value| Timed { invoked: 0, returned: Some(9), call: Call::Write(value) }).collect();
        assert_eq!(super::check(&Register, &history, 5), Verdict::Exhausted);
    }
}
