//! Generates random changes to users, roles and permissions, and random authorized and unauthorized requests.
//!
//! The set of user and role names is small, so that operations collide. Each login stores its token in one of
//! a few session slots, where it stays even if the user is changed or deleted.

use bytes::Bytes;
use proto::etcd::authpb::{Permission, UserAddOptions, permission::Type};
use proto::etcd::etcdserverpb::{
    AuthDisableRequest, AuthEnableRequest, AuthRoleAddRequest, AuthRoleDeleteRequest, AuthRoleGetRequest,
    AuthRoleGrantPermissionRequest, AuthRoleListRequest, AuthRoleRevokePermissionRequest, AuthUserAddRequest,
    AuthUserChangePasswordRequest, AuthUserDeleteRequest, AuthUserGetRequest, AuthUserGrantRoleRequest,
    AuthUserListRequest, AuthUserRevokeRoleRequest, RequestOp, TxnRequest, request_op::Request,
};
use rand::Rng;
use rand::seq::IndexedRandom;

use crate::etcd::calls::{Source, successor};
use crate::etcd::normalized::Call;

/// Number of session slots, each of which holds the auth token of one login.
pub const SESSIONS: usize = 5;
/// The session slot reserved for root.
const ROOT_SESSION: usize = 0;

const USERS: [&str; 4] = ["root", "ann", "bob", "cyd"];
const ROLES: [&str; 4] = ["root", "reads", "writes", "some"];
const PASSWORDS: [&str; 2] = ["one", "two"];

/// A client action.
#[derive(Clone, Debug)]
pub enum Action {
    /// Logs in and, on success, stores the session in a slot.
    Login {
        /// The session slot.
        session: usize,
        /// The user name.
        name: &'static str,
        /// The password, which may be wrong.
        password: &'static str,
    },
    /// Sends a request.
    Call {
        /// The session slot to use, or `None` for an anonymous request.
        session: Option<usize>,
        /// The request.
        call: Call,
    },
}

/// Returns the initial actions, which enable authentication and log in as root.
pub fn opening() -> Vec<Action> {
    let root = || USERS[0].to_owned();
    let password = PASSWORDS[0];
    let calls = [
        Call::UserAdd(AuthUserAddRequest {
            name: root(),
            password: password.to_owned(),
            ..Default::default()
        }),
        Call::RoleAdd(AuthRoleAddRequest { name: root() }),
        Call::UserGrantRole(AuthUserGrantRoleRequest { user: root(), role: root() }),
        Call::AuthEnable(AuthEnableRequest {}),
    ];
    let mut acts: Vec<_> = calls.into_iter().map(|call| Action::Call { session: None, call }).collect();
    acts.push(Action::Login { session: ROOT_SESSION, name: USERS[0], password });
    acts
}

impl Source {
    /// Generates the next action.
    pub fn act(&mut self) -> Action {
        match self.rng.random_range(0..100) {
            0..=9 => {
                let session = self.rng.random_range(0..SESSIONS);
                // Keep root logged in, so that most changes are authorized.
                let name = if session == ROOT_SESSION { USERS[0] } else { self.one_of(&USERS) };
                Action::Login { session, name, password: self.one_of(&PASSWORDS) }
            }
            10..=39 => {
                let session = if self.likely(0.85) { Some(ROOT_SESSION) } else { self.session() };
                Action::Call { session, call: self.change() }
            }
            _ => Action::Call { session: self.session(), call: self.request() },
        }
    }

    fn session(&mut self) -> Option<usize> {
        if self.likely(0.05) { None } else { Some(self.rng.random_range(0..SESSIONS)) }
    }

    fn one_of<T: Copy>(&mut self, these: &[T]) -> T {
        *these.choose(&mut self.rng).expect("the list is not empty")
    }

