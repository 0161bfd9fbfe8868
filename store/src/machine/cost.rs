//! Estimates the cost of a command before it runs. Raft uses this to choose the thread and the batch
//! boundaries.

use raft::CommandBytes;
use store_client::{KeyRange, LeaseId, Op, Txn};

use super::command::Command;
use crate::auth::Caller;
use crate::limits::INLINE_KEYS_MAX;

/// Whether a command touches only a few keys or leases regardless of the state, so that it can run inline on
/// an async runtime thread.
pub(super) fn is_quick(command: &CommandBytes) -> bool {
    match Command::decoded(command) {
        Ok((caller, Command::Txn(txn) | Command::TxnBy(txn, _))) => {
            keys_read(txn, caller).is_some_and(|keys| keys <= INLINE_KEYS_MAX)
        }
        Ok((Caller::Trusted, Command::LeaseRenew(ids))) => ids.len() <= INLINE_KEYS_MAX,
        Ok((_, Command::LeaseGrant { .. })) => true,
        // Decoding errors are reported when the command is applied.
        Ok(_) | Err(_) => false,
    }
}

/// Returns the maximum number of keys that a transaction reads, or `None` if it depends on the stored data.
fn keys_read(txn: &Txn, caller: &Caller) -> Option<usize> {
    let single = |keys: &KeyRange| matches!(keys, KeyRange::Key(_)).then_some(1);
    let compared = txn.compare.iter().map(|compare| single(&compare.keys));
    let ops = txn.success.iter().chain(&txn.failure).map(|op| match op {
        Op::Range(range) => single(&range.keys),
        Op::Delete { keys, .. } => single(keys),
        // Attaching a key to a lease requires write permission on all of the lease's keys.
        Op::Put { lease, .. } if *lease != LeaseId(0) && !matches!(caller, Caller::Trusted) => None,
        Op::Put { .. } => Some(1),
        Op::Txn(nested) => keys_read(nested, caller),
    });
    compared.chain(ops).sum()
}

/// Whether a command may change many more keys than it lists. Such a command ends its batch, because a batch
/// is held in memory.
pub(super) fn is_wide(command: &CommandBytes) -> bool {
    match Command::decoded(command) {
        Ok((_, Command::Txn(txn) | Command::TxnBy(txn, _))) => deletes_range(txn),
        Ok((_, Command::LeaseRevoke(_) | Command::LeaseExpire { .. })) => true,
        Ok(_) | Err(_) => false,
    }
}

fn deletes_range(txn: &Txn) -> bool {
    txn.success.iter().chain(&txn.failure).any(|op| match op {
        Op::Delete { keys, .. } => !matches!(keys, KeyRange::Key(_)),
        Op::Txn(nested) => deletes_range(nested),
        Op::Range(_) | Op::Put { .. } => false,
    })
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use store_client::{Compare, Order, Range, Revision, Target};

    use super::*;

    fn of(ops: Vec<Op>) -> Txn {
        Txn { success: ops, ..Txn::default() }
    }

    fn is_quick_for(caller: &Caller, command: Command) -> bool {
        is_quick(&command.encode_for(caller).unwrap().into())
    }

    #[test]
    fn a_transaction_with_few_single_keys_is_quick() {
        let all = KeyRange::prefix(Bytes::from_static(b"k"));
        let user = Caller::user("somebody", 1);
        let leased = || {
            let (key, value, lease) = (Bytes::from_static(b"k"), Bytes::new(), LeaseId(7));
            Op::Put { key, value, lease, prev_kv: true, ignore_value: false, ignore_lease: false }
        };
        let ops = || vec![Op::put("k", "v"), Op::get("k"), Op::delete("k"), Op::Txn(of(vec![Op::get("k")]))];
        for (caller, ops, expected) in [
            (&user, ops(), true),
            (&Caller::Trusted, vec![Op::put("k", "v"); INLINE_KEYS_MAX], true),
            (&Caller::Trusted, vec![Op::put("k", "v"); INLINE_KEYS_MAX + 1], false),
            (&Caller::Trusted, vec![Op::Range(Range::new(all.clone()))], false),
            (&Caller::Trusted, vec![Op::Delete { keys: all.clone(), prev_kv: false }], false),
            (&Caller::Trusted, vec![Op::Txn(of(vec![Op::Range(Range::new(all.clone()))]))], false),
            (&Caller::Trusted, vec![leased()], true),
            (&user, vec![leased()], false),
        ] {
            assert_eq!(is_quick_for(caller, Command::Txn(of(ops.clone()))), expected, "{ops:?}");
        }
        let compared = |keys| Txn {
            compare: vec![Compare { keys, target: Target::Version(0), order: Order::Equal }],
            ..of(vec![Op::put("k", "v")])
        };
        assert!(is_quick_for(&user, Command::Txn(compared(KeyRange::Key("k".into())))));
        assert!(!is_quick_for(&user, Command::Txn(compared(all))));
    }

    #[test]
    fn few_non_transaction_commands_are_quick() {
        let renew = |count| Command::LeaseRenew(vec![LeaseId(1); count]);
        assert!(is_quick_for(&Caller::Trusted, renew(INLINE_KEYS_MAX)));
        assert!(!is_quick_for(&Caller::Trusted, renew(INLINE_KEYS_MAX + 1)));
        assert!(is_quick_for(&Caller::Trusted, Command::LeaseGrant { id: LeaseId(1), ttl_s: 1 }));
        assert!(!is_quick_for(&Caller::Trusted, Command::LeaseRevoke(LeaseId(1))));
        assert!(!is_quick_for(&Caller::Trusted, Command::Compact(Revision(1))));
        assert!(!is_quick(&Bytes::from_static(b"nonsense").into()));
    }

    #[test]
    fn range_deletions_and_lease_removals_are_wide() {
        let failing = |ops| Command::Txn(Txn { failure: ops, ..Txn::default() });
        let all = || Op::Delete { keys: KeyRange::From(Bytes::new()), prev_kv: false };
        for (command, expected) in [
            (failing(vec![Op::put("k", "v"), Op::delete("k"), Op::get("k")]), false),
            (failing(vec![Op::put("k", "v"), all()]), true),
            (failing(vec![Op::Txn(Txn { success: vec![all()], ..Txn::default() })]), true),
            (Command::LeaseRevoke(LeaseId(1)), true),
            (Command::Compact(Revision(1)), false),
        ] {
            for caller in [Caller::Trusted, Caller::Anonymous, Caller::user("ann", 9)] {
                assert_eq!(is_wide(&command.encode_for(&caller).unwrap().into()), expected, "{command:?}");
            }
        }
    }
}
