//! Format and expiration of simple tokens.
//!
//! As in etcd, a token has the form `RANDOM.INDEX`: sixteen letters and the index of the log entry that
//! issued it. A member that receives an unknown token can tell from the index whether it has yet to apply
//! that entry. The random part is secret, and only its SHA-256 is stored.
//!
//! As with leases, the set of valid tokens is replicated and the timers are local. Each member starts a
//! token's timer when it applies the command that issues or renews the token. A member that sees a token in
//! use proposes a renewal, at most a few times per TTL. The leader proposes expiring overdue tokens, and that
//! command includes the last renewal that the leader saw for each token.
//!
//! The caller supplies the current time, so that tests and simulations can control it.

use std::collections::HashMap;
use std::time::Duration;

use parking_lot::Mutex;
use rand::Rng;
use sha2::{Digest, Sha256};
use tokio::time::Instant;

use crate::limits::TOKEN_RENEWALS_PER_TTL;

/// The SHA-256 of a token's random part.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TokenId(pub [u8; 32]);

/// The replicated state of a token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Token {
    /// The user that the token authenticates.
    pub user: String,
    /// Index of the log entry that issued the token.
    pub issued: u64,
    /// The log index of the last renewal.
    pub renewed: u64,
}

const LETTERS: &[u8; 52] = b"abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ";
const LENGTH: usize = 16;

/// Generates the random part of a new token.
pub fn random() -> String {
    let mut random = rand::rng();
    (0..LENGTH).map(|_| char::from(LETTERS[random.random_range(0..LETTERS.len())])).collect()
}

/// Formats a token as `RANDOM.INDEX`.
pub fn text(random: &str, issued: u64) -> String {
    format!("{random}.{issued}")
}

/// Derives a token's ID from its random part.
pub fn id(random: &str) -> TokenId {
    TokenId(Sha256::digest(random.as_bytes()).into())
}

/// Parses a token into its ID and issue index. Returns `None` if it is malformed.
pub fn parse(text: &str) -> Option<(TokenId, u64)> {
    let (random, issued) = text.split_once('.')?;
    Some((id(random), issued.parse().ok()?))
}

/// The effect of a command on a token.
#[derive(Clone, Copy, Debug)]
pub enum Event {
    /// The token was issued or renewed at this log index.
    Renewed(TokenId, u64),
    /// The token was removed.
    Ended(TokenId),
}

/// The deadlines of all tokens.
#[derive(Debug, Default)]
pub struct Deadlines {
    tokens: Mutex<HashMap<TokenId, Clock>>,
}

#[derive(Clone, Copy, Debug)]
struct Clock {
    renewed: u64,
    since: Instant,
    /// The token does not expire before this time.
    kept_until: Instant,
    used: bool,
}

impl Deadlines {
    /// Replaces all tracked tokens, giving each a full TTL.
    pub fn replace(&self, tokens: impl Iterator<Item = (TokenId, u64)>, now: Instant) {
        let clock = |renewed| Clock { renewed, since: now, kept_until: now, used: false };
        *self.tokens.lock() = tokens.map(|(id, renewed)| (id, clock(renewed))).collect();
    }

    /// Updates the deadlines from applied token events.
    pub fn apply(&self, events: &[Event], now: Instant) {
        if events.is_empty() {
            return;
        }
        let mut tokens = self.tokens.lock();
        for event in events {
            match event {
                Event::Renewed(id, renewed) => {
                    tokens.insert(*id, Clock { renewed: *renewed, since: now, kept_until: now, used: false });
                }
                Event::Ended(id) => {
                    tokens.remove(id);
                }
            }
        }
    }

    /// Marks a token as used.
    pub fn used(&self, id: TokenId) {
        if let Some(clock) = self.tokens.lock().get_mut(&id) {
            clock.used = true;
        }
    }

    /// Keeps every token valid until at least `until`. A new leader calls this so that members can repeat the
    /// renewals that failed during the election. The timers continue, so idle tokens still expire.
    pub fn extend_all(&self, until: Instant) {
        self.tokens.lock().values_mut().for_each(|clock| clock.kept_until = until);
    }