    /// Picks one of `names` or, rarely, an empty name.
    fn name(&mut self, names: &[&'static str]) -> String {
        if self.likely(0.01) { String::new() } else { self.one_of(names).to_owned() }
    }

    /// Picks a user to modify. Root is picked less often, so that its account usually stays usable.
    fn user(&mut self) -> String {
        if self.likely(0.1) { self.name(&USERS) } else { self.name(&USERS[1..]) }
    }

    fn role(&mut self) -> String {
        if self.likely(0.1) { self.name(&ROLES) } else { self.name(&ROLES[1..]) }
    }

    fn change(&mut self) -> Call {
        match self.rng.random_range(0..100) {
            0..=9 => Call::AuthEnable(AuthEnableRequest {}),
            10 => Call::AuthDisable(AuthDisableRequest {}),
            11..=25 => Call::UserAdd(self.user_add()),
            26..=29 => Call::UserDelete(AuthUserDeleteRequest { name: self.user() }),
            30..=32 => Call::UserChangePassword(AuthUserChangePasswordRequest {
                name: self.user(),
                password: self.one_of(&PASSWORDS).to_owned(),
                ..Default::default()
            }),
            33..=50 => {
                Call::UserGrantRole(AuthUserGrantRoleRequest { user: self.name(&USERS), role: self.role() })
            }
            51..=55 => {
                Call::UserRevokeRole(AuthUserRevokeRoleRequest { name: self.user(), role: self.role() })
            }
            56..=67 => Call::RoleAdd(AuthRoleAddRequest { name: self.name(&ROLES) }),
            68..=70 => Call::RoleDelete(AuthRoleDeleteRequest { role: self.role() }),
            71..=92 => {
                let (name, perm) = (self.role(), Some(self.permission()));
                Call::RoleGrantPermission(AuthRoleGrantPermissionRequest { name, perm })
            }
            _ => {
                let (key, range_end) = if self.likely(0.9) { self.allowed() } else { self.keys() };
                let role = self.role();
                Call::RoleRevokePermission(AuthRoleRevokePermissionRequest { role, key, range_end })
            }
        }
    }

    fn user_add(&mut self) -> AuthUserAddRequest {
        // Always set a password: for users without one, etcd reveals whether they exist, and our store does
        // not.
        let options = Some(UserAddOptions { no_password: false });
        let password = self.one_of(&PASSWORDS).to_owned();
        AuthUserAddRequest { name: self.name(&USERS), password, options, ..Default::default() }
    }

    fn permission(&mut self) -> Permission {
        let (key, range_end) = self.allowed();
        let kind = self.one_of(&[Type::Read, Type::Write, Type::Readwrite]);
        Permission { perm_type: kind.into(), key, range_end }
    }

    /// Generates a permission's key range. Each start key always gets the same range end, because etcd looks
    /// up permissions by start key and may miss a second permission with the same start. Empty ranges, which
    /// etcd before 3.6 accepts, are never generated.
    fn allowed(&mut self) -> (Bytes, Bytes) {
        let key = self.key();
        let key = if key.is_empty() { Bytes::from_static(b"a") } else { key };
        let range_end = match key.iter().fold(0_u8, |sum, byte| sum.wrapping_add(*byte)) % 3 {
            0 => Bytes::new(),
            1 => successor(&key),
            _ => Bytes::from_static(&[0]),
        };
        (key, range_end)
    }

    fn request(&mut self) -> Call {
        match self.rng.random_range(0..20) {
            0 => Call::UserGet(AuthUserGetRequest { name: self.one_of(&USERS).to_owned() }),
            // Skip the root role: etcd before 3.6 does not list its implicit permissions.
            1 => Call::RoleGet(AuthRoleGetRequest { role: self.name(&ROLES[1..]) }),
            2 => Call::UserList(AuthUserListRequest {}),
            3 => Call::RoleList(AuthRoleListRequest {}),
            _ => comparable(self.call()),
        }
    }
}

/// Whether etcd allows this call anonymously with authentication enabled. Our store requires authentication.
pub fn is_free(call: &Call) -> bool {
    match call {
        Call::Grant(_) | Call::Revoke(_) => true,
        Call::Txn(txn) => txn.compare.is_empty() && txn.success.is_empty() && txn.failure.is_empty(),
        _ => false,
    }
}

/// Removes the request features for which etcd before 3.6 skips permission checks: nested transactions,
/// `prev_kv` and leases on puts within transactions, and lease queries and renewals.
fn comparable(call: Call) -> Call {
    let no_txn = |op: &RequestOp| !matches!(op.request, Some(Request::RequestTxn(_)));
    let plain = |mut op: RequestOp| {
        if let Some(Request::RequestPut(put)) = &mut op.request {
            (put.prev_kv, put.lease) = (false, 0);
        }
        op
    };
    let branch = |ops: Vec<RequestOp>| ops.into_iter().filter(no_txn).map(plain).collect();
    match call {
        Call::Txn(TxnRequest { compare, success, failure }) => {
            Call::Txn(TxnRequest { compare, success: branch(success), failure: branch(failure) })
        }
        Call::Leases(_) | Call::KeepAlive(_) | Call::TimeToLive(_) => Call::UserList(AuthUserListRequest {}),
        other => other,
    }
}
