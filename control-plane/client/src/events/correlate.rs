//! Event correlation.
//!
//! Decides whether a reported occurrence creates an Event, increments an existing Event's count, or is
//! dropped. The caller supplies the time.
//!
//! The thresholds match client-go. Events that differ only in their message are aggregated after ten
//! occurrences in ten minutes. Each object is limited to a burst of 25 events, then one every five minutes.
//!
//! To save memory, only the hashes and counts of events are stored, because a node reports three events for
//! every pod that it starts.

use std::{
    collections::HashMap,
    hash::{BuildHasher, RandomState},
};

use jiff::Timestamp;
use k8s_openapi::{
    api::core::v1::{Event, EventSource},
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};

use super::Report;
use crate::{clock, limits};

/// Similar events are combined after `SIMILAR_MAX` distinct messages within `SIMILAR_SECONDS`.
const SIMILAR_MAX: usize = 10;
const SIMILAR_SECONDS: i64 = 600;

pub(super) enum Outcome {
    /// The object exceeded its event rate limit.
    Suppressed,
    /// A new event.
    Create(Event),
    /// An existing event with an incremented count.
    Repeat(Event),
}

#[derive(Default)]
pub(super) struct Correlator {
    component: String,
    host: String,
    /// Randomly keyed, so that an attacker cannot craft events whose hashes collide.
    hasher: RandomState,
    series: Bounded<Series>,
    similar: Bounded<Messages>,
    buckets: Bounded<Bucket>,
    /// The suffix of the newest event's name.
    last_suffix: u64,
}

/// State shared by all occurrences of an event.
#[derive(Clone, Copy)]
struct Series {
    /// The suffix of the event's name.
    suffix: u64,
    first_at: Timestamp,
    count: i32,
}

struct Messages {
    since: Timestamp,
    seen: Vec<u64>,
}

struct Bucket {
    tokens: f64,
    at: Timestamp,
}

impl Correlator {
    pub(super) fn new(component: &str, host: &str) -> Self {
        Self { component: component.to_owned(), host: host.to_owned(), ..Self::default() }
    }

    pub(super) fn observe(&mut self, report: &Report, now: Timestamp) -> Outcome {
        let about = &report.about;
        let object = self.hasher.hash_one((&about.kind, &about.namespace, &about.name, &about.uid));
        let similar = self.hasher.hash_one((
            object,
            &about.field_path,
            &about.api_version,
            &report.reason,
            report.kind,
        ));
        let message = self.message(similar, &report.message, now);
        if !self.take_token(object, now) {
            return Outcome::Suppressed;
        }
        let key =
            self.hasher.hash_one((similar, if message == report.message { message.as_str() } else { "" }));
        let series = self.series.get_or(key, || {
            // Suffixes increase, because lists are sorted by name. The random part distinguishes the events of
            // different recorders.
            let step = 1 + u64::from(rand::random::<u16>());
            self.last_suffix = self.last_suffix.max(now.as_nanosecond() as u64).wrapping_add(step);
            Series { suffix: self.last_suffix, first_at: now, count: 0 }
        });
        series.count = series.count.saturating_add(1);
        let series = *series;
        let event = self.event(report, message, series, now);
        if series.count == 1 { Outcome::Create(event) } else { Outcome::Repeat(event) }
    }

    /// Returns the message to record, marked as combined after too many similar events.
    fn message(&mut self, key: u64, message: &str, now: Timestamp) -> String {
        let shown = message[..message.floor_char_boundary(limits::EVENT_MESSAGE_BYTES_MAX)].to_owned();
        let hash = self.hasher.hash_one(&shown);
        let none = || Messages { since: now, seen: Vec::new() };
        let messages = self.similar.get_or(key, none);
        if now.as_second() - messages.since.as_second() > SIMILAR_SECONDS {
            *messages = none();
        }
        if messages.seen.contains(&hash) {
            return shown;
        }
        if messages.seen.len() < SIMILAR_MAX {
            messages.seen.push(hash);
            return shown;
        }
        let mut combined = format!("(combined from similar events): {shown}");
        combined.truncate(combined.floor_char_boundary(limits::EVENT_MESSAGE_BYTES_MAX));
        combined
    }

    fn take_token(&mut self, object: u64, now: Timestamp) -> bool {
        let bucket = self.buckets.get_or(object, || Bucket { tokens: limits::EVENT_BURST, at: now });
        let earned = now.duration_since(bucket.at).as_secs_f64().max(0.0) / limits::EVENT_REFILL_SECONDS;
        bucket.tokens = (bucket.tokens + earned).min(limits::EVENT_BURST);
        bucket.at = now;
        let enough = bucket.tokens >= 1.0;
        if enough {
            bucket.tokens -= 1.0;
        }
        enough
    }