    /// Returns up to `max` recently used tokens that are due for renewal.
    pub fn due_for_renewal(&self, ttl: Duration, now: Instant, max: usize) -> Vec<TokenId> {
        let renew_after = ttl / TOKEN_RENEWALS_PER_TTL;
        let tokens = self.tokens.lock();
        let renewable =
            tokens.iter().filter(|(_, clock)| clock.used && now.duration_since(clock.since) >= renew_after);
        renewable.map(|(id, _)| *id).take(max).collect()
    }

    /// Returns the `count` longest idle tokens, each with its last renewal index, if fewer than `count` more
    /// tokens fit in `capacity`.
    pub fn to_evict(&self, capacity: usize, count: usize) -> Vec<(TokenId, u64)> {
        let tokens = self.tokens.lock();
        if tokens.len() + count <= capacity {
            return Vec::new();
        }
        let mut idle: Vec<_> = tokens.iter().map(|(id, clock)| (clock.used, clock.renewed, *id)).collect();
        drop(tokens);
        idle.sort_unstable();
        idle.into_iter().take(count).map(|(_, renewed, id)| (id, renewed)).collect()
    }

    /// Returns up to `max` expired tokens, each with its last renewal index. Tokens used since their last
    /// renewal are excluded. Unused tokens expire after `ttl` plus one renewal interval, because a use may be
    /// reported late.
    pub fn due(&self, ttl: Duration, now: Instant, max: usize) -> Vec<(TokenId, u64)> {
        let tokens = self.tokens.lock();
        let life = ttl + ttl / TOKEN_RENEWALS_PER_TTL;
        let due = tokens.iter().filter(|(_, clock)| !clock.used && now.duration_since(clock.since) >= life);
        let due = due.filter(|(_, clock)| clock.kept_until <= now);
        due.map(|(id, clock)| (*id, clock.renewed)).take(max).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_token_format_matches_etcd() {
        let random = random();
        assert!(random.len() == 16 && random.bytes().all(|byte| byte.is_ascii_alphabetic()), "{random}");
        assert_eq!(parse(&text(&random, 42)), Some((id(&random), 42)));
        for wrong in ["", "abc", ".", "abc.", "abc.x", "abc.-1", "a.b.1", "abc.99999999999999999999"] {
            assert_eq!(parse(wrong), None, "{wrong}");
        }
        assert_ne!(id(&random).0.as_slice(), random.as_bytes());
    }

    #[test]
    fn the_longest_idle_tokens_are_evicted_near_the_limit() {
        let deadlines = Deadlines::default();
        let tokens = [(id("used"), 1), (id("oldest"), 2), (id("old"), 3), (id("new"), 4)];
        deadlines.replace(tokens.into_iter(), Instant::now());
        deadlines.used(id("used"));
        assert_eq!(deadlines.to_evict(6, 2), []);
        assert_eq!(deadlines.to_evict(5, 2), tokens[1..3]);
    }

    #[test]
    fn idle_tokens_expire() {
        const TTL: Duration = Duration::from_secs(30);
        let start = Instant::now();
        let after = |seconds| start + Duration::from_secs(seconds);
        let (idle, used) = (id("idle"), id("used"));
        let deadlines = Deadlines::default();
        deadlines.apply(&[Event::Renewed(idle, 1), Event::Renewed(used, 2)], start);
        deadlines.used(used);
        assert_eq!(deadlines.due_for_renewal(TTL, after(9), 9), [], "a renewal is not worth it yet");
        assert_eq!(deadlines.due_for_renewal(TTL, after(10), 9), [used]);
        assert_eq!(deadlines.due(TTL, after(39), 9), [], "the last use may have been reported late");
        assert_eq!(deadlines.due(TTL, after(40), 9), [(idle, 1)]);
        deadlines.apply(&[Event::Renewed(used, 7), Event::Ended(idle)], after(40));
        assert_eq!(deadlines.due_for_renewal(TTL, after(60), 9), [], "already renewed");
        assert_eq!(deadlines.due(TTL, after(80), 9), [(used, 7)]);
        deadlines.extend_all(after(85));
        assert_eq!(deadlines.due(TTL, after(84), 9), []);
        assert_eq!(deadlines.due(TTL, after(85), 9), [(used, 7)], "an election does not restart the TTL");
        deadlines.replace([(idle, 9)].into_iter(), after(100));
        assert_eq!(deadlines.due(TTL, after(140), 9), [(idle, 9)]);
    }
}
