//! Runs one log search in rounds. Each round requests a page from the nodes, merges the pages, and records
//! each node's last sent position.
//!
//! Lines that do not fit in the merged page are dropped and requested again later. A search therefore holds
//! one page, regardless of the number of nodes and lines.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use api::log_search::{Item, Line, PAGE_LINES_MAX, Page, Position, Search, SearchResponse};
use futures::{FutureExt as _, StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use jiff::{SignedDuration, Timestamp};
use tokio::time::Instant;

use super::{limits, nodes::Nodes};

/// Allowance for node clock skew. A search without `follow` ignores lines later than its start time plus this
/// allowance. Without that cutoff, a busy pod would keep the search running forever.
const CLOCK_SKEW: SignedDuration = SignedDuration::from_secs(60);

pub struct Session {
    nodes: Arc<dyn Nodes>,
    /// The parameters of the next request to the nodes. Its `after` position is used only for nodes that have
    /// not responded yet.
    search: Search,
    started: Timestamp,
    known: BTreeMap<String, Node>,
    round: u64,
    has_failed: bool,
}

struct Node {
    /// The position up to which this node's log lines were sent to the client.
    after: Option<Position>,
    state: State,
    /// The last round in which the node was queried.
    last_round: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    /// The node has unsent lines or was never queried.
    Behind,
    /// The node has pods that may write more lines.
    Live,
    Idle,
    Failed,
}

/// The parts of a response that are still needed after its lines are merged.
struct Summary {
    last: Option<Position>,
    more: bool,
    horizon: Timestamp,
    live: bool,
}

impl Session {
    pub(super) fn new(nodes: Arc<dyn Nodes>, mut search: Search, now: Timestamp) -> Self {
        if !search.follow {
            search.until = search.until.or(now.checked_add(CLOCK_SKEW).ok());
        }
        Self { nodes, search, started: now, known: BTreeMap::new(), round: 0, has_failed: false }
    }

    /// Returns the next batch of results, or `None` when the search has finished.
    pub async fn next(&mut self) -> Option<Vec<Item>> {
        let is_current = self.round > 0 && self.behind() == 0;
        if self.has_failed || (is_current && !self.search.follow) {
            return None;
        }
        if is_current {
            tokio::time::sleep(limits::FOLLOW_POLL).await;
        }
        if (self.round == 0 || self.search.follow) && self.find_nodes().is_none() {
            self.has_failed = true;
            return Some(vec![Item::Error { message: "the node list is not available yet".to_owned() }]);
        }
        self.round += 1;
        let mut page = Page::new(self.search.lines, self.search.newest);
        let responses = self.fetch(&mut page).await;
        let mut items = Vec::new();
        let has_more =
            |(_, response): &(String, Result<Summary, String>)| response.as_ref().is_ok_and(|of| of.more);
        if self.search.newest && (page.edge().is_some() || responses.iter().any(has_more)) {
            items.push(Item::Truncated);
        }
        let lines = page.into_lines();
        let sent = lines.last().map(Line::position);
        for (name, response) in responses {
            let Some(node) = self.known.get_mut(&name) else { continue };
            node.last_round = self.round;
            match response {
                Ok(summary) => node.advance(summary, &sent, self.search.newest),
                Err(_) if node.state == State::Failed => {}
                Err(reason) => {
                    node.state = State::Failed;
                    if self.search.newest {
                        node.after = Some(Position::before(self.started));
                    }

                    items.push(Item::Unanswered { node: name, reason });
                }
            }
        }
        if self.search.newest {
            self.search.after = Some(Position::before(self.started));
            (self.search.newest, self.search.lines) = (false, PAGE_LINES_MAX);
        }
        items.extend(lines.into_iter().map(Item::Line));
        items.extend((self.behind() == 0).then_some(Item::Current));
        Some(items)
    }

    fn behind(&self) -> usize {
        self.known.values().filter(|node| node.state == State::Behind).count()
    }

    fn find_nodes(&mut self) -> Option<()> {
        let mut before = std::mem::take(&mut self.known);
        for name in self.nodes.names()? {
            let new = || Node { after: self.search.after.clone(), state: State::Behind, last_round: 0 };
            let node = before.remove(&name).unwrap_or_else(new);
            self.known.insert(name, node);
        }
        Some(())
    }

    /// Returns the nodes to query in this round.
    fn due(&self) -> Vec<String> {
        let (mut due, mut idle) = (Vec::new(), Vec::new());
        for (name, node) in &self.known {
            match node.state {
                State::Behind => due.push(name.clone()),
                State::Live if self.search.follow => due.push(name.clone()),
                State::Idle if self.search.follow => idle.push((node.last_round, name)),
                State::Failed
                    if self.search.follow && node.last_round + limits::RETRY_ROUNDS <= self.round =>
                {
                    idle.push((node.last_round, name));
                }
                State::Live | State::Idle | State::Failed => {}
            }
        }
        idle.sort_unstable();
        due.extend(idle.into_iter().take(limits::IDLE_NODES_PER_ROUND).map(|(_, name)| name.clone()));
        due
    }

    /// Queries the nodes that are due and merges their lines into `page`.
    async fn fetch(&self, page: &mut Page) -> Vec<(String, Result<Summary, String>)> {
        // Request fewer lines per node when many nodes have unsent lines, because most lines would not fit in
        // the merged page.
        let share = (2 * PAGE_LINES_MAX / self.behind().max(1)).max(limits::LINES_PER_NODE_MIN);
        let lines = if self.round == 1 { self.search.lines } else { share.min(PAGE_LINES_MAX) };
        let (mut due, deadline) = (self.due().into_iter(), Instant::now() + limits::ROUND_TIMEOUT);
        let (mut in_flight, mut responses) = (FuturesUnordered::new(), Vec::new());
        loop {
            while in_flight.len() < limits::CONCURRENT_NODES_MAX
                && let Some(name) = due.next()
            {
                let node = &self.known[&name];
                let timeout = if node.state == State::Failed {
                    limits::FAILED_NODE_TIMEOUT
                } else {
                    limits::NODE_TIMEOUT
                };
                let timeout = timeout.min(deadline.saturating_duration_since(Instant::now()));
                let search = Search { after: node.after.clone(), lines, ..self.search.clone() };
                in_flight.push(fetch_one(Arc::clone(&self.nodes), name, search, timeout));
            }
            let Some((name, found)) = in_flight.next().await else { return responses };
            let summary = found.map(|found| merge(page, &name, found, self.search.newest));
            responses.push((name, summary));
        }
    }
}

impl Node {
    /// Updates the node's position and state. `sent` is the last line of the merged page.
    fn advance(&mut self, summary: Summary, sent: &Option<Position>, newest: bool) {
        let Summary { last, more, horizon, live } = summary;
        let (reached, state) = if !newest && (more || last > *sent) {
            (last.min(sent.clone()), State::Behind)
        } else {
            (last.max(Some(Position::before(horizon))), if live { State::Live } else { State::Idle })
        };
        (self.after, self.state) = (reached.max(self.after.take()), state);
    }
}

fn fetch_one(
    nodes: Arc<dyn Nodes>,
    name: String,
    search: Search,
    timeout: Duration,
) -> BoxFuture<'static, (String, Result<SearchResponse, String>)> {
    async move {
        if timeout.is_zero() {
            return (name, Err("not queried because other nodes took too long".to_owned()));
        }
        let found = tokio::time::timeout(timeout, nodes.fetch(&name, &search)).await;
        let found = found.unwrap_or_else(|_| Err("the request timed out".to_owned()));
        let found = found.map_err(|why| why.chars().take(limits::REASON_CHARS_MAX).collect::<String>());
        (name, found.and_then(|found| check(found, &search)))
    }
    .boxed()
}

