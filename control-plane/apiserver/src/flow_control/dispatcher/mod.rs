//! The dispatcher of API priority and fairness.
//!
//! Who gets seats, and when. It has no clock and no lock: it is told what arrives and what leaves, and answers whose turn has come.
//!
//! Two rules differ from kube-apiserver's:
//!
//! - A level borrows the lendable seats that are idle at this moment, and not those of the last ten seconds. A level that has lent seats can use
//!   them again at once, so the server is above its limit until the requests of the borrower have ended.
//! - A flow that holds more than half of a level's nominal seats leaves a quarter of them free. Requests that never end, such as those whose body
//!   does not come, keep nobody else out.

use std::{
    collections::{BTreeMap, HashMap},
    time::Duration,
};

use super::queues::{Queues, Queuing, Waiting};

/// What a priority level may use, in seats.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Limits {
    /// What it can always have.
    pub(super) nominal: usize,
    /// How many of these seats other priority levels may borrow.
    pub(super) lendable: usize,
    /// What it may borrow; none for all there is.
    pub(super) borrowable: Option<usize>,
    /// None if requests are rejected that find no seat.
    pub(super) queuing: Option<Queuing>,
}

/// A priority level, for as long as it is configured or busy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LevelId(u64);

/// What arrives.
#[derive(Clone, Copy, Debug)]
pub(super) struct Request {
    /// The hash of its flow.
    pub(super) flow: u64,
    pub(super) seats: usize,
    /// It joins a queue that is shorter than this, whatever the level's limit is.
    pub(super) queue_length_min: usize,
}

/// A request that executes or waits. It must [leave](Dispatcher::leave) once.
#[derive(Debug)]
pub(super) struct Ticket {
    level: LevelId,
    request: Request,
    /// Its queue and its number, if it had to join one.
    queued: Option<(u32, u64)>,
}

/// A request that was not rejected.
pub(super) struct Arrival<W> {
    pub(super) ticket: Ticket,
    /// The waiting requests whose turn has come; this one may be among them.
    pub(super) dispatched: Vec<W>,
}

/// Why a request gets a 429.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Rejection {
    /// No seat, and the level has no queues.
    ConcurrencyLimit,
    /// All queues of the flow's hand are full.
    QueueFull,
    /// It has waited too long.
    TimeOut,
}

struct Level<W> {
    name: String,
    limits: Limits,
    seats_used: usize,
    /// Seats that are used, by flow.
    flows: HashMap<u64, usize>,
    queues: Queues<W>,
}

/// All priority levels. `W` is how a request is told that its turn has come.
pub(super) struct Dispatcher<W> {
    levels: BTreeMap<LevelId, Level<W>>,
    /// The last number that a level or a waiting request got.
    last_id: u64,
}

impl<W> Default for Dispatcher<W> {
    fn default() -> Self {
        Self { levels: BTreeMap::new(), last_id: 0 }
    }
}

impl<W> Dispatcher<W> {
    /// Sets the levels by their names. One that is no longer among them serves the requests that it has, and neither lends nor borrows.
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

    /// A request arrives. It executes at once unless `waker` is called.
    pub(super) fn arrive(
        &mut self,
        id: LevelId,
        request: Request,
        waker: impl FnOnce() -> W,
    ) -> Result<Arrival<W>, Rejection> {
        let mut ticket = Ticket { level: id, request, queued: None };
        let Request { flow, seats, queue_length_min } = request;
        let idle = self.lendable_idle();
        // Its level was deleted between classification and now.
        let Some(level) = self.levels.get_mut(&id) else {
            return Ok(Arrival { ticket, dispatched: Vec::new() });
        };
        if level.queues.is_empty() && level.fits(flow, seats, level.room(idle)) {
            level.take(flow, seats);
            return Ok(Arrival { ticket, dispatched: Vec::new() });
        }
        let queuing = level.limits.queuing.ok_or(Rejection::ConcurrencyLimit)?;
        let shortest = level.queues.shortest(flow, queuing);
        let has_room =
            |(_, length): &(u32, usize)| *length < queuing.queue_length_limit.max(queue_length_min);
        let (queue, _) = shortest.filter(has_room).ok_or(Rejection::QueueFull)?;
        self.last_id += 1;
        level.queues.push(queue, Waiting { id: self.last_id, flow, seats, waker: waker() });
        ticket.queued = Some((queue, self.last_id));
        Ok(Arrival { ticket, dispatched: self.dispatch() })
    }

    /// A request ends after it executed for so long, or gives up waiting. Answers whose turn has come.
    pub(super) fn leave(&mut self, ticket: &Ticket, took: Duration) -> Vec<W> {
        let Request { flow, seats, .. } = ticket.request;
        let Some(level) = self.levels.get_mut(&ticket.level) else { return Vec::new() };
        if ticket.queued.is_none_or(|(queue, id)| level.queues.remove(queue, id, seats, took)) {
            level.give_back(flow, seats);
        }
        self.dispatch()
    }

    /// Gives free seats to waiting requests: first to the level that has the least of its nominal seats.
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

    /// Seats that can be borrowed now; negative while lenders have taken back what borrowers still use.
    fn lendable_idle(&self) -> i64 {
        self.levels.values().map(Level::lends).sum()
    }
}

impl<W> Level<W> {
    /// What others can have of its seats; negative for what it has borrowed.
    fn lends(&self) -> i64 {
        let Limits { nominal, lendable, .. } = self.limits;
        nominal as i64 - self.seats_used.max(nominal - lendable) as i64
    }

    /// Seats that it could take now, while so many can be borrowed in the whole server.
    fn room(&self, lendable_idle: i64) -> usize {
        let of_others = usize::try_from(lendable_idle - self.lends()).unwrap_or(0);
        let borrowed_max = self.limits.borrowable.map_or(of_others, |limit| limit.min(of_others));
        (self.limits.nominal + borrowed_max).saturating_sub(self.seats_used)
    }

    /// Seats that a flow has to leave to others.
    fn reserve(&self, flow: u64) -> usize {
        let is_large = |seats: usize| seats * 2 > self.limits.nominal;
        let holds_much =
            is_large(self.seats_used) && self.flows.get(&flow).is_some_and(|seats| is_large(*seats));
        if holds_much { self.limits.nominal / 4 } else { 0 }
    }

    /// A level that executes nothing takes any one request, so that none is too wide to be served.
    fn fits(&self, flow: u64, seats: usize, room: usize) -> bool {
        self.seats_used == 0 || seats + self.reserve(flow) <= room
    }

    /// The queue whose first request can begin. Narrow requests do not overtake a wide one whose turn it is.
    fn next(&self, lendable_idle: i64) -> Option<u32> {
        let room = self.room(lendable_idle);
        let fits = |request: &Waiting<W>| self.fits(request.flow, request.seats, room);
        let (queue, first) = self.queues.next(|request| self.reserve(request.flow) == 0 || fits(request))?;
        fits(first).then_some(queue)
    }

    fn take(&mut self, flow: u64, seats: usize) {
        self.seats_used += seats;
        *self.flows.entry(flow).or_default() += seats;
    }

    fn give_back(&mut self, flow: u64, seats: usize) {
        self.seats_used -= seats;
        let left = self.flows.remove(&flow).unwrap_or(seats) - seats;
        if left > 0 {
            self.flows.insert(flow, left);
        }
    }
}

#[cfg(test)]
mod tests;
