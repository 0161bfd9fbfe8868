//! The sorting and filtering that etcd's range requests can ask for.

use std::cmp::Reverse;

use bytes::Bytes;
use proto::etcd::etcdserverpb::range_request::SortTarget;

use crate::{KeyValue, RangeResult, Revision};

/// How to filter, sort and truncate the result of a read.
#[derive(Clone, Debug, Default)]
pub struct Shaping {
    /// The field to sort by, and whether the order is descending.
    pub sort: Option<(SortTarget, bool)>,
    /// The inclusive bounds of the mod revision. 0 means unbounded.
    pub mod_revisions: [i64; 2],
    /// The inclusive bounds of the create revision. 0 means unbounded.
    pub create_revisions: [i64; 2],
    /// The maximum number of keys after filtering and sorting, or 0 for no limit.
    pub limit: usize,
    /// Leave values empty.
    pub keys_only: bool,
}

/// A key's position in a sorted result. As in etcd, ties stay in key order in both directions.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rank {
    /// The sorted field, which is a number or a byte string.
    Ascending((i64, Bytes)),
    /// The same in reverse order.
    Descending(Reverse<(i64, Bytes)>),
}

impl Shaping {
    /// Filters, sorts and truncates the result, in that order.
    pub fn apply(&self, mut result: RangeResult) -> RangeResult {
        result.kvs.retain(|kv| self.matches(kv));
        if self.sort.is_some() {
            result.kvs.sort_by_cached_key(|kv| self.rank(kv));
        }
        if self.limit > 0 && result.kvs.len() > self.limit {
            result.kvs.truncate(self.limit);
            result.more = true;
        }
        if self.keys_only {
            result.kvs.iter_mut().for_each(|kv| kv.value = Bytes::new());
        }
        result
    }

    /// Whether a key passes the filters.
    pub fn matches(&self, kv: &KeyValue) -> bool {
        let within = |Revision(revision), [min, max]: [i64; 2]| {
            (min == 0 || revision >= min) && (max == 0 || revision <= max)
        };
        within(kv.mod_revision, self.mod_revisions) && within(kv.create_revision, self.create_revisions)
    }

    /// Returns the value by which a key is sorted.
    pub fn rank(&self, kv: &KeyValue) -> Rank {
        let (target, descending) = self.sort.unwrap_or((SortTarget::Key, false));
        let field = match target {
            SortTarget::Key => (0, kv.key.clone()),
            SortTarget::Version => (kv.version, Bytes::new()),
            SortTarget::Create => (kv.create_revision.0, Bytes::new()),
            SortTarget::Mod => (kv.mod_revision.0, Bytes::new()),
            SortTarget::Value => (0, kv.value.clone()),
        };
        if descending { Rank::Descending(Reverse(field)) } else { Rank::Ascending(field) }
    }
}