/// Rejects a response that would stall the search or that contains unauthorized lines.
fn check(found: SearchResponse, search: &Search) -> Result<SearchResponse, String> {
    let was_requested = |line: &Line| {
        line.id.len() <= limits::ID_BYTES_MAX
            && Some(line.position()) > search.after
            && (search.namespace.is_empty() || line.namespace == search.namespace)
            && (search.pod.is_empty() || line.pod == search.pod)
    };
    let is_stuck = found.more && found.lines.is_empty() && !search.newest;
    if is_stuck || found.lines.len() > search.lines || !found.lines.iter().all(was_requested) {
        return Err("the response does not match the request".to_owned());
    }
    Ok(found)
}

fn merge(page: &mut Page, node: &str, found: SearchResponse, newest: bool) -> Summary {
    let SearchResponse { lines, more, horizon, live } = found;
    let last = lines.iter().map(Line::position).max();
    if let Some(last) = last.as_ref().filter(|_| more && !newest) {
        // This node has more lines, which may precede lines from other nodes. End the merged page after this
        // node's last line to keep the output in order.
        page.cut(Position { time: last.time, id: format!("{}\0", last.id) });
    }
    for line in lines {
        page.push(Line { node: node.to_owned(), ..line });
    }
    Summary { last, more, horizon, live }
}

