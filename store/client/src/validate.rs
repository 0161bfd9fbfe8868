//! Request validation shared by all [`Kv`](crate::Kv) implementations.
//!
//! These checks do not access stored data. The messages match etcd's, without the `etcdserver: ` prefix,
//! because etcd clients compare them.

use std::collections::{BTreeMap, HashSet};

use bytes::Bytes;

use crate::limits::{
    KEY_BYTES_MAX, LEASE_TTL_S_MAX, TXN_BYTES_MAX, TXN_DEPTH_MAX, TXN_OPS_MAX, TXN_TOTAL_OPS_MAX,
};
use crate::{Error, KeyRange, LeaseId, Op, Range, Txn};

/// The error message for a request without a key.
pub const EMPTY_KEY: &str = "key is not provided";
/// The error message for a transaction that changes a key twice.
pub const DUPLICATE_KEY: &str = "duplicate key given in txn request";
/// The error message for a transaction with too many operations.
pub const TOO_MANY_OPS: &str = "too many operations in txn request";
/// The error message for `ignore_value` or `ignore_lease` on a missing key.
pub const KEY_NOT_FOUND: &str = "key not found";
/// The error message for a put with both a value and `ignore_value`.
pub const VALUE_PROVIDED: &str = "value is provided";
/// The error message for a put with both a lease and `ignore_lease`.
pub const LEASE_PROVIDED: &str = "lease is provided";
/// The error message for a lease TTL above the limit.
pub const LEASE_TTL_TOO_LARGE: &str = "too large lease TTL";

/// Checks a read.
pub fn range(range: &Range) -> Result<(), Error> {
    keys(&range.keys)
}

/// Validates a transaction: keys must be present, sizes and operation counts must be within limits, and no
/// key may be modified twice.
pub fn txn(txn: &Txn) -> Result<(), Error> {
    let mut size = Size::default();
    shape(txn, 0, &mut size)?;
    // A single operation cannot change a key twice.
    if size.ops > 1 {
        changed_once(&txn.success)?;
        changed_once(&txn.failure)?;
    }
    Ok(())
}

/// Checks the author of a transaction.
pub fn author(author: &crate::past::Author) -> Result<(), Error> {
    let max = crate::limits::AUTHOR_BYTES_MAX;
    if author.name.len() > max {
        return Err(Error::TooLarge(format!("author name exceeds {max} bytes")));
    }
    Ok(())
}

/// Checks the TTL of a lease grant.
pub fn lease_grant(ttl_s: i64) -> Result<(), Error> {
    if ttl_s > LEASE_TTL_S_MAX {
        return Err(invalid(LEASE_TTL_TOO_LARGE));
    }
    Ok(())
}

/// Validates a key selection: a single-key selection must not have an empty key, and no key may exceed the
/// length limit.
pub fn keys(keys: &KeyRange) -> Result<(), Error> {
    match keys {
        KeyRange::Key(only) => key(only),
        KeyRange::Interval { start, end } => check_key_length(start).and_then(|()| check_key_length(end)),
        KeyRange::From(start) => check_key_length(start),
    }
}

fn key(key: &Bytes) -> Result<(), Error> {
    if key.is_empty() {
        return Err(invalid(EMPTY_KEY));
    }
    check_key_length(key)
}

fn check_key_length(key: &Bytes) -> Result<(), Error> {
    if key.len() > KEY_BYTES_MAX {
        return Err(Error::TooLarge(format!(
            "key of {} bytes exceeds the limit of {KEY_BYTES_MAX}",
            key.len()
        )));
    }
    Ok(())
}

fn invalid(text: &str) -> Error {
    Error::Invalid(text.to_owned())
}

#[derive(Default)]
struct Size {
    ops: usize,
    bytes: usize,
}

impl Size {
    fn add(&mut self, bytes: usize) -> Result<(), Error> {
        self.ops += 1;
        self.bytes += bytes;
        if self.ops > TXN_TOTAL_OPS_MAX {
            return Err(invalid(TOO_MANY_OPS));
        }
        if self.bytes > TXN_BYTES_MAX {
            return Err(Error::TooLarge(format!("transaction exceeds {TXN_BYTES_MAX} bytes")));
        }
        Ok(())
    }
}