    fn event(&self, report: &Report, message: String, series: Series, now: Timestamp) -> Event {
        let about = &report.about;
        let namespace =
            about.namespace.clone().filter(|n| !n.is_empty()).unwrap_or_else(|| "default".to_owned());
        let name = about.name.as_deref().unwrap_or("unknown");
        let host = Some(self.host.clone()).filter(|h| !h.is_empty());
        Event {
            metadata: ObjectMeta {
                name: Some(format!("{name}.{:016x}", series.suffix)),
                namespace: Some(namespace),
                annotations: Some(report.annotations.clone()).filter(|all| !all.is_empty()),
                ..ObjectMeta::default()
            },
            involved_object: about.clone(),
            type_: Some(report.kind.as_str().to_owned()),
            reason: Some(report.reason.clone()),
            message: Some(message),
            action: report.action.map(str::to_owned),
            related: report.related.as_deref().cloned(),
            count: Some(series.count),
            first_timestamp: Some(clock::whole_seconds(series.first_at)),
            last_timestamp: Some(clock::whole_seconds(now)),
            source: Some(EventSource { component: Some(self.component.clone()), host }),
            reporting_component: Some(self.component.clone()),
            reporting_instance: Some(self.host.clone()),
            ..Event::default()
        }
    }
}

/// A cache keyed by hash. At [`limits::EVENT_SERIES_MAX`] entries, it evicts the least recently used half.
struct Bounded<V> {
    entries: HashMap<u64, (u64, V)>,
    clock: u64,
}

impl<V> Default for Bounded<V> {
    fn default() -> Self {
        Self { entries: HashMap::new(), clock: 0 }
    }
}

impl<V> Bounded<V> {
    fn get_or(&mut self, key: u64, new: impl FnOnce() -> V) -> &mut V {
        self.clock += 1;
        if self.entries.len() >= limits::EVENT_SERIES_MAX && !self.entries.contains_key(&key) {
            let mut uses: Vec<u64> = self.entries.values().map(|(used, _)| *used).collect();
            let median = *uses.select_nth_unstable(self.entries.len() / 2).1;
            self.entries.retain(|_, (used, _)| *used >= median);
        }
        let (used, value) = self.entries.entry(key).or_insert_with(|| (0, new()));
        *used = self.clock;
        value
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::ObjectReference;

    use super::{super::EventType, *};

    #[test]
    fn recently_used_entries_survive_eviction() {
        let mut map = Bounded::default();
        for key in 1..=3 * limits::EVENT_SERIES_MAX as u64 {
            map.get_or(key, || 0);
            *map.get_or(0, || 0) += 1;
            assert_eq!(*map.get_or(0, || 0), key);
            assert!(map.entries.len() <= limits::EVENT_SERIES_MAX);
        }
    }

    fn report(message: &str) -> Report {
        let about =
            ObjectReference { name: Some("p".into()), uid: Some("u".into()), ..ObjectReference::default() };
        Report {
            about,
            kind: EventType::Normal,
            reason: "R".into(),
            message: message.into(),
            annotations: [].into(),
            action: None,
            related: None,
        }
    }

    fn trace(correlator: &mut Correlator, messages: impl Iterator<Item = String>, at: i64) -> Vec<String> {
        let now = Timestamp::from_second(at).unwrap();
        let shown = |outcome| match outcome {
            Outcome::Suppressed => "-".to_owned(),
            Outcome::Create(e) => format!("new {}", e.message.unwrap()),
            Outcome::Repeat(e) => format!("{}x {}", e.count.unwrap(), e.message.unwrap()),
        };
        messages.map(|m| shown(correlator.observe(&report(&m), now))).collect()
    }

    #[test]
    fn the_names_of_simultaneous_events_sort_in_the_order_of_their_reports() {
        let (mut correlator, now) = (Correlator::new("c", ""), Timestamp::from_second(1000).unwrap());
        let name = |number: u8| match correlator.observe(&report(&number.to_string()), now) {
            Outcome::Create(event) => event.metadata.name.unwrap(),
            Outcome::Repeat(_) | Outcome::Suppressed => panic!("event {number} is not new"),
        };
        assert!((0..10).map(name).is_sorted());
    }

    #[test]
    fn similar_events_are_combined_and_one_object_has_a_budget() {
        let mut correlator = Correlator::new("c", "");
        let lines = trace(&mut correlator, (0..13).map(|i| format!("m{i}")), 1000);
        assert_eq!(lines[9], "new m9");
        assert_eq!(lines[10], "new (combined from similar events): m10");
        assert_eq!(lines[12], "3x (combined from similar events): m12");
        let lines = trace(&mut correlator, (0..13).map(|_| "m0".to_owned()), 1000);
        assert_eq!((lines[0].as_str(), lines[11].as_str(), lines[12].as_str()), ("2x m0", "13x m0", "-"));
        assert_eq!(trace(&mut correlator, ["m0".to_owned()].into_iter(), 1301), ["14x m0"]);
    }
}
