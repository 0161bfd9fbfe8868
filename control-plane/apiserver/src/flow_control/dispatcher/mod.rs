//! The dispatcher of API priority and fairness.
//!
//! Assigns seats to requests. It is a state machine without a clock or lock: the caller reports arrivals and
//! departures, and receives the requests to dispatch.
//!
//! Two rules differ from kube-apiserver's:
//!
//! - A priority level borrows the lendable seats that are idle now, regardless of usage in the last ten
//!   seconds. The lending level can reclaim its seats immediately, in which case the server exceeds its
//!   concurrency limit until the borrower's requests finish.
//! - A flow that holds more than half of a level's nominal seats must leave a quarter of them free. Stalled
//!   requests, such as those whose body never arrives, thus cannot starve other flows.

use std::{
    collections::{BTreeMap, HashMap},
    time::Duration,
};

use super::queues::{QueuedRequest, Queues, Queuing};

/// The seat limits of a priority level.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Limits {
    /// The guaranteed number of seats.
    pub(super) nominal: usize,
    /// The number of nominal seats that other priority levels may borrow.
    pub(super) lendable: usize,
    /// Maximum seats that the level may borrow, or `None` for no limit.
    pub(super) borrowable: Option<usize>,
    /// `None` if requests are rejected instead of queued when no seat is free.
    pub(super) queuing: Option<Queuing>,
}

/// Identifies a priority level while it is configured or still has requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LevelId(u64);

/// A request for seats.
#[derive(Clone, Copy, Debug)]
pub(super) struct Request {
    /// The hash of the request's flow.
    pub(super) flow: u64,
    pub(super) seats: usize,
    /// For this request only, the priority level's queue length limit is raised to at least this value.
    pub(super) queue_length_min: usize,
}

/// A handle to an executing or queued request. Must be passed to [`Dispatcher::leave`] exactly once.
#[derive(Debug)]
pub(super) struct Ticket {
    level: LevelId,
    request: Request,
    /// The queue index and request ID, if the request was queued.
    queued: Option<(u32, u64)>,
}

/// The result of admitting a request.
pub(super) struct Arrival<W> {
    pub(super) ticket: Ticket,
    /// The wakers of queued requests that can now execute, possibly including this one.
    pub(super) dispatched: Vec<W>,
}

/// The reason a request is rejected with 429.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Rejection {
    /// No seat is free, and the level has no queues.
    ConcurrencyLimit,
    /// All queues that shuffle sharding assigns to the request's flow are full.
    QueueFull,
    /// The request was queued for too long.
    TimeOut,
}

struct Level<W> {
    name: String,
    limits: Limits,
    seats_used: usize,
    /// The seats in use, by flow.
    flows: HashMap<u64, usize>,
    queues: Queues<W>,
}

/// The state of all priority levels. `W` is the waker that notifies a queued request of its dispatch.
pub(super) struct Dispatcher<W> {
    levels: BTreeMap<LevelId, Level<W>>,
    /// The last ID assigned to a level or a queued request.
    last_id: u64,
}

impl<W> Default for Dispatcher<W> {
    fn default() -> Self {
        Self { levels: BTreeMap::new(), last_id: 0 }
    }
}

impl<W> Dispatcher<W> {
    /// Replaces the priority levels, matching old and new ones by name. A removed level finishes its
    /// remaining requests, but no longer lends or borrows seats.
    pub(super) fn configure(
        &mut self,
        wanted: &BTreeMap<String, Limits>,
    ) -> (BTreeMap<String, LevelId>, Vec<W>) {
        self.levels.retain(|_, level| wanted.contains_key(&level.name) || level.seats_used > 0);
        let mut ids = BTreeMap::new();
        for (id, level) in &mut self.levels {
            let retired = Limits { lendable: 0, borrowable: Some(0), ..level.limits };
            level.limits = wanted.get(&level.name).copied().unwrap_or(retired);
            ids.insert(level.name.clone(), *id);
        }
        for (name, limits) in wanted {
            if !ids.contains_key(name) {
                self.last_id += 1;
                let (flows, queues) = (HashMap::new(), Queues::default());
                let level = Level { name: name.clone(), limits: *limits, seats_used: 0, flows, queues };
                self.levels.insert(LevelId(self.last_id), level);
                ids.insert(name.clone(), LevelId(self.last_id));
            }
        }
        (ids, self.dispatch())
    }

