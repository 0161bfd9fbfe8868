//! The past of a store beyond what etcd keeps: old versions by prefix, and who made each change.
//!
//! Compaction hides old revisions from [`Kv::range`](crate::Kv::range) and from watches. A store with a [`Retention`]
//! keeps them longer, each prefix for its own time, and [`Past`] reads them. The oldest revision at which a key can be
//! read is its floor. A read below the floor of any of its keys is refused; it never lacks versions silently.

mod floors;

use async_trait::async_trait;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{ChangeKind, Error, KeyRange, Range, RangeResult, Revision};
pub use floors::Floors;

/// Who makes a transaction, and when. The store records it and does not look into it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Author {
    /// Microseconds since 1970 UTC, by the clock of the caller.
    pub unix_us: u64,
    /// At most [`AUTHOR_BYTES_MAX`](crate::limits::AUTHOR_BYTES_MAX).
    pub name: Bytes,
}

/// For how long the old versions of keys are kept after they were compacted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Retention {
    /// The rule with the longest prefix of a key applies; none by default. Keys without a rule are kept for the store's
    /// window of history, and no rule is shorter than that window.
    pub rules: Vec<Rule>,
    /// Bytes of compacted changes that are kept, before compression; 512 MiB. Beyond that, the tenants that use the most
    /// lose the oldest changes of their largest groups. It is less on a disk that has little space left. It applies only if
    /// there are rules, and then also limits the bytes written since the last compaction.
    pub bytes_max: u64,
    /// Keys that are equal up to their n-th `/` are a group of their own for `bytes_max`; 0, for one group for each rule.
    pub group_depth: usize,
    /// Whether the next segment of a key, if a `/` follows it, names a tenant and is part of the group; false. With a
    /// depth of 1, `a/x/1` and `b/x/2` are in two groups of the tenant `x`. Any other group counts as its own tenant.
    pub has_tenants: bool,
    /// A change of the key that is this prefix followed by another key purges that other key: once the change is
    /// compacted, the values that the other key had no longer are erased. They read with version 0. None by default.
    pub purge_prefix: Option<String>,
}

impl Default for Retention {
    fn default() -> Self {
        Self {
            rules: Vec::new(),
            bytes_max: 512 << 20,
            group_depth: 0,
            has_tenants: false,
            purge_prefix: None,
        }
    }
}

impl Retention {
    /// The rule that applies to a key.
    pub fn rule_of(&self, key: &[u8]) -> Option<&Rule> {
        let applying = self.rules.iter().filter(|rule| key.starts_with(rule.prefix.as_bytes()));
        applying.max_by_key(|rule| rule.prefix.len())
    }
}

/// For how long the keys with a prefix can be read as they were.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Rule {
    /// Empty for all keys.
    pub prefix: String,
    /// 0 for no longer than the window.
    pub seconds: u64,
}

/// How far back a range of keys can be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Oldest {
    /// The oldest revision at which all of it can be read.
    pub all: Revision,
    /// No part of it can be read before this revision.
    pub any: Revision,
}

/// A request for changes, the newest first.
#[derive(Clone, Debug)]
pub struct Changes {
    /// Of which keys.
    pub keys: KeyRange,
    /// Only those after this revision.
    pub after: Revision,
    /// Only those up to this revision; 0 for the newest.
    pub until: Revision,
    /// About so many, because those of one revision are never parted. 0 for the most, which is
    /// [`CHANGES_PER_PAGE_MAX`](crate::limits::CHANGES_PER_PAGE_MAX).
    pub limit: usize,
}

impl Changes {
    /// The limit that applies.
    pub fn page_limit(&self) -> usize {
        match self.limit {
            0 => crate::limits::CHANGES_PER_PAGE_MAX,
            limit => limit.min(crate::limits::CHANGES_PER_PAGE_MAX),
        }
    }
}

/// Some changes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ChangePage {
    /// The newest first. There may be few or none, although another page follows.
    pub records: Vec<Record>,
    /// [`Changes::until`] of the next page, if there may be one.
    pub next: Option<Revision>,
}

impl ChangePage {
    /// Leaves to the next page the revisions that begin beyond `limit` records.
    pub fn truncate(&mut self, limit: usize) {
        let begins = |at: &usize| self.records[*at].revision != self.records[*at - 1].revision;
        if let Some(at) = (limit.max(1)..self.records.len()).find(begins) {
            self.next = Some(self.records[at].revision);
            self.records.truncate(at);
        }
    }
}

/// One change of one key. Its values are those of the key at this revision and at the one before.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// The key.
    pub key: Bytes,
    /// The revision that changed it.
    pub revision: Revision,
    /// What happened.
    pub kind: ChangeKind,
    /// Whether the key existed before that revision.
    pub existed: bool,
    /// Who did it, if that was recorded.
    pub author: Option<Author>,
}

/// Reads what a store keeps of its past, compacted or not. See [`Kv::past`](crate::Kv::past).
#[async_trait]
pub trait Past: Send + Sync {
    /// As [`Kv::page`](crate::Kv::page), at any revision from [`Oldest::all`] of the range on.
    async fn page_at(&self, range: Range) -> Result<RangeResult, Error>;

    /// How far back a range can be read.
    async fn oldest(&self, keys: KeyRange) -> Result<Oldest, Error>;

    /// The newest revision at a time in microseconds since 1970 UTC; `None` if the time is before all that is known.
    /// It is exact among revisions that have an [`Author`], and else up to a second too old.
    async fn revision_at(&self, unix_us: u64) -> Result<Option<Revision>, Error>;

    /// When a revision was made, in microseconds since 1970 UTC: by its author, or else up to a second later.
    async fn time_of(&self, revision: Revision) -> Result<u64, Error>;

    /// One page of changes. Each key has those after its own floor.
    async fn changes(&self, asked: Changes) -> Result<ChangePage, Error>;
}
