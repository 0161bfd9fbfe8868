//! Encodes and decodes the etcd bucket entries listed in [`etcd`](super). Values that would be invalid in
//! this store are rejected.

use bytes::{Buf, BufMut, Bytes};
use prost::Message;
use proto::etcd::{authpb, mvccpb::KeyValue};
use store_client::limits::LEASE_TTL_S_MAX;

use super::super::Error;
use crate::auth::password::PasswordHash;
use crate::auth::record;
use crate::auth::state::{Permission, PermissionKind, Role, User};
use crate::limits::{
    NAME_BYTES_MAX, PERMISSION_BYTES_PER_ROLE_MAX, PERMISSIONS_PER_ROLE_MAX, RECORD_BYTES_MAX,
    ROLES_PER_USER_MAX,
};
use crate::mvcc::layout::LeaseRecord;

const REVISION_BYTES: usize = 17;
const TOMBSTONE: u8 = b't';

/// Creates the error for a snapshot that is structurally intact but has invalid content.
pub fn invalid_content(detail: impl Into<String>) -> Error {
    Error::Refused(format!("invalid etcd snapshot: {}", detail.into()))
}

/// Returns the compacted revision in a `meta` entry, or 0 for unrelated entries.
pub fn compacted_of(key: &[u8], value: &[u8]) -> Result<i64, Error> {
    match key {
        b"finishedCompactRev" | b"scheduledCompactRev" => Ok(revision_of(value)?.0),
        _ => Ok(0),
    }
}

/// Parses a revision key into revision, sub-revision and tombstone flag.
fn revision_of(key: &[u8]) -> Result<(i64, u32, bool), Error> {
    let wrong = || invalid_content(format!("{key:02x?} is not a revision"));
    let deleted = match key.get(REVISION_BYTES..) {
        Some([]) => false,
        Some([TOMBSTONE]) => true,
        _ => return Err(wrong()),
    };
    let (mut revision, mut number) = (&key[..8], &key[9..REVISION_BYTES]);
    // Real revisions never reach this upper bound, which leaves headroom against overflow.
    let revision = i64::try_from(revision.get_u64()).ok().filter(|revision| *revision < i64::MAX / 2);
    let number = u32::try_from(number.get_u64()).ok();
    match (revision, number) {
        (Some(revision), Some(number)) if key[8] == b'_' => Ok((revision, number, deleted)),
        _ => Err(wrong()),
    }
}

/// Encodes a key of the `key` bucket from revision, sub-revision and tombstone flag.
pub fn revision_key(revision: i64, number: u32, deleted: bool) -> Vec<u8> {
    let mut key = Vec::with_capacity(REVISION_BYTES + 1);
    key.put_i64(revision);
    key.put_u8(b'_');
    key.put_u64(number.into());
    if deleted {
        key.put_u8(TOMBSTONE);
    }
    key
}

/// Whether a `key` bucket entry is an empty revision, as written by etcd's `restore --bump-revision`.
pub fn is_bump(value: &[u8]) -> bool {
    value.is_empty()
}

/// A change to a key.
pub struct Change {
    /// The revision.
    pub revision: i64,
    /// The sub-revision.
    pub number: u32,
    /// The key.
    pub key: Bytes,
    /// The written key-value pair, or `None` for a deletion.
    pub written: Option<KeyValue>,
}

impl Change {
    /// Decodes an entry of the `key` bucket.
    pub fn decode(key: &[u8], value: &[u8]) -> Result<Self, Error> {
        let (revision, number, deleted) = revision_of(key)?;
        let wrong = |detail: String| invalid_content(format!("revision {revision}: {detail}"));
        // Copy the data, because a slice would keep the whole page in memory.
        let kv = KeyValue::decode(value).map_err(|error| wrong(error.to_string()))?;
        let counted = (1..=revision).contains(&kv.create_revision) && kv.version > 0;
        if revision == 0 || !(deleted || counted && kv.mod_revision == revision) {
            return Err(wrong(format!(
                "created at {}, changed at {}, version {}",
                kv.create_revision, kv.mod_revision, kv.version
            )));
        }
        if kv.key.len() + kv.value.len() > RECORD_BYTES_MAX {
            return Err(wrong(format!("key and value exceed {RECORD_BYTES_MAX} bytes")));
        }
        Ok(Self { revision, number, key: kv.key.clone(), written: (!deleted).then_some(kv) })
    }
}

/// Reads `authRevision`, the revision of users and roles.
pub fn auth_revision(value: &[u8]) -> Result<u64, Error> {
    let revision = value.try_into().map(u64::from_be_bytes).ok();
    let revision = revision.filter(|revision| *revision <= record::REVISION_MAX);
    revision.map(|revision| revision.max(1)).ok_or_else(|| invalid_content("invalid auth revision"))
}

