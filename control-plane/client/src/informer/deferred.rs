//! The watch events that a standby has received but not decoded.
//!
//! A pod changes four times while it starts, and a node's Lease six times a minute. A standby needs only the
//! last state, so it keeps one encoded event per object until the next bookmark or its election.

use std::collections::BTreeMap;

use api::objects::WatchEvent;

use super::{ObjectKey, managed_fields};
use crate::limits;

#[derive(Default)]
pub(super) struct Deferred {
    latest: BTreeMap<ObjectKey, Entry>,
    received: u64,
    bytes: usize,
}

struct Entry {
    sequence: u64,
    bytes: usize,
    event: WatchEvent,
}

impl Deferred {
    /// Replaces the object's earlier event. Returns the event if it cannot be deferred.
    pub(super) fn push(&mut self, mut event: WatchEvent) -> Option<WatchEvent> {
        let body = match &mut event {
            WatchEvent::Added(body) | WatchEvent::Modified(body) | WatchEvent::Deleted(body) => body,
            WatchEvent::Bookmark { .. } => return Some(event),
        };
        if self.bytes + body.len() > limits::DEFERRED_BYTES_MAX {
            return Some(event);
        }
        // Always copy, because a slice would keep the whole message in memory.
        *body = managed_fields::cut(body).into_owned().into();
        let Some((namespace, name)) = std::str::from_utf8(body).ok().and_then(name_of) else {
            return Some(event);
        };
        let (key, bytes) = (ObjectKey::new(namespace, name), body.len());
        self.received += 1;
        let replaced = self.latest.insert(key, Entry { sequence: self.received, bytes, event });
        self.bytes = self.bytes + bytes - replaced.map_or(0, |entry| entry.bytes);
        None
    }

    pub(super) fn is_empty(&self) -> bool {
        self.latest.is_empty()
    }

    /// Removes all events, and returns them in the order of their arrival.
    pub(super) fn take(&mut self) -> impl Iterator<Item = WatchEvent> + use<> {
        let mut entries: Vec<Entry> = std::mem::take(self).latest.into_values().collect();
        entries.sort_unstable_by_key(|entry| entry.sequence);
        entries.into_iter().map(|entry| entry.event)
    }
}

/// Returns the namespace and name of an encoded object, without resolving escape sequences.
pub(super) fn name_of(json: &str) -> Option<(&str, &str)> {
    let (mut namespace, mut name) = ("", "");
    api::scan::metadata(json, |key, text| match key {
        "namespace" => namespace = text.trim_matches('"'),
        "name" => name = text.trim_matches('"'),
        _ => {}
    })?;
    Some((namespace, name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_last_event_of_each_object_counts_toward_the_limit() {
        let data = "x".repeat(limits::DEFERRED_BYTES_MAX / 3);
        let mut deferred = Deferred::default();
        let accepted = ["a", "a", "a", "b", "c"].map(|name| {
            let body = format!(r#"{{"metadata":{{"name":"{name}"}},"data":"{data}"}}"#);
            deferred.push(WatchEvent::Modified(body.into())).is_none()
        });
        assert_eq!((accepted, deferred.take().count()), ([true, true, true, true, false], 2));
    }
}
