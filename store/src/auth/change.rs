//! The commands that change users, roles and tokens, and their format in the Raft log.

use bincode::{BorrowDecode, Encode};
use bytes::Bytes;

use super::password::PasswordHash;
use super::state::{Permission, PermissionKind};
use super::token::TokenId;
use crate::codec;

/// A command that changes the auth state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Enable auth.
    Enable,
    /// Disable auth and invalidate all tokens.
    Disable,
    /// Add a user.
    UserAdd {
        /// The user name.
        name: String,
        /// The password hash. Without one, the user can authenticate only with a certificate.
        password: Option<PasswordHash>,
    },
    /// Delete a user.
    UserDelete(String),
    /// Change a user's password. A passwordless user remains passwordless.
    UserPassword {
        /// The user.
        name: String,
        /// The hash of the new password.
        password: PasswordHash,
    },
    /// Grant a role to a user.
    UserGrant {
        /// The user.
        name: String,
        /// The role.
        role: String,
    },
    /// Revoke a role from a user.
    UserRevoke {
        /// The user.
        name: String,
        /// The role.
        role: String,
    },
    /// Add a role.
    RoleAdd(String),
    /// Delete a role and revoke it from all users.
    RoleDelete(String),
    /// Grant a permission to a role, replacing any existing permission on the same range.
    RoleGrant {
        /// The role.
        name: String,
        /// The permission to grant.
        permission: Permission,
    },
    /// Revoke a role's permission on a range.
    RoleRevoke {
        /// The role.
        name: String,
        /// The start of the range, exactly as granted.
        key: Bytes,
        /// The end of the range, exactly as granted.
        range_end: Bytes,
    },
    /// Issue a token to a user whose password has been verified.
    TokenIssue {
        /// The user.
        user: String,
        /// The auth revision at which the password was verified.
        revision: u64,
        /// The token.
        token: TokenId,
    },
    /// Renew recently used tokens.
    TokensRenew(Vec<TokenId>),
    /// Expire idle tokens. Has no effect outside the term of the leader that proposed it.
    TokensExpire {
        /// The term of the proposing leader.
        term: u64,
        /// The tokens to expire, each with the log index of its last renewal known to the leader.
        tokens: Vec<(TokenId, u64)>,
    },
}

/// The serialized form of a [`Change`]. New variants and fields must be appended.
#[derive(Encode, BorrowDecode)]
pub(crate) enum ChangeRecord<'a> {
    Enable,
    Disable,
    UserAdd { name: &'a str, password: Option<&'a [u8]> },
    UserDelete(&'a str),
    UserPassword { name: &'a str, password: &'a [u8] },
    UserGrant { name: &'a str, role: &'a str },
    UserRevoke { name: &'a str, role: &'a str },
    RoleAdd(&'a str),
    RoleDelete(&'a str),
    RoleGrant { name: &'a str, kind: u8, key: &'a [u8], range_end: &'a [u8] },
    RoleRevoke { name: &'a str, key: &'a [u8], range_end: &'a [u8] },
    TokenIssue { user: &'a str, revision: u64, token: [u8; 32] },
    TokensRenew(Vec<[u8; 32]>),
    TokensExpire { term: u64, tokens: Vec<([u8; 32], u64)> },
}

impl Change {
    pub(crate) fn record(&self) -> ChangeRecord<'_> {
        match self {
            Self::Enable => ChangeRecord::Enable,
            Self::Disable => ChangeRecord::Disable,
            Self::UserAdd { name, password } => {
                ChangeRecord::UserAdd { name, password: password.as_ref().map(PasswordHash::as_bytes) }
            }
            Self::UserDelete(name) => ChangeRecord::UserDelete(name),
            Self::UserPassword { name, password } => {
                ChangeRecord::UserPassword { name, password: password.as_bytes() }
            }
            Self::UserGrant { name, role } => ChangeRecord::UserGrant { name, role },
            Self::UserRevoke { name, role } => ChangeRecord::UserRevoke { name, role },
            Self::RoleAdd(name) => ChangeRecord::RoleAdd(name),
            Self::RoleDelete(name) => ChangeRecord::RoleDelete(name),
            Self::RoleGrant { name, permission: Permission { kind, key, range_end } } => {
                ChangeRecord::RoleGrant { name, kind: kind.number(), key, range_end }
            }
            Self::RoleRevoke { name, key, range_end } => ChangeRecord::RoleRevoke { name, key, range_end },
            Self::TokenIssue { user, revision, token } => {
                ChangeRecord::TokenIssue { user, revision: *revision, token: token.0 }
            }
            Self::TokensRenew(tokens) => {
                ChangeRecord::TokensRenew(tokens.iter().map(|token| token.0).collect())
            }
            Self::TokensExpire { term, tokens } => ChangeRecord::TokensExpire {
                term: *term,
                tokens: tokens.iter().map(|(token, renewed)| (token.0, *renewed)).collect(),
            },
        }
    }

    pub(crate) fn of_record(record: &ChangeRecord<'_>) -> Result<Self, codec::Error> {
        let hashed = |bytes: &[u8]| {
            PasswordHash::decode(bytes)
                .ok_or_else(|| codec::Error::Malformed("invalid password hash".to_owned()))
        };
        let text = |text: &&str| (*text).to_owned();
        Ok(match record {
            ChangeRecord::Enable => Self::Enable,
            ChangeRecord::Disable => Self::Disable,
            ChangeRecord::UserAdd { name, password } => {
                Self::UserAdd { name: text(name), password: password.map(hashed).transpose()? }
            }
            ChangeRecord::UserDelete(name) => Self::UserDelete(text(name)),
            ChangeRecord::UserPassword { name, password } => {
                Self::UserPassword { name: text(name), password: hashed(password)? }
            }
            ChangeRecord::UserGrant { name, role } => Self::UserGrant { name: text(name), role: text(role) },
            ChangeRecord::UserRevoke { name, role } => {
                Self::UserRevoke { name: text(name), role: text(role) }
            }
            ChangeRecord::RoleAdd(name) => Self::RoleAdd(text(name)),
            ChangeRecord::RoleDelete(name) => Self::RoleDelete(text(name)),
            ChangeRecord::RoleGrant { name, kind, key, range_end } => Self::RoleGrant {
                name: text(name),
                permission: Permission {
                    kind: PermissionKind::of_number(*kind)
                        .ok_or_else(|| codec::Error::Malformed(format!("permission {kind}")))?,
                    key: Bytes::copy_from_slice(key),
                    range_end: Bytes::copy_from_slice(range_end),
                },
            },
            ChangeRecord::RoleRevoke { name, key, range_end } => Self::RoleRevoke {
                name: text(name),
                key: Bytes::copy_from_slice(key),
                range_end: Bytes::copy_from_slice(range_end),
            },
            ChangeRecord::TokenIssue { user, revision, token } => {
                Self::TokenIssue { user: text(user), revision: *revision, token: TokenId(*token) }
            }
            ChangeRecord::TokensRenew(tokens) => {
                Self::TokensRenew(tokens.iter().copied().map(TokenId).collect())
            }
            ChangeRecord::TokensExpire { term, tokens } => Self::TokensExpire {
                term: *term,
                tokens: tokens.iter().map(|(token, renewed)| (TokenId(*token), *renewed)).collect(),
            },
        })
    }
}
