//! Authorization rules: the permissions that each request requires.
//!
//! | request | required permission |
//! |---|---|
//! | range, comparison, watch, previous value | read the range |
//! | put | write the key and all keys of its lease; read the key if the previous value is requested |
//! | delete | write the range; read it if previous values are requested |
//! | transaction | the above for both branches, including nested transactions, whichever branch runs |
//! | revoke or renew a lease | write all attached keys |
//! | list the keys of a lease | read all attached keys |
//! | grant a lease | none, but the caller must be authenticated |
//! | compaction, users, roles, members, maintenance | the root role |
//!
//! Authorization checks the exact command that is executed, against the users and roles in effect when it
//! executes (invariant C2).

use bytes::Bytes;
use store_client::{Denial, KeyRange, LeaseId, Op, Txn};

use super::caller::{Caller, Identity};
use super::change::Change;
use super::state::{State, User};
use crate::mvcc::Failure;

/// Looks up the keys of a lease.
pub type LeaseKeys<'k> =
    dyn FnMut(LeaseId, &mut dyn FnMut(Bytes) -> Result<(), Denial>) -> Result<(), Failure> + 'k;

/// The type of access to a key range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// Read-only access.
    Read,
    /// Read and write access.
    ReadWrite,
}

/// A caller's effective permissions.
#[derive(Clone, Copy)]
pub enum Permissions<'s> {
    /// Unrestricted access.
    All,
    /// The permissions granted by the user's roles.
    Of(&'s State, &'s User),
}

impl State {
    /// Returns the caller's key permissions. Fails if the caller was authenticated at an older auth revision.
    pub fn permissions(&self, caller: &Caller) -> Result<Permissions<'_>, Denial> {
        let Some(identity) = self.require_user(caller)? else { return Ok(Permissions::All) };
        if identity.revision < self.revision {
            return Err(Denial::OldRevision);
        }
        self.current_permissions(&identity.name)
    }

    /// Returns a user's current permissions, regardless of when the user was authenticated.
    pub fn current_permissions(&self, user: &str) -> Result<Permissions<'_>, Denial> {
        let user = self.users.get(user).ok_or(Denial::PermissionDenied)?;
        Ok(if user.is_root() { Permissions::All } else { Permissions::Of(self, user) })
    }

    /// Rejects anonymous callers. Returns `None` if the caller is trusted or auth is disabled.
    pub fn require_user<'c>(&self, caller: &'c Caller) -> Result<Option<&'c Identity>, Denial> {
        match caller {
            Caller::Trusted => Ok(None),
            Caller::Anonymous | Caller::User(_) if !self.enabled => Ok(None),
            Caller::Anonymous => Err(Denial::UserEmpty),
            // A certificate may have no common name.
            Caller::User(identity) if identity.name.is_empty() => Err(Denial::UserEmpty),
            Caller::User(identity) => Ok(Some(identity)),
        }
    }

    /// Requires the root role. As in etcd, a caller authenticated at an older auth revision is accepted,
    /// unless the user has been recreated or has changed passwords since then.
    pub fn root(&self, caller: &Caller) -> Result<(), Denial> {
        let Some(identity) = self.require_user(caller)? else { return Ok(()) };
        let user = self.users.get(&identity.name).ok_or(Denial::UserNotFound)?;
        if identity.revision < user.since {
            return Err(Denial::OldRevision);
        }
        if user.is_root() { Ok(()) } else { Err(Denial::PermissionDenied) }
    }

    /// Checks that the caller may read a user. Root may read any user, others only themselves.
    pub fn check_read_user(&self, caller: &Caller, name: &str) -> Result<(), Denial> {
        match caller {
            Caller::User(identity) if identity.name == name => Ok(()),
            Caller::Trusted | Caller::Anonymous | Caller::User(_) => self.root(caller),
        }
    }

    /// Checks that the caller may read a role. Root may read any role, others only their own.
    pub fn check_read_role(&self, caller: &Caller, role: &str) -> Result<(), Denial> {
        match caller {
            Caller::User(identity) if self.users.get(&identity.name).is_some_and(|user| user.has(role)) => {
                Ok(())
            }
            Caller::Trusted | Caller::Anonymous | Caller::User(_) => self.root(caller),
        }
    }

    /// Authorizes a change to users or roles.
    pub(crate) fn check_change(&self, caller: &Caller, change: &Change) -> Result<(), Denial> {
        match change {
            Change::Enable
            | Change::Disable
            | Change::UserAdd { .. }
            | Change::UserDelete(_)
            | Change::UserPassword { .. }
            | Change::UserGrant { .. }
            | Change::UserRevoke { .. }
            | Change::RoleAdd(_)
            | Change::RoleDelete(_)
            | Change::RoleGrant { .. }
            | Change::RoleRevoke { .. } => self.root(caller),
            Change::TokenIssue { .. } | Change::TokensRenew(_) | Change::TokensExpire { .. } => {
                Err(Denial::PermissionDenied)
            }
        }
    }
}