#[cfg(test)]
mod tests {
    use async_trait::async_trait;
    use parking_lot::Mutex;

    use super::*;

    /// Maps node names to line timestamps in seconds. The node `mute` never responds, and the node `liar`
    /// always reports more lines but sends none.
    struct Fake(Mutex<BTreeMap<String, Vec<i64>>>);

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(second).unwrap()
    }

    #[async_trait]
    impl Nodes for Fake {
        fn names(&self) -> Option<Vec<String>> {
            Some(self.0.lock().keys().cloned().collect())
        }

        async fn fetch(&self, node: &str, search: &Search) -> Result<SearchResponse, String> {
            if node == "mute" {
                std::future::pending::<()>().await;
            }
            let mut page = Page::new(search.lines, search.newest);
            let seconds = self.0.lock()[node].clone();
            for second in &seconds {
                let line =
                    Line { time: at(*second), id: node.to_owned(), node: "other".into(), ..Line::default() };
                if Some(line.position()) > search.after {
                    page.push(line);
                }
            }
            let (more, horizon) =
                (page.edge().is_some() || node == "liar", at(seconds.last().map_or(0, |last| last + 1)));
            Ok(SearchResponse { lines: page.into_lines(), more, horizon, live: false })
        }
    }

    fn start(nodes: impl IntoIterator<Item = (String, Vec<i64>)>, search: Search) -> (Arc<Fake>, Session) {
        let fake = Arc::new(Fake(Mutex::new(nodes.into_iter().collect())));
        (fake.clone(), Session::new(fake, search, at(10)))
    }

    /// Summarizes the search results up to the next `Current` item, which signals that the search has caught
    /// up.
    async fn until_current(session: &mut Session) -> Vec<String> {
        let mut seen = Vec::new();
        loop {
            for item in session.next().await.unwrap() {
                seen.push(match item {
                    Item::Line(line) => format!("{}@{}", line.time.as_second(), line.node),
                    Item::Unanswered { node, .. } => format!("no {node}"),
                    Item::Truncated => "...".to_owned(),
                    Item::Error { message } => message,
                    Item::Current => return seen,
                });
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn all_lines_of_many_nodes_come_once_and_in_order() {
        let node = |second: i64| if second % 3 > 0 { 0 } else { second % 200 };
        let nodes = (0..200).map(|of| (format!("n{of}"), (0..16_000).filter(|at| node(*at) == of).collect()));
        let (_, mut session) = start(nodes, Search { lines: PAGE_LINES_MAX, ..Search::default() });
        let expected: Vec<String> = (0..16_000).map(|second| format!("{second}@n{}", node(second))).collect();
        assert!(until_current(&mut session).await == expected);
        assert!(session.next().await.is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn a_followed_tail_names_silent_and_lying_nodes_once_and_finds_new_ones() {
        let nodes = [("a", vec![1, 4]), ("b", vec![2, 3]), ("liar", vec![]), ("mute", vec![])];
        let search = Search { lines: 2, newest: true, follow: true, ..Search::default() };
        let (fake, mut session) = start(nodes.map(|(name, seconds)| (name.to_owned(), seconds)), search);
        assert_eq!(until_current(&mut session).await, ["...", "no mute", "3@b", "4@a"]);
        fake.0.lock().extend([("a".to_owned(), vec![1, 4, 12]), ("c".to_owned(), vec![5, 11])]);
        assert_eq!(until_current(&mut session).await, ["no liar", "11@c", "12@a"]);
        for _ in 0..2 * limits::RETRY_ROUNDS {
            assert!(until_current(&mut session).await.is_empty());
        }
    }
}