fn shape(txn: &Txn, depth: usize, size: &mut Size) -> Result<(), Error> {
    let longest = txn.compare.len().max(txn.success.len()).max(txn.failure.len());
    if depth >= TXN_DEPTH_MAX || longest > TXN_OPS_MAX {
        return Err(invalid(TOO_MANY_OPS));
    }
    for compare in &txn.compare {
        keys(&compare.keys)?;
        let target = match &compare.target {
            crate::Target::Value(value) => value.len(),
            crate::Target::Version(_)
            | crate::Target::CreateRevision(_)
            | crate::Target::ModRevision(_)
            | crate::Target::Lease(_) => 0,
        };
        size.add(range_bytes(&compare.keys) + target)?;
    }
    for op in txn.success.iter().chain(&txn.failure) {
        op_shape(op, depth, size)?;
    }
    Ok(())
}

fn op_shape(op: &Op, depth: usize, size: &mut Size) -> Result<(), Error> {
    match op {
        Op::Range(range) => {
            keys(&range.keys)?;
            size.add(range_bytes(&range.keys))
        }
        Op::Put { key: name, value, lease, ignore_value, ignore_lease, .. } => {
            key(name)?;
            if *ignore_value && !value.is_empty() {
                return Err(invalid(VALUE_PROVIDED));
            }
            if *ignore_lease && *lease != LeaseId(0) {
                return Err(invalid(LEASE_PROVIDED));
            }
            size.add(name.len() + value.len())
        }
        Op::Delete { keys: range, .. } => {
            keys(range)?;
            size.add(range_bytes(range))
        }
        Op::Txn(nested) => {
            size.add(0)?;
            shape(nested, depth + 1, size)
        }
    }
}

fn range_bytes(keys: &KeyRange) -> usize {
    match keys {
        KeyRange::Key(key) | KeyRange::From(key) => key.len(),
        KeyRange::Interval { start, end } => start.len() + end.len(),
    }
}

/// Keys written and ranges deleted by a list of operations.
#[derive(Default)]
struct WriteSet<'a> {
    puts: HashSet<&'a [u8]>,
    /// Deleted single keys.
    deleted_keys: HashSet<&'a [u8]>,
    /// Deleted ranges by their first key. They are disjoint, so that checking a put takes one lookup.
    deleted_spans: BTreeMap<&'a [u8], End<'a>>,
}

/// The exclusive end of a range of keys.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum End<'a> {
    Before(&'a [u8]),
    Unbounded,
}

impl<'a> WriteSet<'a> {
    fn put(&mut self, key: &'a [u8]) -> Result<(), Error> {
        let is_deleted = self.deleted_keys.contains(key) || self.span_of(key).is_some();
        if is_deleted || !self.puts.insert(key) {
            return Err(invalid(DUPLICATE_KEY));
        }
        Ok(())
    }

    fn delete(&mut self, keys: &'a KeyRange) {
        match keys {
            KeyRange::Key(key) => _ = self.deleted_keys.insert(key),
            KeyRange::Interval { start, end } => self.delete_span(start, End::Before(end)),
            KeyRange::From(start) => self.delete_span(start, End::Unbounded),
        }
    }

    fn delete_span(&mut self, start: &'a [u8], mut end: End<'a>) {
        let start = self.span_of(start).unwrap_or(start);
        while let Some((&next, &next_end)) = self.deleted_spans.range::<&[u8], _>(start..).next()
            && End::Before(next) <= end
        {
            end = end.max(next_end);
            self.deleted_spans.remove(next);
        }
        if End::Before(start) < end {
            self.deleted_spans.insert(start, end);
        }
    }

    /// Returns the first key of the deleted range that contains `key`.
    fn span_of(&self, key: &'a [u8]) -> Option<&'a [u8]> {
        let (start, end) = self.deleted_spans.range::<&[u8], _>(..=key).next_back()?;
        (End::Before(key) < *end).then_some(*start)
    }
}

/// Rejects a key that is written twice, or both written and deleted, because all changes in a transaction
/// share one revision. The branches of a nested transaction are mutually exclusive, so both may write the
/// same key.
fn changed_once(ops: &[Op]) -> Result<WriteSet<'_>, Error> {
    let mut touched = WriteSet::default();
    for op in ops {
        if let Op::Delete { keys, .. } = op {
            touched.delete(keys);
        }
    }
    for op in ops {
        let Op::Txn(nested) = op else { continue };
        let then = changed_once(&nested.success)?;
        let otherwise = changed_once(&nested.failure)?;
        for key in then.puts.union(&otherwise.puts) {
            touched.put(key)?;
        }
        for branch in [then, otherwise] {
            touched.deleted_keys.extend(branch.deleted_keys);
            branch.deleted_spans.into_iter().for_each(|(start, end)| touched.delete_span(start, end));
        }
    }
    for op in ops {
        if let Op::Put { key, .. } = op {
            touched.put(key)?;
        }
    }
    Ok(touched)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(success: Vec<Op>, expect: Option<&str>) {
        let got = txn(&Txn { success, ..Txn::default() });
        match (got, expect) {
            (Ok(()), None) => {}
            (Err(Error::Invalid(text)), Some(expected)) => assert_eq!(text, expected),
            (got, expect) => panic!("expected {expect:?}, got {got:?}"),
        }
    }

