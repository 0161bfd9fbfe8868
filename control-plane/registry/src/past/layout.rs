//! The keys and values of the journal and the archive.
//!
//! The name of an object is its key without `/registry/`, such as `apps/deployments/default/web`. `!R` is a revision with its bits inverted,
//! as 16 hexadecimal digits, so that the newest comes first.
//!
//! | key | value |
//! |---|---|
//! | `/history/author` | [`Author`] of the revision, as JSON |
//! | `/archive/state` | [`State`], as JSON |
//! | `/archive/log/` `!R` | the [`Entry`]s of one batch from revision R on, oldest first, as JSON |
//! | `/archive/objects/` name, a zero byte, `!R`, `c`, `u` or `d` | [`Author`] as JSON, a line feed, the value as it was stored |
//! | `/archive/purged/` name | a revision in decimal digits; older values must not be shown |

use std::collections::{BTreeMap, BTreeSet};

use api::{GroupResource, Status};
use bytes::Bytes;
use jiff::Timestamp;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use store_client::{KeyRange, KeyValue, Op};

use super::{Action, Point};
pub(super) use crate::storage::journal::{Author, JOURNAL};

/// Where the objects of the present are.
pub(super) const OBJECTS: &str = "/registry/";
pub(super) const STATE: &str = "/archive/state";
pub(super) const LOG: &str = "/archive/log/";
pub(super) const VERSIONS: &str = "/archive/objects/";
pub(super) const PURGED: &str = "/archive/purged/";

/// How far the archive reaches. Every write to it compares this key, so servers cannot get in each other's way.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct State {
    /// Everything up to here is archived.
    pub(super) position: Point,
    /// Nothing before this can be read.
    pub(super) floor: Point,
    /// Resources whose past begins later.
    pub(super) floors: BTreeMap<String, Point>,
    pub(super) not_archived: BTreeSet<String>,
    /// When old versions were last removed.
    pub(super) swept: Timestamp,
    /// What was archived since then.
    pub(super) added_bytes: u64,
    /// The revision of the key; 0 if there is none yet.
    #[serde(skip)]
    pub(super) modified: i64,
    /// A revision of the store at which the archive is as this says.
    #[serde(skip)]
    pub(super) read_at: i64,
}

/// One change in the log. Its name is empty where the archive begins, or goes on after a gap.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Entry {
    pub(super) revision: i64,
    /// Microseconds since 1970.
    pub(super) time: i64,
    pub(super) name: String,
    pub(super) bytes: u64,
}

/// One version of an object in the archive.
#[derive(Clone, Debug)]
pub(super) struct Version {
    pub(super) name: String,
    pub(super) revision: i64,
    pub(super) action: Action,
    pub(super) author: Author,
    pub(super) stored: Bytes,
}

impl State {
    /// The oldest archived moment of a resource.
    pub(super) fn floor_of(&self, resource: &str) -> Point {
        self.floors
            .get(resource)
            .copied()
            .filter(|own| own.revision > self.floor.revision)
            .unwrap_or(self.floor)
    }
}

impl Entry {
    pub(super) fn point(&self) -> Point {
        Point { revision: self.revision, time: time(self.time) }
    }
}

impl Version {
    pub(super) fn key(&self) -> String {
        let action = match self.action {
            Action::Created => 'c',
            Action::Updated => 'u',
            Action::Deleted => 'd',
        };
        format!("{}{action}", version_start(&self.name, self.revision))
    }

    pub(super) fn put(&self) -> Op {
        Op::put(self.key(), [encode(&self.author).as_slice(), b"\n", self.stored.as_ref()].concat())
    }

    /// The same without its value.
    pub(super) fn emptied(&self, why: &str) -> Self {
        let author = Author { lost: Some(why.to_owned()), ..self.author.clone() };
        Self { author, stored: Bytes::new(), ..self.clone() }
    }

