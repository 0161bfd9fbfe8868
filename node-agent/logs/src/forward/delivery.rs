//! Delivers batches, retrying during outages and dropping lines that are permanently rejected.
//!
//! The HTTP status alone cannot distinguish a failing receiver from a bad line: a closed index returns 400
//! for every line, and one bad line may cause a 500. After a rejection, a harmless log entry is therefore
//! sent as a probe. If the receiver accepts the probe, the batch is at fault and is bisected to find the bad
//! lines.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering::Relaxed},
};

use async_trait::async_trait;
use jiff::Timestamp;
use tracing::{info, warn};

use super::batch::{Entry, Origin};
use crate::limits;

const NOTICE: &str = "kontiki: the receiver has refused log lines of this node";

/// The delivery result for a line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Accepted,
    /// The receiver rejected the line as invalid.
    Refused,
    /// The receiver returned an internal error.
    Crashed,
    /// The receiver is unreachable or overloaded, or denied access.
    Unavailable,
}

impl Verdict {
    /// Classifies an HTTP status code.
    pub fn of(status: u16) -> Self {
        match status {
            200..300 => Self::Accepted,
            400 | 413 | 422 => Self::Refused,
            500 => Self::Crashed,
            _ => Self::Unavailable,
        }
    }
}

/// The delivery result for a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// The request was accepted, except for `rejected` lines, which must not be retried.
    Accepted { rejected: u64 },
    /// The whole request failed with this error message.
    Failed(Verdict, String),
    /// Per-line results, with the first error message.
    Itemized(Vec<Verdict>, String),
}

/// A destination for log lines.
#[async_trait]
pub trait Receiver: Send + Sync {
    async fn send(&self, entries: &[Entry]) -> Reply;
}

#[derive(Default)]
pub struct Counts {
    pub sent: AtomicU64,
    pub refused: AtomicU64,
    pub failures: AtomicU64,
}

/// The delivery of one batch.
pub struct Delivery<'a> {
    receiver: &'a dyn Receiver,
    counts: &'a Counts,
    node: &'a str,
    /// Stack of pending sub-batches, each with the number of times the receiver has answered it with an
    /// internal error.
    parts: Vec<(Vec<Entry>, u32)>,
    /// Whether the receiver is known to be healthy: it accepted a harmless test entry and has had no outage
    /// since.
    is_working: bool,
    outages: u32,
    /// The number of dropped lines, and the reason for the most recent drop.
    dropped: (u64, String),
}

impl<'a> Delivery<'a> {
    pub fn new(receiver: &'a dyn Receiver, counts: &'a Counts, node: &'a str) -> Self {
        Self {
            receiver,
            counts,
            node,
            parts: Vec::new(),
            is_working: false,
            outages: 0,
            dropped: (0, String::new()),
        }
    }

    /// Returns once every line has been accepted or dropped.
    pub async fn deliver(mut self, entries: Vec<Entry>) {
        self.parts.push((entries, 0));
        while let Some((part, crashes)) = self.parts.pop() {
            if !part.is_empty() {
                self.send(part, crashes).await;
            }
        }
        if self.outages > 0 {
            info!("log forwarding resumed");
        }
        let (lines, why) = self.dropped;
        if lines > 0 {
            self.counts.refused.fetch_add(lines, Relaxed);
            warn!(lines, why, "dropped log lines rejected by the receiver");
        }
    }

    async fn send(&mut self, part: Vec<Entry>, crashes: u32) {
        let lines = part.len() as u64;
        let reply = self.receiver.send(&part).await;
        let (rest, verdict, why, is_isolated) = match reply {
            Reply::Accepted { rejected } => {
                self.counts.sent.fetch_add(lines.saturating_sub(rejected), Relaxed);
                return self.drop_lines(rejected.min(lines), "a partial success");
            }
            Reply::Failed(verdict, why) => (part, verdict, why, lines == 1),
            Reply::Itemized(verdicts, why) => {
                let rest =
                    part.into_iter().zip(&verdicts).filter(|(_, verdict)| **verdict != Verdict::Accepted);
                let rest: Vec<Entry> = rest.map(|(entry, _)| entry).collect();
                self.counts.sent.fetch_add(lines - rest.len() as u64, Relaxed);
                let worst = [Verdict::Unavailable, Verdict::Crashed, Verdict::Refused];
                let Some(verdict) = worst.into_iter().find(|verdict| verdicts.contains(verdict)) else {
                    return;
                };
                let is_isolated = verdict == Verdict::Refused || rest.len() == 1;
                (rest, verdict, why, is_isolated)
            }
        };
        self.counts.failures.fetch_add(1, Relaxed);
        // Blame the lines for a rejection only if the receiver was known to be healthy beforehand.
        let was_working = self.is_working;
        self.is_working = match verdict {
            Verdict::Refused if was_working => true,
            Verdict::Refused | Verdict::Crashed => self.accepts_notice().await,
            Verdict::Accepted | Verdict::Unavailable => false,
        };
        if !self.is_working {
            self.wait(rest, &why).await;
        } else if !is_isolated {
            self.halve(rest);
        } else if verdict == Verdict::Crashed && crashes + 1 < limits::CRASHES_MAX {
            tokio::time::sleep(limits::CRASH_RETRY.delay(crashes + 1)).await;
            self.parts.push((rest, crashes + 1));
        } else if was_working {
            self.drop_lines(rest.len() as u64, &why);
        } else {
            self.parts.push((rest, crashes));
        }
    }