    #[test]
    fn a_key_is_changed_at_most_once() {
        check(vec![Op::put("a", "1"), Op::put("b", "1")], None);
        check(vec![Op::put("a", "1"), Op::put("a", "2")], Some(DUPLICATE_KEY));
        check(vec![Op::delete("a"), Op::put("a", "2")], Some(DUPLICATE_KEY));
        check(vec![Op::delete("a"), Op::delete("a")], None);
        let nested = |success, failure| Op::Txn(Txn { compare: Vec::new(), success, failure });
        check(vec![nested(vec![Op::put("a", "1")], vec![Op::put("a", "2")])], None);
        check(vec![nested(vec![Op::put("a", "1")], vec![]), Op::put("a", "2")], Some(DUPLICATE_KEY));
        check(vec![nested(vec![Op::put("a", "1")], vec![]), Op::delete("a")], Some(DUPLICATE_KEY));
        check(vec![nested(vec![Op::delete("a")], vec![]), Op::put("a", "2")], Some(DUPLICATE_KEY));
    }

    #[test]
    fn requests_without_key_or_with_contradictions_are_refused() {
        check(vec![Op::put("", "1")], Some(EMPTY_KEY));
        check(vec![Op::get("")], Some(EMPTY_KEY));
        let put = |value: &str, lease, ignore_value, ignore_lease| Op::Put {
            key: "a".into(),
            value: value.to_owned().into(),
            lease: LeaseId(lease),
            prev_kv: false,
            ignore_value,
            ignore_lease,
        };
        check(vec![put("v", 0, true, false)], Some(VALUE_PROVIDED));
        check(vec![put("v", 7, false, true)], Some(LEASE_PROVIDED));
        check(vec![put("", 7, true, false)], None);
    }

    #[test]
    fn size_and_depth_are_bounded() {
        let many = (0..=TXN_OPS_MAX).map(|i| Op::put(format!("k{i}"), "")).collect();
        check(many, Some(TOO_MANY_OPS));
        let reads = vec![Op::get("k"); TXN_OPS_MAX];
        let full = Op::Txn(Txn { compare: Vec::new(), success: reads.clone(), failure: reads });
        let fitting = TXN_TOTAL_OPS_MAX / (2 * TXN_OPS_MAX + 1);
        check(vec![full.clone(); fitting], None);
        check(vec![full; fitting + 1], Some(TOO_MANY_OPS));
        let mut deep = Txn::default();
        for _ in 0..TXN_DEPTH_MAX {
            deep = Txn { success: vec![Op::Txn(deep)], ..Txn::default() };
        }
        assert!(txn(&deep).is_err());
        let big = Bytes::from(vec![0; TXN_BYTES_MAX]);
        assert!(matches!(
            txn(&Txn { success: vec![Op::put("a", big)], ..Txn::default() }),
            Err(Error::TooLarge(_))
        ));
    }

    #[test]
    fn a_put_conflicts_with_exactly_the_deleted_ranges_that_contain_it() {
        let keys = ["a", "b", "c", "d", "e"].map(Bytes::from);
        let mut ranges: Vec<_> = keys.iter().cloned().map(KeyRange::From).collect();
        for start in &keys {
            ranges
                .extend(keys.iter().map(|end| KeyRange::Interval { start: start.clone(), end: end.clone() }));
        }
        let delete = |keys: &KeyRange| Op::Delete { keys: keys.clone(), prev_kv: false };
        for (first, second) in
            ranges.iter().flat_map(|first| ranges.iter().map(move |second| (first, second)))
        {
            for key in &keys {
                let nested = Op::Txn(Txn { failure: vec![delete(second)], ..Txn::default() });
                let conflict = (first.contains(key) || second.contains(key)).then_some(DUPLICATE_KEY);
                check(vec![delete(first), nested, Op::put(key.clone(), "")], conflict);
            }
        }
    }
}
