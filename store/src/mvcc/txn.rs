//! Executes an etcd transaction: the comparisons, then the operations of one branch.
//!
//! As in etcd, all branches, including nested ones, are chosen and validated before anything is written.
//! Execution can then fail only on an oversized response, which rolls back the whole command.

use store_client::{Error as Refusal, Op, OpResult, Revision, Txn, TxnResult};

use super::error::key_not_found;
use super::{Failure, WriteTxn};

/// The branch of a transaction that will run.
struct Plan<'a> {
    /// All conditions hold.
    succeeded: bool,
    steps: Vec<Step<'a>>,
}

enum Step<'a> {
    Op(&'a Op),
    Txn(Plan<'a>),
}

impl WriteTxn<'_> {
    /// Runs a transaction. Must be called inside [`WriteTxn::command`], which rolls back partial writes on
    /// failure.
    pub fn txn(&mut self, txn: &Txn) -> Result<TxnResult, Failure> {
        let plan = self.plan(txn)?;
        self.check(&plan)?;
        self.execute(&plan)
    }

    fn plan<'t>(&mut self, txn: &'t Txn) -> Result<Plan<'t>, Failure> {
        let mut succeeded = true;
        for compare in &txn.compare {
            if !self.holds(compare)? {
                succeeded = false;
                break;
            }
        }
        let ops = if succeeded { &txn.success } else { &txn.failure };
        let mut steps = Vec::with_capacity(ops.len());
        for op in ops {
            steps.push(match op {
                Op::Txn(nested) => Step::Txn(self.plan(nested)?),
                Op::Range(_) | Op::Put { .. } | Op::Delete { .. } => Step::Op(op),
            });
        }
        Ok(Plan { succeeded, steps })
    }

    /// Validates the operations in execution order, so that the first error reported is the same as in etcd
    /// 3.6.
    fn check(&mut self, plan: &Plan<'_>) -> Result<(), Failure> {
        for step in &plan.steps {
            match step {
                Step::Txn(nested) => self.check(nested)?,
                Step::Op(Op::Put { key, lease, ignore_value, ignore_lease, .. }) => {
                    if (*ignore_value || *ignore_lease) && self.current(key, false)?.is_none() {
                        return Err(key_not_found().into());
                    }
                    if lease.0 != 0 && self.lease(*lease)?.is_none() {
                        return Err(Refusal::LeaseNotFound.into());
                    }
                }
                Step::Op(Op::Range(range)) => self.check_readable(range)?,
                Step::Op(Op::Delete { .. } | Op::Txn(_)) => {}
            }
        }
        Ok(())
    }

    fn execute(&mut self, plan: &Plan<'_>) -> Result<TxnResult, Failure> {
        let mut results = Vec::with_capacity(plan.steps.len());
        for step in &plan.steps {
            results.push(match step {
                Step::Txn(nested) => OpResult::Txn(self.execute(nested)?),
                Step::Op(op) => self.execute_op(op)?,
            });
        }
        Ok(TxnResult { revision: Revision(self.read_revision()), succeeded: plan.succeeded, results })
    }

    fn execute_op(&mut self, op: &Op) -> Result<OpResult, Failure> {
        match op {
            Op::Range(range) => Ok(OpResult::Range(self.range(range)?)),
            Op::Put { key, value, lease, prev_kv, ignore_value, ignore_lease } => {
                let before = self.current(key, *prev_kv || *ignore_value)?;
                let kept = before.as_ref().map(|current| &current.kv);
                let value = kept.filter(|_| *ignore_value).map_or(value, |kv| &kv.value);
                let lease = kept.filter(|_| *ignore_lease).map_or(*lease, |kv| kv.lease);
                if *ignore_value {
                    self.count_rewritten(value)?;
                }
                self.put(key, value, lease, before.as_ref());
                let prev_kv = before.filter(|_| *prev_kv).map(|current| current.kv);
                prev_kv.iter().try_for_each(|kv| self.count_returned(kv))?;
                Ok(OpResult::Put { prev_kv })
            }
            Op::Delete { keys, prev_kv } => {
                let found = self.keys_to_delete(keys, *prev_kv)?;
                for before in &found {
                    self.delete(before);
                }
                let deleted = i64::try_from(found.len()).expect("the key count fits in an i64");
                let prev_kvs = found.into_iter().filter(|_| *prev_kv).map(|current| current.kv).collect();
                Ok(OpResult::Delete { deleted, prev_kvs })
            }
            Op::Txn(_) => unreachable!("planned as a nested plan"),
        }
    }
}

/// Returns the oldest revision explicitly requested by the executed branches of a transaction.
pub fn oldest_read(txn: &Txn, result: &TxnResult) -> Option<Revision> {
    let ran = if result.succeeded { &txn.success } else { &txn.failure };
    let of = |(op, result): (&Op, &OpResult)| match (op, result) {
        (Op::Range(range), _) => Some(range.revision).filter(|revision| revision.0 > 0),
        (Op::Txn(nested), OpResult::Txn(result)) => oldest_read(nested, result),
        (Op::Put { .. } | Op::Delete { .. } | Op::Txn(_), _) => None,
    };
    ran.iter().zip(&result.results).filter_map(of).min()
}
