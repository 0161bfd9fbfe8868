//! History beyond what etcd offers: per-prefix retention of old versions, and the author of each change.
//!
//! Compaction hides old revisions from [`Kv::range`](crate::Kv::range) and watches. A store with a
//! [`Retention`] policy keeps them longer, per prefix, and [`Past`] reads them. A key's floor is the oldest
//! revision at which it is readable. A read below the floor of any of its keys fails instead of returning
//! incomplete data.

mod floors;

use async_trait::async_trait;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{ChangeKind, Error, KeyRange, Range, RangeResult, Revision};
pub use floors::Floors;

/// The author and time of a transaction. The store records both without interpreting them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Author {
    /// Microseconds since the Unix epoch, by the caller's clock.
    pub unix_us: u64,
    /// The author's name, at most [`AUTHOR_BYTES_MAX`](crate::limits::AUTHOR_BYTES_MAX) bytes.
    pub name: Bytes,
}

/// The policy for retaining old versions of keys after compaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct Retention {
    /// Per-prefix rules, of which the longest match applies. The store's history window is the minimum
    /// retention, and applies to keys without a rule. Default: none.
    pub rules: Vec<Rule>,
    /// Maximum uncompressed size, in bytes, of the changes that are retained after compaction. The limit is
    /// reduced when disk space is low. When it is exceeded, the oldest changes are dropped from the largest
    /// key groups of the largest tenants.
    ///
    /// The limit applies only if `rules` is not empty. In that case, it also limits the bytes written since
    /// the last compaction. Default: 512 MiB.
    pub bytes_max: u64,
    /// How keys are grouped when enforcing `bytes_max`: with a depth of n, by their prefix up to the n-th
    /// `/`. Default: 0, which means one group per rule.
    pub group_depth: usize,
    /// Whether keys contain a tenant name. If so, the key segment after the first `group_depth` segments
    /// names the tenant, provided that a `/` follows it, and becomes part of the group prefix. For example,
    /// at depth 1, `a/x/1` and `b/x/2` are in two different groups that both belong to tenant `x`. A group
    /// without such a segment counts as its own tenant. Default: false.
    pub has_tenants: bool,
    /// A change to `<purge_prefix><key>` purges the history of `<key>`. Once that change is compacted, the
    /// key's superseded values are erased and read with version 0. Default: none.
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
    /// Applies `change` and returns the result, to set fields within an expression.
    #[must_use]
    pub fn configure(mut self, change: impl FnOnce(&mut Self)) -> Self {
        change(&mut self);
        self
    }

    /// The rule that applies to a key.
    pub fn rule_of(&self, key: &[u8]) -> Option<&Rule> {
        let applying = self.rules.iter().filter(|rule| key.starts_with(rule.prefix.as_bytes()));
        applying.max_by_key(|rule| rule.prefix.len())
    }
}

/// The history retention period for keys with a prefix.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Rule {
    /// The key prefix, or empty to match all keys.
    pub prefix: String,
    /// The retention period. With 0, old versions are kept only as long as the store's regular, uncompacted
    /// history.
    pub seconds: u64,
}

/// How far back a range of keys can be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Oldest {
    /// The oldest revision at which the entire range is readable.
    pub all: Revision,
    /// The oldest revision at which any part of the range is readable.
    pub any: Revision,
}

/// A request to list changes, newest first.
#[derive(Clone, Debug)]
pub struct Changes {
    /// The keys whose changes to list.
    pub keys: KeyRange,
    /// The exclusive lower revision bound.
    pub after: Revision,
    /// The inclusive upper revision bound, or 0 for the latest.
    pub until: Revision,
    /// The page size, which is approximate because a revision is never split. 0 means the maximum,
    /// [`CHANGES_PER_PAGE_MAX`](crate::limits::CHANGES_PER_PAGE_MAX).
    pub limit: usize,
}

impl Changes {
    /// The effective page size.
    pub fn page_limit(&self) -> usize {
        match self.limit {
            0 => crate::limits::CHANGES_PER_PAGE_MAX,
            limit => limit.min(crate::limits::CHANGES_PER_PAGE_MAX),
        }
    }
}

/// One page of changes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ChangePage {
    /// The changes, newest first. A page may be short or empty even if more follow.
    pub records: Vec<Record>,
    /// The [`Changes::until`] value for the next page, or `None` if there are no more pages.
    pub next: Option<Revision>,
}

impl ChangePage {
    /// Truncates the page at the first revision boundary at or after `limit` records, and updates `next`.
    pub fn truncate(&mut self, limit: usize) {
        let begins = |at: &usize| self.records[*at].revision != self.records[*at - 1].revision;
        if let Some(at) = (limit.max(1)..self.records.len()).find(begins) {
            self.next = Some(self.records[at].revision);
            self.records.truncate(at);
        }
    }
}

/// One change to a key. To get the new and old values, read the key at this revision and the previous one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// The key.
    pub key: Bytes,
    /// The revision of the change.
    pub revision: Revision,
    /// The type of the change.
    pub kind: ChangeKind,
    /// Whether the key existed before this change.
    pub existed: bool,
    /// The author of the change, if recorded.
    pub author: Option<Author>,
}

/// Reads a store's retained history, including compacted revisions. See [`Kv::past`](crate::Kv::past).
#[async_trait]
pub trait Past: Send + Sync {
    /// Like [`Kv::page`](crate::Kv::page), but accepts any revision since the range's [`Oldest::all`].
    async fn page_at(&self, range: Range) -> Result<RangeResult, Error>;

    /// Returns the oldest readable revisions for a key range.
    async fn oldest(&self, keys: KeyRange) -> Result<Oldest, Error>;

    /// Returns the revision that was current at a Unix time in microseconds, or `None` if the time predates
    /// the history. The result is exact for revisions with an [`Author`]. Otherwise it may be the revision
    /// from up to a second earlier.
    async fn revision_at(&self, unix_us: u64) -> Result<Option<Revision>, Error>;

    /// Returns a revision's Unix time in microseconds. This is the author's timestamp if there is one, and
    /// otherwise up to a second late.
    async fn time_of(&self, revision: Revision) -> Result<u64, Error>;

    /// Returns one page of changes, omitting those at or below each key's oldest readable revision.
    async fn changes(&self, request: Changes) -> Result<ChangePage, Error>;
}
