//! Divides the byte budget for history [retention](super::retention) among tenants, and each tenant's share
//! among its groups of keys.
//!
//! The budget is divided with max-min fairness among tenants and within each tenant. A tenant that uses no
//! more than an equal share loses no history, however many keys another tenant writes.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use store_client::past::Retention;

use crate::limits::RETENTION_PREFIX_BYTES_MAX;

/// Bytes of retained changes per [group](group_of). Each entry represents at least one change that counts
/// against the budget, so the budget also bounds the size of this map.
#[derive(Debug, Default)]
pub(super) struct Usage(BTreeMap<Bytes, u64>);

impl Usage {
    pub(super) fn add(&mut self, group: &[u8], bytes: u64) {
        match self.0.get_mut(group) {
            Some(used) => *used += bytes,
            None => _ = self.0.insert(Bytes::copy_from_slice(group), bytes),
        }
    }

    pub(super) fn subtract(&mut self, freed: &Self) {
        for (group, bytes) in &freed.0 {
            match self.0.get_mut(group) {
                Some(used) if *used > *bytes => *used -= bytes,
                Some(_) | None => _ = self.0.remove(group),
            }
        }
    }

    /// The groups that start with a prefix, in key order.
    pub(super) fn groups_within<'a>(&'a self, prefix: &'a [u8]) -> impl Iterator<Item = &'a Bytes> {
        let from = self.0.range::<[u8], _>((Bound::Included(prefix), Bound::Unbounded));
        from.map(|(group, _)| group).take_while(move |group| group.starts_with(prefix))
    }

    /// Returns how many bytes of history each key group must free for the total to fit the retention budget.
    pub(super) fn excess(&self, retention: &Retention) -> BTreeMap<Bytes, u64> {
        let mut excess = BTreeMap::new();
        if self.0.values().sum::<u64>() <= retention.bytes_max {
            return excess;
        }
        let mut tenants: BTreeMap<&[u8], BTreeMap<&Bytes, u64>> = BTreeMap::new();
        for (group, bytes) in &self.0 {
            let tenant = tenant_of(retention, group).unwrap_or(&group[..]);
            tenants.entry(tenant).or_default().insert(group, *bytes);
        }
        let totals = tenants.values().map(|groups| groups.values().sum::<u64>());
        let tenant_share = fair_share(totals.collect(), retention.bytes_max);
        for groups in tenants.into_values() {
            let share = fair_share(groups.values().copied().collect(), tenant_share);
            let larger = groups.into_iter().filter(|(_, bytes)| *bytes > share);
            excess.extend(larger.map(|(group, bytes)| (group.clone(), bytes - share)));
        }
        excess
    }
}

/// Returns the key's retention group: the prefix whose share of the budget the key's changes count against. A
/// group never spans two retention rules.
pub(super) fn group_of<'a>(retention: &Retention, key: &'a [u8]) -> &'a [u8] {
    let by_tenant = segment_end(key, retention.group_depth + 1).filter(|_| retention.has_tenants);
    let by_depth = by_tenant.or_else(|| segment_end(key, retention.group_depth)).unwrap_or(0);
    let by_rule = retention.rule_of(key).map_or(0, |rule| rule.prefix.len());
    &key[..by_depth.max(by_rule)]
}

fn tenant_of<'a>(retention: &Retention, group: &'a [u8]) -> Option<&'a [u8]> {
    let end = segment_end(group, retention.group_depth + 1).filter(|_| retention.has_tenants)?;
    Some(&group[segment_end(group, retention.group_depth).unwrap_or(0)..end - 1])
}

/// The position after the n-th slash of a key.
fn segment_end(key: &[u8], depth: usize) -> Option<usize> {
    let bytes = key.iter().take(RETENTION_PREFIX_BYTES_MAX).enumerate();
    bytes.filter(|(_, byte)| **byte == b'/').nth(depth.checked_sub(1)?).map(|(at, _)| at + 1)
}

/// Returns the highest per-item cap for which the sum of the capped sizes fits the budget.
fn fair_share(mut sizes: Vec<u64>, mut budget: u64) -> u64 {
    sizes.sort_unstable();
    for (index, size) in sizes.iter().enumerate() {
        let share = budget / (sizes.len() - index) as u64;
        if *size > share {
            return share;
        }
        budget -= size;
    }
    u64::MAX
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(written: &[(&str, u64)], expected: &[(&'static str, u64)]) {
        let retention = Retention::default().configure(|it| {
            it.bytes_max = 100;
            it.group_depth = 1;
            it.has_tenants = true;
        });
        let mut usage = Usage::default();
        for (key, bytes) in written {
            usage.add(group_of(&retention, key.as_bytes()), *bytes);
        }
        let expected: BTreeMap<Bytes, u64> =
            expected.iter().map(|(group, bytes)| (Bytes::from(*group), *bytes)).collect();
        assert_eq!(usage.excess(&retention), expected, "{written:?}");
    }

    #[test]
    fn the_largest_groups_of_the_largest_tenants_give_up_space() {
        check(&[("a/x/1", 90), ("a/y/1", 10)], &[]);
        check(&[("a/x/1", 500), ("b/x/1", 5), ("a/y/1", 10)], &[("a/x/", 415)]);
        check(&[("a/x/1", 40), ("a/x/2", 40), ("a/y/1", 50)], &[("a/x/", 30)]);
        check(&[("a/x/1", 40), ("b/x/1", 40), ("a/y/1", 50)], &[("a/x/", 15), ("b/x/", 15)]);
        check(&[("a/x/1", 70), ("a/y/1", 60)], &[("a/x/", 20), ("a/y/", 10)]);
        check(&[("x/1", 200), ("b/1", 10), ("a/x/1", 10)], &[("x/", 120)]);
    }
}