/// etcd's `leasepb.Lease`.
#[derive(Clone, PartialEq, Message)]
pub struct Lease {
    /// The lease ID.
    #[prost(int64, tag = "1")]
    pub id: i64,
    /// The granted TTL in seconds.
    #[prost(int64, tag = "2")]
    pub ttl: i64,
}

/// Decodes an entry of the `lease` bucket.
pub fn lease(value: Bytes) -> Result<(i64, LeaseRecord), Error> {
    let lease = Lease::decode(value).map_err(|error| invalid_content(format!("a lease: {error}")))?;
    if lease.id == 0 || !(0..=LEASE_TTL_S_MAX).contains(&lease.ttl) {
        return Err(invalid_content(format!("invalid lease {:x} with a TTL of {} s", lease.id, lease.ttl)));
    }
    Ok((lease.id, LeaseRecord { granted_ttl_s: lease.ttl, renewed: 0 }))
}

/// Fails if `count` exceeds `max`.
pub fn bounded(count: usize, max: usize, what: &str) -> Result<(), Error> {
    if count <= max { Ok(()) } else { Err(Error::Refused(format!("there are more than {max} {what}"))) }
}

fn name(name: &[u8]) -> Result<String, Error> {
    bounded(name.len(), NAME_BYTES_MAX, "bytes in the name of a user or role")?;
    String::from_utf8(name.to_vec())
        .map_err(|_| invalid_content(format!("name {name:02x?} is not valid UTF-8")))
}

/// A hash that matches no password. It marks a user who has no password yet but can be given one, as opposed
/// to a certificate-only user.
const UNMATCHABLE_HASH: &[u8] = b"$2a$04$.....................................................";

/// Decodes an entry of `authUsers`. `since` is the auth revision from which the user is valid.
pub fn user(value: Bytes, since: u64) -> Result<(String, User), Error> {
    let user = authpb::User::decode(value).map_err(|error| invalid_content(format!("a user: {error}")))?;
    let name = name(&user.name)?;
    bounded(user.roles.len(), ROLES_PER_USER_MAX, "roles per user")?;
    let mut roles = user.roles;
    roles.sort_unstable();
    roles.dedup();
    roles.iter().try_for_each(|role| bounded(role.len(), NAME_BYTES_MAX, "bytes in the name of a role"))?;
    let hashed = |hash: &[u8]| {
        PasswordHash::from_etcd(hash)
            .ok_or_else(|| invalid_content(format!("the password of {name:?} is not a bcrypt hash")))
    };
    let only_certificates = user.options.is_some_and(|options| options.no_password);
    let hash = if user.password.is_empty() { UNMATCHABLE_HASH } else { &user.password[..] };
    let password = (!only_certificates).then(|| hashed(hash)).transpose()?;
    Ok((name, User { password, roles, since }))
}

/// Encodes a user for the `authUsers` bucket.
pub fn user_value(name: &str, user: &User) -> Vec<u8> {
    let record = authpb::User {
        name: Bytes::copy_from_slice(name.as_bytes()),
        password: user.password.as_ref().map(PasswordHash::for_etcd).unwrap_or_default(),
        roles: user.roles.clone(),
        options: user.password.is_none().then_some(authpb::UserAddOptions { no_password: true }),
    };
    record.encode_to_vec()
}

/// Encodes a role for the `authRoles` bucket.
pub fn role_value(name: &str, role: &Role) -> Vec<u8> {
    let permission = |permission: &Permission| authpb::Permission {
        perm_type: permission.kind.number().into(),
        key: permission.key.clone(),
        range_end: permission.range_end.clone(),
    };
    let name = Bytes::copy_from_slice(name.as_bytes());
    let key_permission = role.permissions().iter().map(permission).collect();
    authpb::Role { name, key_permission }.encode_to_vec()
}

/// Reads an entry of `authRoles`.
pub fn role(value: Bytes) -> Result<(String, Role), Error> {
    let role = authpb::Role::decode(value).map_err(|error| invalid_content(format!("a role: {error}")))?;
    let name = name(&role.name)?;
    bounded(role.key_permission.len(), PERMISSIONS_PER_ROLE_MAX, "permissions per role")?;
    let (mut permissions, mut bytes) = (Vec::new(), 0);
    for permission in role.key_permission {
        let authpb::Permission { perm_type, key, range_end } = permission;
        bytes += key.len() + range_end.len();
        let kind = u8::try_from(perm_type).ok().and_then(PermissionKind::of_number);
        let kind = kind.ok_or_else(|| {
            invalid_content(format!("role {name:?} has unknown permission type {perm_type}"))
        })?;
        permissions.push(Permission { kind, key, range_end });
    }
    bounded(bytes, PERMISSION_BYTES_PER_ROLE_MAX, "permission bytes per role")?;
    // Old etcd versions accepted empty ranges, including ranges that start at the empty key.
    permissions.retain(Permission::is_valid);
    Ok((name, Role::new(permissions)))
}