    /// Admits, queues or rejects a request. `waker` is called only if the request is queued.
    pub(super) fn arrive(
        &mut self,
        id: LevelId,
        request: Request,
        waker: impl FnOnce() -> W,
    ) -> Result<Arrival<W>, Rejection> {
        let mut ticket = Ticket { level: id, request, queued: None };
        let Request { flow, seats, queue_length_min } = request;
        let idle = self.lendable_idle();
        // The priority level may have been deleted since the request was classified.
        let Some(level) = self.levels.get_mut(&id) else {
            return Ok(Arrival { ticket, dispatched: Vec::new() });
        };
        if level.queues.is_empty() && level.fits(flow, seats, level.available_seats(idle)) {
            level.take(flow, seats);
            return Ok(Arrival { ticket, dispatched: Vec::new() });
        }
        let queuing = level.limits.queuing.ok_or(Rejection::ConcurrencyLimit)?;
        let shortest = level.queues.shortest(flow, queuing);
        let has_room =
            |(_, length): &(u32, usize)| *length < queuing.queue_length_limit.max(queue_length_min);
        let (queue, _) = shortest.filter(has_room).ok_or(Rejection::QueueFull)?;
        self.last_id += 1;
        level.queues.push(queue, QueuedRequest { id: self.last_id, flow, seats, waker: waker() });
        ticket.queued = Some((queue, self.last_id));
        Ok(Arrival { ticket, dispatched: self.dispatch() })
    }

    /// Removes a request that executed for `took` or stopped waiting. Returns the wakers of the requests that
    /// can now execute.
    pub(super) fn leave(&mut self, ticket: &Ticket, took: Duration) -> Vec<W> {
        let Request { flow, seats, .. } = ticket.request;
        let Some(level) = self.levels.get_mut(&ticket.level) else { return Vec::new() };
        if ticket.queued.is_none_or(|(queue, id)| level.queues.remove(queue, id, seats, took)) {
            level.release(flow, seats);
        }
        self.dispatch()
    }

    /// Assigns free seats to queued requests, starting with the level that uses the smallest share of its
    /// nominal seats.
    fn dispatch(&mut self) -> Vec<W> {
        let mut dispatched = Vec::new();
        loop {
            let waiting = self.levels.iter().filter(|(_, level)| !level.queues.is_empty());
            let mut idle = None;
            let ready = waiting.filter_map(|(id, level)| {
                let queue = level.next(*idle.get_or_insert_with(|| self.lendable_idle()))?;
                Some((level.seats_used * 100 / level.limits.nominal.max(1), *id, queue))
            });
            let Some((_, id, queue)) = ready.min() else { return dispatched };
            let level = self.levels.get_mut(&id).expect("it was just found");
            let request = level.queues.pop(queue).expect("the queue was chosen for its first request");
            level.take(request.flow, request.seats);
            dispatched.push(request.waker);
        }
    }

    /// The number of idle seats that priority levels may borrow. Negative if a level has reclaimed lent seats
    /// that another level is still using.
    fn lendable_idle(&self) -> i64 {
        self.levels.values().map(Level::lendable_seats).sum()
    }
}

impl<W> Level<W> {
    /// The number of seats that this level can lend now. Negative if it is borrowing.
    fn lendable_seats(&self) -> i64 {
        let Limits { nominal, lendable, .. } = self.limits;
        nominal as i64 - self.seats_used.max(nominal - lendable) as i64
    }

    /// The number of seats that this priority level can use now, given that `lendable_idle` seats can be
    /// borrowed server-wide.
    fn available_seats(&self, lendable_idle: i64) -> usize {
        let of_others = usize::try_from(lendable_idle - self.lendable_seats()).unwrap_or(0);
        let borrowed_max = self.limits.borrowable.map_or(of_others, |limit| limit.min(of_others));
        (self.limits.nominal + borrowed_max).saturating_sub(self.seats_used)
    }

    /// The number of seats that a flow must leave free for other flows.
    fn reserve(&self, flow: u64) -> usize {
        let is_large = |seats: usize| seats * 2 > self.limits.nominal;
        let holds_much =
            is_large(self.seats_used) && self.flows.get(&flow).is_some_and(|seats| is_large(*seats));
        if holds_much { self.limits.nominal / 4 } else { 0 }
    }

    /// Whether a request can execute now. An idle priority level admits any single request, so that even a
    /// request that needs more seats than the level has is eventually served.
    fn fits(&self, flow: u64, seats: usize, room: usize) -> bool {
        self.seats_used == 0 || seats + self.reserve(flow) <= room
    }

    /// Returns the next queue to dispatch from, if enough seats are free for its first request. If that
    /// request has to wait for more seats, smaller requests do not overtake it.
    fn next(&self, lendable_idle: i64) -> Option<u32> {
        let room = self.available_seats(lendable_idle);
        // Under overload, every arrival and departure would otherwise search the queues of each full level.
        if room == 0 && self.seats_used > 0 {
            return None;
        }
        let fits = |request: &QueuedRequest<W>| self.fits(request.flow, request.seats, room);
        let (queue, first) = self.queues.next(|request| self.reserve(request.flow) == 0 || fits(request))?;
        fits(first).then_some(queue)
    }

    fn take(&mut self, flow: u64, seats: usize) {
        self.seats_used += seats;
        *self.flows.entry(flow).or_default() += seats;
    }

    fn release(&mut self, flow: u64, seats: usize) {
        self.seats_used -= seats;
        let left = self.flows.remove(&flow).unwrap_or(seats) - seats;
        if left > 0 {
            self.flows.insert(flow, left);
        }
    }
}

#[cfg(test)]
mod tests;
