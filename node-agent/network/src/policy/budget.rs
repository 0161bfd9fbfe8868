//! Limits the cost of each namespace's policies on a node (invariant C5), so that one namespace cannot delay
//! the others for long.

use client::labels::{self, Labels};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;

use crate::limits;

/// The limit that a policy exceeds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Exceeded {
    /// Too many rules and sets.
    #[error("more than {} nftables rules and sets", limits::POLICY_RULES_MAX)]
    Rules,
    /// Too many address and port ranges.
    #[error("more than {} separate ranges of addresses and ports", limits::POLICY_RANGES_MAX)]
    Ranges,
    /// Too many pod addresses.
    #[error("more than {} pod addresses", limits::POLICY_ADDRESSES_MAX)]
    Addresses,
    /// Too many label and port name comparisons.
    #[error("more than {} comparisons of labels and port names", limits::POLICY_STEPS_MAX)]
    Steps,
}

/// The nftables rules, ranges, addresses and label comparisons that one namespace's NetworkPolicies have used
/// so far.
#[derive(Clone, Copy, Debug, Default)]
pub struct Budget {
    rules: usize,
    ranges: usize,
    addresses: usize,
    steps: usize,
}

impl Budget {
    /// Adds `amount` to the namespace's usage before the work is done. Fails if that exceeds the limit
    /// selected by `on`.
    pub fn spend(&mut self, on: Exceeded, amount: usize) -> Result<(), Exceeded> {
        let (spent, limit) = match on {
            Exceeded::Rules => (&mut self.rules, limits::POLICY_RULES_MAX),
            Exceeded::Ranges => (&mut self.ranges, limits::POLICY_RANGES_MAX),
            Exceeded::Addresses => (&mut self.addresses, limits::POLICY_ADDRESSES_MAX),
            Exceeded::Steps => (&mut self.steps, limits::POLICY_STEPS_MAX),
        };
        *spent = spent.saturating_add(amount);
        if *spent <= limit { Ok(()) } else { Err(on) }
    }

    /// Whether `selector` matches `labels`. Counts toward the namespace's limit on label comparisons, in
    /// proportion to the selector's size.
    pub fn matches(&mut self, selector: &LabelSelector, labels: Option<&Labels>) -> Result<bool, Exceeded> {
        let values = selector
            .match_expressions
            .iter()
            .flatten()
            .map(|one| 1 + one.values.as_ref().map_or(0, Vec::len));
        self.spend(
            Exceeded::Steps,
            1 + selector.match_labels.as_ref().map_or(0, Labels::len) + values.sum::<usize>(),
        )?;
        Ok(labels::matches(selector, labels))
    }

    /// Resets the counts of rules, ranges and addresses to those in `earlier`. Label and port name
    /// comparisons stay counted.
    pub fn refund(&mut self, earlier: Self) {
        *self = Self { steps: self.steps, ..earlier };
    }
}
