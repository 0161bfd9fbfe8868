//! Executes individual commands.

use std::collections::BTreeSet;

use bytes::Bytes;
use raft::Committed;
use store_client::{Denial, Error as Refusal, LeaseId, Revision};

use super::apply::ApplyError;
use super::command::Command;
use super::command_counts::Commands;
use super::response::Response;
use crate::auth::{self, draft::LogPosition};
use crate::lease;
use crate::mvcc::layout::LeaseRecord;
use crate::mvcc::{Failure, WriteTxn};

/// The side effects of a batch other than its writes.
#[derive(Default)]
pub(super) struct Effects {
    pub lease_events: Vec<lease::Event>,
    pub counts: Commands,
}

/// Runs one command and encodes its response. A rejected command has no other effect.
pub(super) fn run(
    write_txn: &mut WriteTxn<'_>,
    auth: &mut auth::Draft,
    committed: &Committed,
    effects: &mut Effects,
) -> Result<Bytes, ApplyError> {
    let (caller, command) = Command::decoded(&committed.command)?;
    let counts = &mut effects.counts;
    let op = counts.count(command);
    let grants = matches!(command, Command::LeaseGrant { .. });
    let expires = matches!(command, Command::LeaseExpire { .. });
    let mut lease_events = Vec::new();
    let outcome = write_txn.command(|write_txn| {
        // Attaching a key to a lease requires write permission on all of the lease's keys. Check each lease
        // only once.
        let mut checked = BTreeSet::new();
        let mut keys = |lease: LeaseId, check: &mut dyn FnMut(Bytes) -> Result<(), Denial>| {
            if checked.insert(lease.0) { write_txn.check_attached(lease, check) } else { Ok(()) }
        };
        auth.state().check(caller, command, &mut keys)?;
        let response = execute(write_txn, auth, command, committed, &mut lease_events)?;
        counts.count_reads(&response);
        response.encode().map_err(|error| Refusal::TooLarge(error.to_string()).into())
    });
    counts.ended(op, outcome.is_ok());
    match outcome {
        Ok(response) => {
            counts.leases(grants, expires, &lease_events);
            effects.lease_events.append(&mut lease_events);
            Ok(response)
        }
        Err(Failure::Refused(refusal)) => Ok(Response::Refused(refusal).encode()?),
        Err(Failure::Fatal(error)) => Err(error.into()),
    }
}

fn execute(
    write_txn: &mut WriteTxn<'_>,
    auth: &mut auth::Draft,
    command: &Command,
    committed: &Committed,
    lease_events: &mut Vec<lease::Event>,
) -> Result<Response, Failure> {
    let index = committed.index.0;
    match command {
        Command::Txn(txn) => return Ok(Response::Txn(write_txn.txn(txn)?)),
        Command::TxnBy(txn, author) => {
            write_txn.set_author(author);
            return Ok(Response::Txn(write_txn.txn(txn)?));
        }
        Command::Compact(revision) => write_txn.compact(*revision)?,
        Command::RecordTime { unix_ms } => write_txn.record_time(*unix_ms)?,
        Command::Alarm { alarm, on } => write_txn.set_alarm(*alarm, *on),
        Command::RaiseLevel(level) => write_txn.raise_level(*level)?,
        Command::LeaseGrant { id, ttl_s } => {
            if *ttl_s < 0 {
                return Err(Refusal::Invalid("lease TTL must not be negative".to_owned()).into());
            }
            if write_txn.lease(*id)?.is_some() {
                return Err(Refusal::LeaseExists.into());
            }
            renew(write_txn, *id, *ttl_s, index, lease_events);
        }
        Command::LeaseRevoke(id) => {
            write_txn.lease(*id)?.ok_or(Refusal::LeaseNotFound)?;
            end(write_txn, *id, index, lease_events)?;
        }
        Command::LeaseRenew(ids) => {
            let mut granted = Vec::with_capacity(ids.len());
            for id in ids {
                let ttl_s = write_txn.lease(*id)?.map(|lease| lease.granted_ttl_s);
                if let Some(ttl_s) = ttl_s {
                    renew(write_txn, *id, ttl_s, index, lease_events);
                }
                granted.push(ttl_s);
            }
            return Ok(Response::Renewed(granted));
        }
        Command::LeaseExpire { term, leases } => {
            if *term == committed.term.0 {
                for (id, renewed) in leases {
                    let lease = write_txn.lease(*id)?;
                    if lease.is_some_and(|lease| lease.renewed == *renewed) {
                        end(write_txn, *id, index, lease_events)?;
                    }
                }
            }
        }
        Command::Auth(change) => auth.apply(change, LogPosition { index, term: committed.term.0 })?,
    }
    Ok(Response::Done(Revision(write_txn.read_revision())))
}

/// Restarts a lease with the given TTL.
fn renew(
    write_txn: &mut WriteTxn<'_>,
    id: LeaseId,
    ttl_s: i64,
    index: u64,
    lease_events: &mut Vec<lease::Event>,
) {
    let record = LeaseRecord { granted_ttl_s: ttl_s, renewed: index };
    write_txn.put_lease(id, record);
    lease_events.push(lease::Event::Renewed(id, record));
}

/// Removes a lease and its keys. If it has more keys than one command may delete, the lease remains with a
/// TTL of 0, so that the leader expires it again immediately.
fn end(
    write_txn: &mut WriteTxn<'_>,
    id: LeaseId,
    index: u64,
    lease_events: &mut Vec<lease::Event>,
) -> Result<(), Failure> {
    match write_txn.revoke_lease(id)? {
        true => lease_events.push(lease::Event::Ended(id)),
        false => renew(write_txn, id, 0, index, lease_events),
    }
    Ok(())
}
