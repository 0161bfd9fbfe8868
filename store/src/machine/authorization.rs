//! Authorization of commands. Key access follows the rules in [`authorization`](crate::auth::authorization).

use store_client::Denial;

use super::command::Command;
use crate::auth::authorization::LeaseKeys;
use crate::auth::{Caller, State};
use crate::mvcc::Failure;

impl State {
    /// Authorizes a command before it is executed.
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
            Command::Txn(txn) | Command::TxnBy(txn, _) => self.permissions(caller)?.txn(txn, leases),
            Command::Compact(_) | Command::Alarm { .. } | Command::RaiseLevel(_) => Ok(self.root(caller)?),
            Command::LeaseGrant { .. } => Ok(self.require_user(caller).map(drop)?),
            Command::LeaseRevoke(id) => self.permissions(caller)?.write_lease(*id, leases),
            // These commands are internal and cannot be proposed by clients.
            Command::LeaseRenew(_) | Command::LeaseExpire { .. } | Command::RecordTime { .. } => {
                Err(Denial::PermissionDenied.into())
            }
            Command::Auth(change) => Ok(self.check_change(caller, change)?),
        }
    }
}
