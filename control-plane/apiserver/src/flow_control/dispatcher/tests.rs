use super::*;

/// With 16 queues and a hand size of 2, shuffle sharding assigns flows 0, 2 and 4 pairs of queues that differ
/// by one queue.
const QUEUING: Queuing = Queuing { queues: 16, hand_size: 2, queue_length_limit: 3 };

/// A test dispatcher that uses each request's flow as its waker.
#[derive(Default)]
struct Fixture {
    dispatcher: Dispatcher<u64>,
    ids: BTreeMap<String, LevelId>,
    /// The flow ID of each request that was dispatched from a queue.
    woken: Vec<u64>,
}

fn own(nominal: usize) -> Limits {
    Limits { nominal, lendable: 0, borrowable: None, queuing: Some(QUEUING) }
}

impl Fixture {
    fn new(levels: &[(&str, Limits)]) -> Self {
        let mut fixture = Self::default();
        fixture.configure(levels);
        fixture
    }

    fn configure(&mut self, levels: &[(&str, Limits)]) {
        let levels = levels.iter().map(|(name, limits)| ((*name).to_owned(), *limits)).collect();
        let (ids, dispatched) = self.dispatcher.configure(&levels);
        self.ids = ids;
        self.woken.extend(dispatched);
    }

    fn submit(&mut self, level: &str, request: Request) -> Result<Ticket, Rejection> {
        let arrival = self.dispatcher.arrive(self.ids[level], request, || request.flow)?;
        self.woken.extend(arrival.dispatched);
        Ok(arrival.ticket)
    }

    fn arrive(&mut self, level: &str, flow: u64, seats: usize) -> Ticket {
        self.submit(level, Request { flow, seats, queue_length_min: 0 }).unwrap()
    }

    /// Submits requests for `flow` until one is rejected.
    fn flood(&mut self, level: &str, flow: u64) -> Vec<Ticket> {
        std::iter::from_fn(|| self.submit(level, Request { flow, seats: 1, queue_length_min: 0 }).ok())
            .collect()
    }

    fn leave(&mut self, ticket: &Ticket) {
        self.woken.extend(self.dispatcher.leave(ticket, Duration::from_millis(10)));
    }

    fn used(&self, level: &str) -> usize {
        self.dispatcher.levels[&self.ids[level]].seats_used
    }
}

#[test]
fn a_flood_fills_its_own_queues_and_another_flow_goes_before_it() {
    let mut fixture = Fixture::new(&[("l", own(1))]);
    let flood = fixture.flood("l", 0);
    assert_eq!(flood.len(), 1 + 2 * 3);
    let more = Request { flow: 0, seats: 1, queue_length_min: 0 };
    assert_eq!(fixture.submit("l", more).unwrap_err(), Rejection::QueueFull);
    assert!(fixture.submit("l", Request { queue_length_min: 4, ..more }).is_ok());
    fixture.arrive("l", 4, 1);
    flood[..3].iter().for_each(|ticket| fixture.leave(ticket));
    assert_eq!(fixture.woken, [0, 0, 4], "each queue has had one turn");
}

#[test]
fn one_user_cannot_take_the_whole_level() {
    let mut fixture = Fixture::new(&[("l", own(8))]);
    fixture.flood("l", 0);
    assert_eq!(fixture.used("l"), 6);
    fixture.arrive("l", 4, 1);
    assert_eq!((fixture.used("l"), &fixture.woken[..]), (7, &[4][..]));
}

#[test]
fn idle_seats_are_lent_and_a_flood_takes_none_from_their_owner() {
    let lender = Limits { lendable: 2, queuing: None, ..own(3) };
    let mut fixture = Fixture::new(&[("flooded", own(2)), ("lender", lender)]);
    let flood = fixture.flood("flooded", 0);
    assert_eq!(fixture.used("flooded"), 4);
    let owned = fixture.flood("lender", 2);
    assert_eq!(owned.len(), 3);
    let more = Request { flow: 2, seats: 1, queue_length_min: 0 };
    assert_eq!(fixture.submit("lender", more).unwrap_err(), Rejection::ConcurrencyLimit);
    flood[..2].iter().for_each(|ticket| fixture.leave(ticket));
    assert_eq!(fixture.used("flooded"), 2, "what was taken back is not borrowed again");
    fixture.leave(&owned[0]);
    assert_eq!(fixture.used("flooded"), 3);
}

#[test]
fn a_level_borrows_no_more_than_it_may() {
    let mut fixture = Fixture::new(&[
        ("l", Limits { borrowable: Some(1), ..own(2) }),
        ("lender", Limits { lendable: 9, ..own(9) }),
    ]);
    fixture.flood("l", 0);
    assert_eq!(fixture.used("l"), 3);
}

#[test]
fn a_wide_request_is_not_overtaken_and_is_served_even_if_it_is_wider_than_its_level() {
    let mut fixture = Fixture::new(&[("l", own(2))]);
    let first = fixture.arrive("l", 0, 1);
    let wide = fixture.arrive("l", 2, 5);
    fixture.arrive("l", 4, 1);
    assert!(fixture.woken.is_empty());
    fixture.leave(&first);
    assert_eq!(fixture.woken, [2]);
    fixture.leave(&wide);
    assert_eq!(fixture.woken, [2, 4]);
}

#[test]
fn canceled_requests_leave_no_state() {
    let mut fixture = Fixture::new(&[("l", own(1))]);
    let flood = fixture.flood("l", 0);
    flood.iter().rev().for_each(|ticket| fixture.leave(ticket));
    let level = &fixture.dispatcher.levels[&fixture.ids["l"]];
    assert!(
        fixture.woken.is_empty()
            && level.seats_used == 0
            && level.flows.is_empty()
            && level.queues.is_empty()
    );
}

#[test]
fn reconfiguration_preserves_in_flight_requests() {
    let mut fixture = Fixture::new(&[("l", own(1))]);
    let flood = fixture.flood("l", 0);
    fixture.configure(&[("l", own(2))]);
    assert_eq!((fixture.used("l"), fixture.woken.len()), (2, 1));
    fixture.configure(&[]);
    flood.iter().for_each(|ticket| fixture.leave(ticket));
    assert_eq!(fixture.woken.len(), 6, "a level that was deleted serves those who waited");
    fixture.configure(&[]);
    assert!(fixture.dispatcher.levels.is_empty());
}
