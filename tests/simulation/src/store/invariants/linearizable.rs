//! The client history is linearizable (invariant S4), and no acknowledged write is lost (invariant S2).
//!
//! The change log determines the outcome of operations that got no response: a write took effect if its value
//! is in the log. An unacknowledged deletion in the log must come from a lease expiry or from a request that
//! got no response.

use harness::check::kv::{self, Action, Call, Reply, Store};
use harness::check::linear::{self, Timed, Verdict};
use harness::check::log::ChangeLog;
use harness::store_load::limits::KEYS;

use super::revisions::Revisions;
use crate::store::limits::{LESSEES, STEPS};

/// Tolerance between the members' and the clients' clocks, in nanoseconds.
const SLACK_NS: u64 = 5_000_000;

/// Checks the history of all clients.
pub fn check(history: &[Timed<Call>], log: &ChangeLog, revisions: &Revisions) -> Result<(), String> {
    log.holds_all(history).map_err(|fault| format!("S2: {fault}"))?;
    let mut settled = kv::tighten(history.to_vec(), log);
    settled.retain(|timed| timed.call.reply.is_some());
    settled.extend(unexplained(history, log, revisions)?);
    let store = Store { keys: KEYS + LESSEES, revision: 1 };
    match linear::check(&store, &settled, STEPS) {
        Verdict::Linearizable => Ok(()),
        verdict => Err(format!("S4: {verdict:?} of {} calls", settled.len())),
    }
}

/// Checks that each unacknowledged change in the change log comes from a lease expiry or a request without a
/// response. Returns synthetic client operations for the deletions.
fn unexplained(
    history: &[Timed<Call>],
    log: &ChangeLog,
    revisions: &Revisions,
) -> Result<Vec<Timed<Call>>, String> {
    let completed: std::collections::HashSet<i64> = history
        .iter()
        .filter_map(|timed| match timed.call.reply {
            Some(Reply::Changed { revision }) => Some(revision),
            Some(Reply::Unchanged { .. }) | None => None,
        })
        .collect();
    let mut found = Vec::new();
    for change in log.between(0, log.newest()) {
        if completed.contains(&change.revision) {
            continue;
        }
        let reported = revisions.reported_at(change.revision).unwrap_or(0) * 1_000_000 + SLACK_NS;
        let requested =
            |timed: &&Timed<Call>| timed.call.reply.is_none() && wanted(&timed.call.action, change);
        let invoked = history.iter().filter(requested).map(|timed| timed.invoked).min();
        let by_lease = change.key >= KEYS && change.value.is_none();
        let invoked = match invoked {
            Some(invoked) if invoked <= reported => invoked,
            _ if by_lease => 0,
            _ => return Err(format!("no client requested {change:?}")),
        };
        if change.value.is_some() {
            // `kv::tighten` has already resolved puts.
            continue;
        }
        let call = Call {
            action: Action::Delete { key: change.key },
            reply: Some(Reply::Changed { revision: change.revision }),
        };
        found.push(Timed { invoked, returned: Some(reported), call });
    }
    Ok(found)
}

fn wanted(action: &Action, change: &harness::check::log::Change) -> bool {
    match *action {
        Action::Put { key, value } | Action::Swap { key, value, .. } => {
            key == change.key && change.value == Some(value)
        }
        Action::Delete { key } => key == change.key && change.value.is_none(),
        Action::Get { .. } => false,
    }
}
