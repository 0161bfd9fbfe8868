//! One search, as rounds: each asks nodes for a page, merges the pages into one, and notes how far each node's lines were sent.
//!
//! Lines that do not fit the merged page are not held: their node is asked for them again. So a search holds one page, however many nodes and
//! lines there are.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use api::log_search::{Found, Item, Line, PAGE_LINES_MAX, Page, Position, Search};
use futures::{FutureExt as _, StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use jiff::{SignedDuration, Timestamp};
use tokio::time::Instant;

use super::{limits, nodes::Nodes};

/// A search that is not followed ends at its start, give or take the clocks of the nodes. Otherwise a busy pod would keep it going.
const CLOCK_SKEW: SignedDuration = SignedDuration::from_secs(60);

pub struct Session {
    nodes: Arc<dyn Nodes>,
    /// What the nodes are asked next. `after` is for nodes that have not answered yet.
    search: Search,
    started: Timestamp,
    known: BTreeMap<String, Node>,
    round: u64,
    has_failed: bool,
}

struct Node {
    /// Its lines were sent up to here.
    after: Option<Position>,
    state: State,
    /// The last round in which it was asked.
    asked: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    /// It has lines that were not sent, or was never asked.
    Behind,
    /// It has pods that may write more.
    Live,
    Idle,
    Failed,
}

/// What is remembered of an answer once its lines are merged.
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

    /// The items of the next round; `None` when the search is over.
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
            return Some(vec![Item::Error { message: "the server does not know the nodes yet".to_owned() }]);
        }
        self.round += 1;
        let mut page = Page::new(self.search.lines, self.search.newest);
        let answers = self.ask(&mut page).await;
        let mut items = Vec::new();
        let has_more =
            |(_, answer): &(String, Result<Summary, String>)| answer.as_ref().is_ok_and(|of| of.more);
        if self.search.newest && (page.edge().is_some() || answers.iter().any(has_more)) {
            items.push(Item::Truncated);
        }
        let lines = page.into_lines();
        let sent = lines.last().map(Line::position);
        for (name, answer) in answers {
            let Some(node) = self.known.get_mut(&name) else { continue };
            node.asked = self.round;
            match answer {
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
            let new = || Node { after: self.search.after.clone(), state: State::Behind, asked: 0 };
            let node = before.remove(&name).unwrap_or_else(new);
            self.known.insert(name, node);
        }
        Some(())
    }

    /// The nodes to ask in this round.
    fn due(&self) -> Vec<String> {
        let (mut due, mut idle) = (Vec::new(), Vec::new());
        for (name, node) in &self.known {
            match node.state {
                State::Behind => due.push(name.clone()),
                State::Live if self.search.follow => due.push(name.clone()),
                State::Idle if self.search.follow => idle.push((node.asked, name)),
                State::Failed if self.search.follow && node.asked + limits::RETRY_ROUNDS <= self.round => {
                    idle.push((node.asked, name));
                }
                State::Live | State::Idle | State::Failed => {}
            }
        }
        idle.sort_unstable();
        due.extend(idle.into_iter().take(limits::IDLE_NODES_PER_ROUND).map(|(_, name)| name.clone()));
        due
    }

    /// Asks the nodes that are due, and merges their lines into the page.
    async fn ask(&self, page: &mut Page) -> Vec<(String, Result<Summary, String>)> {
        // Where many nodes have more, most of a whole page from each would be thrown away.
        let share = (2 * PAGE_LINES_MAX / self.behind().max(1)).max(limits::LINES_PER_NODE_MIN);
        let lines = if self.round == 1 { self.search.lines } else { share.min(PAGE_LINES_MAX) };
        let (mut due, deadline) = (self.due().into_iter(), Instant::now() + limits::ROUND_TIMEOUT);
        let (mut asking, mut answers) = (FuturesUnordered::new(), Vec::new());
        loop {
            while asking.len() < limits::NODES_AT_ONCE_MAX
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
                asking.push(ask_one(Arc::clone(&self.nodes), name, search, timeout));
            }
            let Some((name, found)) = asking.next().await else { return answers };
            let summary = found.map(|found| merge(page, &name, found, self.search.newest));
            answers.push((name, summary));
        }
    }
}

impl Node {
    /// `sent` is the last line of the merged page.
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

fn ask_one(
    nodes: Arc<dyn Nodes>,
    name: String,
    search: Search,
    timeout: Duration,
) -> BoxFuture<'static, (String, Result<Found, String>)> {
    async move {
        if timeout.is_zero() {
            return (name, Err("it was not asked: other nodes took too long".to_owned()));
        }
        let found = tokio::time::timeout(timeout, nodes.ask(&name, &search)).await;
        let found = found.unwrap_or_else(|_| Err("no answer in time".to_owned()));
        let found = found.map_err(|why| why.chars().take(limits::REASON_CHARS_MAX).collect::<String>());
        (name, found.and_then(|found| check(found, &search)))
    }
    .boxed()
}

/// Refuses an answer that would keep the search from advancing, or that shows what was not authorized.
fn check(found: Found, search: &Search) -> Result<Found, String> {
    let is_asked_for = |line: &Line| {
        line.id.len() <= limits::ID_BYTES_MAX
            && Some(line.position()) > search.after
            && (search.namespace.is_empty() || line.namespace == search.namespace)
            && (search.pod.is_empty() || line.pod == search.pod)
    };
    let is_stuck = found.more && found.lines.is_empty() && !search.newest;
    if is_stuck || found.lines.len() > search.lines || !found.lines.iter().all(is_asked_for) {
        return Err("its answer is not what it was asked for".to_owned());
    }
    Ok(found)
}

fn merge(page: &mut Page, node: &str, found: Found, newest: bool) -> Summary {
    let Found { lines, more, horizon, live } = found;
    let last = lines.iter().map(Line::position).max();
    if let Some(last) = last.as_ref().filter(|_| more && !newest) {
        // The lines of other nodes that come later must wait for the next ones of this node.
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

    /// Nodes with the seconds of their lines. `mute` never answers, and `liar` always has more of nothing.
    struct Fake(Mutex<BTreeMap<String, Vec<i64>>>);

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(second).unwrap()
    }

    #[async_trait]
    impl Nodes for Fake {
        fn names(&self) -> Option<Vec<String>> {
            Some(self.0.lock().keys().cloned().collect())
        }

        async fn ask(&self, node: &str, search: &Search) -> Result<Found, String> {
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
            Ok(Found { lines: page.into_lines(), more, horizon, live: false })
        }
    }

    fn start(nodes: impl IntoIterator<Item = (String, Vec<i64>)>, search: Search) -> (Arc<Fake>, Session) {
        let fake = Arc::new(Fake(Mutex::new(nodes.into_iter().collect())));
        (fake.clone(), Session::new(fake, search, at(10)))
    }

    /// The items up to the next `Current`, in short.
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
