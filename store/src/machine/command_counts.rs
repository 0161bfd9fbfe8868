//! Counts the commands in a batch for metrics.

use std::time::Duration;

use store_client::{Op, Txn};

use super::command::Command;
use super::response::Response;
use crate::lease;
use crate::metrics::{Metrics, OPS, ranges};

/// Per-kind command counts for one batch.
#[derive(Debug, Default)]
pub struct Commands {
    /// Counts by [kind](OPS), as (rejected, successful).
    ops: [[u64; 2]; OPS.len()],
    ranges: u64,
    txns: u64,
    granted: u64,
    revoked: u64,
    renewed: u64,
    expired: u64,
}

impl Commands {
    /// Counts a command, and returns its index in [`OPS`], if it has one.
    pub fn count(&mut self, command: &Command) -> Option<usize> {
        match command {
            Command::Txn(txn) | Command::TxnBy(txn, _) if txn.success.len() + txn.failure.len() > 1 => {
                self.txns += 1
            }
            Command::LeaseRenew(ids) => self.renewed += ids.len() as u64,
            Command::Txn(_)
            | Command::TxnBy(..)
            | Command::LeaseGrant { .. }
            | Command::LeaseRevoke(_)
            | Command::LeaseExpire { .. }
            | Command::Compact(_)
            | Command::RecordTime { .. }
            | Command::Auth(_)
            | Command::RaiseLevel(_)
            | Command::Alarm { .. } => {}
        }
        let name = op(command)?;
        OPS.iter().position(|op| *op == name)
    }

    /// Counts the range reads in a command's response.
    pub fn count_reads(&mut self, response: &Response) {
        if let Response::Txn(result) = response {
            self.ranges += ranges(result);
        }
    }

    /// Counts the leases that a command granted, expired or revoked.
    pub fn leases(&mut self, granted: bool, expired: bool, events: &[lease::Event]) {
        let ended = events.iter().filter(|event| matches!(event, lease::Event::Ended(_))).count() as u64;
        self.granted += u64::from(granted);
        *(if expired { &mut self.expired } else { &mut self.revoked }) += ended;
    }

    /// Counts the outcome of a command.
    pub fn ended(&mut self, op: Option<usize>, success: bool) {
        if let Some(op) = op {
            self.ops[op][usize::from(success)] += 1;
        }
    }
}

/// Returns the command's name in etcd's metrics, or `None` if etcd has no equivalent.
fn op(command: &Command) -> Option<&'static str> {
    Some(match command {
        Command::Txn(Txn { compare, success, failure })
        | Command::TxnBy(Txn { compare, success, failure }, _) => match success.as_slice() {
            [Op::Put { .. }] if compare.is_empty() && failure.is_empty() => "Put",
            [Op::Delete { .. }] if compare.is_empty() && failure.is_empty() => "DeleteRange",
            _ => "Txn",
        },
        Command::Compact(_) => "Compaction",
        Command::LeaseGrant { .. } => "LeaseGrant",
        Command::LeaseRevoke(_) | Command::LeaseExpire { .. } => "LeaseRevoke",
        Command::Alarm { .. } => "Alarm",
        Command::LeaseRenew(_) | Command::RecordTime { .. } | Command::Auth(_) | Command::RaiseLevel(_) => {
            return None;
        }
    })
}

impl Metrics {
    /// Records an applied batch. The duration is split equally among the commands, because timing a cheap
    /// command would cost more than running it.
    pub fn commands(&self, commands: &Commands, took: Duration) {
        let Commands { ops, ranges, txns, granted, revoked, renewed, expired } = commands;
        let all = ops.iter().flatten().sum::<u64>();
        let each = took / u32::try_from(all).unwrap_or(u32::MAX).max(1);
        for (histograms, counts) in self.ops.iter().zip(ops) {
            for (histogram, count) in histograms.iter().zip(counts).filter(|(_, count)| **count > 0) {
                histogram.observe_all(each, *count);
            }
        }
        self.ranges.inc_by(*ranges);
        self.txns.inc_by(*txns);
        self.leases_granted.inc_by(*granted);
        self.leases_revoked.inc_by(*revoked);
        self.leases_renewed.inc_by(*renewed);
        self.leases_expired.inc_by(*expired);
    }
}