    async fn wait(&mut self, part: Vec<Entry>, why: &str) {
        if self.outages == 0 {
            warn!(why, "cannot forward logs; buffering on disk");
        }
        self.outages = self.outages.saturating_add(1);
        // Split a large batch before retrying: some proxies close the connection when a request is too large,
        // which looks like an outage.
        if part.iter().map(|entry| entry.text.len()).sum::<usize>() > limits::LINE_BYTES_MAX {
            self.halve(part);
        } else {
            self.parts.push((part, 0));
        }
        tokio::time::sleep(retry::RESTART.delay(self.outages)).await;
    }

    fn halve(&mut self, mut part: Vec<Entry>) {
        let second = part.split_off(part.len() / 2);
        self.parts.extend([(second, 0), (part, 0)]);
    }

    fn drop_lines(&mut self, lines: u64, why: &str) {
        if lines > 0 {
            self.dropped = (self.dropped.0 + lines, why.to_owned());
        }
    }

    async fn accepts_notice(&self) -> bool {
        let time = Timestamp::now();
        let notice = [Entry {
            origin: Arc::new(Origin { container: "kontiki".to_owned(), ..Origin::default() }),
            time,
            id: format!("{}-{}", self.node, time.as_nanosecond()),
            stream: "stderr",
            text: NOTICE.to_owned(),
        }];
        match self.receiver.send(&notice).await {
            Reply::Accepted { rejected } => rejected == 0,
            Reply::Failed(..) => false,
            Reply::Itemized(verdicts, _) => verdicts == [Verdict::Accepted],
        }
    }
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;

    use super::*;

    /// A fake log receiver that fails the first `outage` requests, and then only requests that contain the
    /// line `bad`.
    struct Fake {
        verdict: Verdict,
        outage: Mutex<u32>,
        taken: Mutex<Vec<String>>,
    }

    #[async_trait]
    impl Receiver for Fake {
        async fn send(&self, entries: &[Entry]) -> Reply {
            let mut outage = self.outage.lock();
            if *outage > 0 || entries.iter().any(|entry| entry.text == "bad") {
                *outage = outage.saturating_sub(1);
                return Reply::Failed(self.verdict, "no".into());
            }
            self.taken
                .lock()
                .extend(entries.iter().map(|entry| entry.text.clone()).filter(|text| text != NOTICE));
            Reply::Accepted { rejected: 0 }
        }
    }

    /// Returns the delivered lines and the number of dropped lines.
    async fn delivered(verdict: Verdict, outage: u32, lines: &str) -> (String, u64) {
        let (fake, counts) =
            (Fake { verdict, outage: Mutex::new(outage), taken: Mutex::default() }, Counts::default());
        let entries = lines.split(' ').map(|text| Entry { text: text.into(), ..Entry::default() });
        Delivery::new(&fake, &counts, "n1").deliver(entries.collect()).await;
        (fake.taken.into_inner().join(" "), counts.refused.into_inner())
    }

    #[tokio::test(start_paused = true)]
    async fn an_outage_loses_nothing_whatever_its_status() {
        for verdict in [Verdict::Unavailable, Verdict::Refused, Verdict::Crashed] {
            for (outage, lines) in [(1, "a"), (2, "a"), (101, "a"), (100, "a b c")] {
                assert_eq!(
                    delivered(verdict, outage, lines).await,
                    (lines.to_owned(), 0),
                    "{verdict:?} {outage}"
                );
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_lines_that_are_always_refused_are_dropped() {
        for verdict in [Verdict::Refused, Verdict::Crashed] {
            assert_eq!(delivered(verdict, 9, "a bad b c bad d").await, ("a b c d".to_owned(), 2));
            assert_eq!(delivered(verdict, 0, "bad").await, (String::new(), 1));
        }
    }
}
