//! Which commands a caller may run. What a command does to keys is checked by the rules of
//! [`authorization`](crate::auth::authorization).

use store_client::Denial;

use super::command::Command;
use crate::auth::authorization::LeaseKeys;
use crate::auth::{Caller, State};
use crate::mvcc::Failure;

impl State {
    /// Checks a command before it is executed.
    pub fn check(
        &self,
        caller: &Caller,
        command: &Command,
        leases: &mut LeaseKeys<'_>,
    ) -> Result<(), Failure> {
        if matches!(caller, Caller::Trusted) {
            return Ok(());
        }
        match command {
            Command::Txn(txn) | Command::TxnBy(txn, _) => self.rights(caller)?.txn(txn, leases),
            Command::Compact(_) | Command::Alarm { .. } | Command::RaiseLevel(_) => Ok(self.root(caller)?),
            Command::LeaseGrant { .. } => Ok(self.require_user(caller).map(drop)?),
            Command::LeaseRevoke(id) => self.rights(caller)?.write_lease(*id, leases),
            // Only members propose these.
            Command::LeaseRenew(_) | Command::LeaseExpire { .. } | Command::RecordTime { .. } => {
                Err(Denial::PermissionDenied.into())
            }
            Command::Auth(change) => Ok(self.check_change(caller, change)?),
        }
    }
}
