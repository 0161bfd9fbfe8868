//! The in-memory auth state: all users, roles and tokens.

use std::sync::Arc;

use bytes::Bytes;
use imbl::OrdMap;
use store_client::KeyRange;

use super::key_set::{Set, Span};
use super::password::PasswordHash;
use super::token::{Token, TokenId};
use super::{ROOT, key_set};

/// The type of access that a permission grants.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PermissionKind {
    /// Read access.
    Read,
    /// Write and delete access.
    Write,
    /// Read, write and delete access.
    ReadWrite,
}

impl PermissionKind {
    /// Returns the numeric value used in the etcd protocol and in stored records.
    pub fn number(self) -> u8 {
        match self {
            Self::Read => 0,
            Self::Write => 1,
            Self::ReadWrite => 2,
        }
    }

    /// Converts from the numeric value. Returns `None` if it is unknown.
    pub fn of_number(number: u8) -> Option<Self> {
        match number {
            0 => Some(Self::Read),
            1 => Some(Self::Write),
            2 => Some(Self::ReadWrite),
            _ => None,
        }
    }
}

/// A permission on a key range, exactly as granted to a role.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Permission {
    /// The type of access.
    pub kind: PermissionKind,
    /// The start of the range.
    pub key: Bytes,
    /// The end of the range, as in etcd requests: empty for a single key, a zero byte for no upper bound.
    pub range_end: Bytes,
}

impl Permission {
    /// Returns the key range that the permission covers.
    pub fn keys(&self) -> KeyRange {
        let (key, end) = (self.key.clone(), self.range_end.clone());
        match end.as_ref() {
            [] => KeyRange::Key(key),
            [0] => KeyRange::From(key),
            [..] => KeyRange::Interval { start: key, end },
        }
    }

    /// Whether both the start key and the range are non-empty.
    pub fn is_valid(&self) -> bool {
        !self.key.is_empty() && (matches!(self.range_end.as_ref(), [] | [0]) || self.key < self.range_end)
    }
}

/// A named set of permissions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Role {
    permissions: Vec<Permission>,
    read: Set,
    write: Set,
}

impl Role {
    /// Creates a role with the given permissions.
    pub fn new(mut permissions: Vec<Permission>) -> Self {
        permissions.sort_by(|a, b| a.key.cmp(&b.key));
        let union = |without: PermissionKind| {
            let granted = permissions.iter().filter(|permission| permission.kind != without);
            Set::union(granted.map(|permission| Span::of(&permission.keys())).collect())
        };
        let (read, write) = (union(PermissionKind::Write), union(PermissionKind::Read));
        Self { read, write, permissions }
    }

    /// Returns the permissions, sorted by start key.
    pub fn permissions(&self) -> &[Permission] {
        &self.permissions
    }
}

/// A user account.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct User {
    /// The password hash, or `None` for certificate-only users.
    pub password: Option<PasswordHash>,
    /// The names of the user's roles, sorted.
    pub roles: Vec<String>,
    /// The auth revision at which the user was added or the password last changed. Logins under this name
    /// from before that revision are no longer valid.
    pub since: u64,
}

impl User {
    /// Whether the user has the root role.
    pub fn is_root(&self) -> bool {
        self.has(ROOT)
    }

    /// Whether the user has a role.
    pub fn has(&self, role: &str) -> bool {
        self.roles.binary_search_by(|own| own.as_str().cmp(role)).is_ok()
    }
}

/// The complete auth state. Cheap to clone.
#[derive(Clone, Debug, PartialEq)]
pub struct State {
    /// Whether auth is enabled.
    pub enabled: bool,
    /// The auth revision: counts changes to users and roles, starting at 1. Unrelated to the store revision.
    pub revision: u64,
    /// Users by name.
    pub users: OrdMap<String, Arc<User>>,
    /// Roles by name.
    pub roles: OrdMap<String, Arc<Role>>,
    /// Valid simple tokens.
    pub tokens: OrdMap<TokenId, Arc<Token>>,
}

impl Default for State {
    fn default() -> Self {
        Self {
            enabled: false,
            revision: 1,
            users: OrdMap::new(),
            roles: OrdMap::new(),
            tokens: OrdMap::new(),
        }
    }
}

impl State {
    /// Whether the user's roles, combined, grant read access to a range.
    pub fn may_read(&self, user: &User, keys: &KeyRange) -> bool {
        let roles = user.roles.iter().filter_map(|role| self.roles.get(role));
        key_set::cover(roles.map(|role| &role.read), keys)
    }

    /// Whether the user's roles, combined, grant write access to a range.
    pub fn may_write(&self, user: &User, keys: &KeyRange) -> bool {
        let roles = user.roles.iter().filter_map(|role| self.roles.get(role));
        key_set::cover(roles.map(|role| &role.write), keys)
    }
}