impl Permissions<'_> {
    /// Checks permission to read a range.
    pub fn read(&self, keys: &KeyRange) -> Result<(), Denial> {
        match self {
            Self::All => Ok(()),
            Self::Of(state, user) if state.may_read(user, keys) => Ok(()),
            Self::Of(..) => Err(Denial::PermissionDenied),
        }
    }

    /// Checks permission to write to a range.
    pub fn write(&self, keys: &KeyRange) -> Result<(), Denial> {
        match self {
            Self::All => Ok(()),
            Self::Of(state, user) if state.may_write(user, keys) => Ok(()),
            Self::Of(..) => Err(Denial::PermissionDenied),
        }
    }

    /// Checks permission for the given type of access to a range.
    pub fn access(&self, keys: &KeyRange, access: Access) -> Result<(), Denial> {
        self.read(keys)?;
        match access {
            Access::Read => Ok(()),
            Access::ReadWrite => self.write(keys),
        }
    }

    /// Checks permission to write all keys attached to a lease.
    pub fn write_lease(&self, lease: LeaseId, leases: &mut LeaseKeys<'_>) -> Result<(), Failure> {
        self.each_key(lease, leases, &|key| self.write(key))
    }

    /// Checks permission to read all keys attached to a lease.
    pub fn read_lease(&self, lease: LeaseId, leases: &mut LeaseKeys<'_>) -> Result<(), Failure> {
        self.each_key(lease, leases, &|key| self.read(key))
    }

    fn each_key(
        &self,
        lease: LeaseId,
        leases: &mut LeaseKeys<'_>,
        check: &dyn Fn(&KeyRange) -> Result<(), Denial>,
    ) -> Result<(), Failure> {
        if matches!(self, Self::Of(..)) && lease.0 != 0 {
            leases(lease, &mut |key| check(&KeyRange::Key(key)))?;
        }
        Ok(())
    }

    /// Checks permission to run a transaction, covering all of its branches.
    pub fn txn(&self, txn: &Txn, leases: &mut LeaseKeys<'_>) -> Result<(), Failure> {
        if let Self::All = self {
            return Ok(());
        }
        for compare in &txn.compare {
            self.read(&compare.keys)?;
        }
        txn.success.iter().chain(&txn.failure).try_for_each(|op| self.op(op, leases))
    }

    fn op(&self, op: &Op, leases: &mut LeaseKeys<'_>) -> Result<(), Failure> {
        match op {
            Op::Range(range) => Ok(self.read(&range.keys)?),
            Op::Put { key, lease, prev_kv, value: _, ignore_value: _, ignore_lease: _ } => {
                let key = KeyRange::Key(key.clone());
                self.write(&key)?;
                // Revoking a lease requires write access to all its keys, so attaching a key changes who may
                // revoke it.
                self.write_lease(*lease, leases)?;
                if *prev_kv { Ok(self.read(&key)?) } else { Ok(()) }
            }
            Op::Delete { keys, prev_kv } => {
                self.write(keys)?;
                if *prev_kv { Ok(self.read(keys)?) } else { Ok(()) }
            }
            Op::Txn(nested) => self.txn(nested, leases),
        }
    }
}

impl From<Denial> for Failure {
    fn from(denial: Denial) -> Self {
        Self::Refused(denial.into())
    }
}