    /// Reads a key of the archive, with or without its value. `None` if it is not one of ours.
    pub(super) fn decode(kv: &KeyValue) -> Option<Self> {
        let (name, rest) = std::str::from_utf8(&kv.key).ok()?.strip_prefix(VERSIONS)?.split_once('\0')?;
        let (digits, action) = rest.split_at_checked(16)?;
        let action = match action {
            "c" => Action::Created,
            "u" => Action::Updated,
            "d" => Action::Deleted,
            _ => return None,
        };
        let revision = (!u64::from_str_radix(digits, 16).ok()?).cast_signed();
        let (author, stored) = match kv.value.iter().position(|byte| *byte == b'\n') {
            Some(end) => (decode(&kv.value[..end]).unwrap_or_default(), kv.value.slice(end + 1..)),
            None => (Author::default(), Bytes::new()),
        };
        Some(Self { name: name.to_owned(), revision, action, author, stored })
    }
}

/// The first key of the versions of an object that are not newer than `revision`.
pub(super) fn version_start(name: &str, revision: i64) -> String {
    format!("{VERSIONS}{name}\0{:016x}", !revision.cast_unsigned())
}

/// The versions of an object from `revision` back.
pub(super) fn versions(name: &str, revision: i64) -> KeyRange {
    interval(version_start(name, revision), format!("{VERSIONS}{}", after(name)))
}

pub(super) fn log_key(revision: i64) -> String {
    format!("{LOG}{:016x}", !revision.cast_unsigned())
}

/// The batches of the log that begin at `revision` or before.
pub(super) fn log(revision: i64) -> KeyRange {
    interval(log_key(revision), end_of(LOG))
}

/// The first name behind an object and its versions.
pub(super) fn after(name: &str) -> String {
    format!("{name}\u{1}")
}

/// The first name behind all that begin with a prefix, which ends with a slash.
pub(super) fn end_of(prefix: &str) -> String {
    format!("{}0", prefix.strip_suffix('/').unwrap_or(prefix))
}

pub(super) fn interval(start: String, end: String) -> KeyRange {
    KeyRange::Interval { start: start.into(), end: end.into() }
}

/// The name of the object under a key, if it is one. A zero byte would end a name in the archive.
pub(super) fn name_of(key: &[u8]) -> Option<&str> {
    std::str::from_utf8(key).ok()?.strip_prefix(OBJECTS).filter(|name| !name.contains('\0'))
}

/// Resource, namespace and name within that.
pub(super) fn split(name: &str) -> Option<(GroupResource, &str, &str)> {
    let (group, rest) = name.split_once('/')?;
    let (resource, rest) = rest.split_once('/')?;
    let (namespace, name) = rest.split_once('/').unwrap_or(("", rest));
    let group = if group == "core" { "" } else { group };
    Some((GroupResource { group: group.to_owned(), resource: resource.to_owned() }, namespace, name))
}

/// The resource of an object or a prefix, as options name it.
pub(super) fn resource_of(name: &str) -> String {
    split(name).map(|(resource, ..)| resource.to_string()).unwrap_or_default()
}

pub(super) fn time(microseconds: i64) -> Timestamp {
    Timestamp::from_microsecond(microseconds).unwrap_or_default()
}

pub(super) fn encode(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("strings and numbers encode")
}

pub(super) fn decode<T: DeserializeOwned>(value: &[u8]) -> Result<T, Status> {
    serde_json::from_slice(value).map_err(|why| Status::internal(format!("the archive is damaged: {why}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_versions_of_an_object_stand_together_and_the_newest_comes_first() {
        let version = |name: &str, revision: i64| Version {
            name: name.to_owned(),
            revision,
            action: Action::Updated,
            author: Author { user: "line\nfeed".into(), ..Author::default() },
            stored: "a\nb".into(),
        };
        let all = [version("g/r/a", 300), version("g/r/a", 9), version("g/r/a-b", 500), version("g/r/b", 1)];
        assert!(all.iter().map(Version::key).is_sorted());
        let found: Vec<bool> =
            all.iter().map(|one| versions("g/r/a", 9).contains(one.key().as_bytes())).collect();
        assert_eq!(found, [false, true, false, false]);
        let Op::Put { key, value, .. } = all[0].put() else { unreachable!() };
        let read = Version::decode(&KeyValue { key, value, ..KeyValue::default() }).unwrap();
        assert_eq!(
            (read.name.as_str(), read.revision, read.author.user.as_str()),
            ("g/r/a", 300, "line\nfeed")
        );
        assert_eq!(read.stored, "a\nb");
    }
}
