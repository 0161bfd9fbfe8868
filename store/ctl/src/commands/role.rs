//! `role add`, `delete`, `get`, `list`, `grant-permission`, `revoke-permission`.

use std::io::Write;

use async_recursion::async_recursion as boxed;
use bytes::Bytes;
use proto::etcd::authpb::{self, permission::Type};
use proto::etcd::etcdserverpb as pb;
use proto::etcd::etcdserverpb::auth_client::AuthClient;
use serde_json::{Value, json};
use store_client::KeyRange;

use super::GlobalFlags;
use super::key_flags::prefix_range;
use crate::Error;
use crate::output::fields::Fields;
use crate::output::{Output, base64, response_json, with_optional};

/// Manage roles.
#[derive(Clone, Debug, clap::Subcommand)]
pub enum Command {
    /// Add a role
    Add {
        #[command(flatten)]
        global: GlobalFlags,
        /// The role.
        name: String,
    },
    /// Delete a role, and revoke it from its users
    Delete {
        #[command(flatten)]
        global: GlobalFlags,
        /// The role.
        name: String,
    },
    /// Print the permissions of a role
    Get {
        #[command(flatten)]
        global: GlobalFlags,
        /// The role.
        name: String,
    },
    /// List the roles
    List(GlobalFlags),
    /// Grant a role a permission on a key or a range
    GrantPermission {
        #[command(flatten)]
        global: GlobalFlags,
        /// The role.
        name: String,
        /// read, write or readwrite.
        #[arg(value_enum, ignore_case = true)]
        kind: Kind,
        #[command(flatten)]
        keys: Keys,
    },
    /// Revoke a permission; the key or range must match the original grant
    RevokePermission {
        #[command(flatten)]
        global: GlobalFlags,
        /// The role.
        name: String,
        #[command(flatten)]
        keys: Keys,
    },
}

/// The permission type.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub enum Kind {
    /// Read access.
    Read,
    /// Write and delete access.
    Write,
    /// Read and write access.
    Readwrite,
}

/// The keys that a permission covers.
#[derive(Clone, Debug, clap::Args)]
pub struct Keys {
    /// The key, or the start of a range; empty for the smallest key.
    pub key: String,
    /// End of the range, exclusive.
    #[arg(conflicts_with_all = ["prefix", "from_key"])]
    pub end: Option<String>,
    /// All keys that begin with KEY.
    #[arg(long, conflicts_with = "from_key")]
    pub prefix: bool,
    /// All keys greater than or equal to KEY.
    #[arg(long)]
    pub from_key: bool,
}

impl Keys {
    /// Returns the request's `key` and `range_end` fields.
    fn range(&self) -> (Bytes, Bytes) {
        let open = Bytes::from_static(&[0]);
        let first = |key: Bytes| if key.is_empty() { open.clone() } else { key };
        let key = Bytes::from(self.key.clone());
        match (self.prefix, self.from_key, &self.end) {
            (true, _, _) => prefix_range(&self.key),
            (_, true, _) => (first(key), open.clone()),
            (_, _, Some(end)) => (first(key), end.clone().into()),
            (_, _, None) => (first(key), Bytes::new()),
        }
    }
}

/// Runs a command.
#[boxed]
pub async fn run(command: Command, out: &mut (dyn Write + Send)) -> Result<(), Error> {
    match command {
        Command::Add { global, name } => {
            let request = pb::AuthRoleAddRequest { name: name.clone() };
            let response = AuthClient::new(global.connection.connect().await?).role_add(request).await?;
            global.print_done(format!("Role {name} created\n"), response.into_inner().header.as_ref(), out)
        }
        Command::Delete { global, name } => {
            let request = pb::AuthRoleDeleteRequest { role: name.clone() };
            let response = AuthClient::new(global.connection.connect().await?).role_delete(request).await?;
            global.print_done(format!("Role {name} deleted\n"), response.into_inner().header.as_ref(), out)
        }
        Command::Get { global, name } => {
            let request = pb::AuthRoleGetRequest { role: name.clone() };
            let mut client = AuthClient::new(global.connection.connect().await?);
            let response = client.role_get(request).await?.into_inner();
            let perm: Value = response.perm.iter().map(permission).collect();
            let message = response_json(response.header.as_ref(), json!({ "perm": perm }));
            let mut fields = global.fields(response.header.as_ref());
            permission_fields(&response, &mut fields);
            let simple = format_role(&name, &response);
            global.print(&Output::new(simple, message, fields).with_protobuf(&response), out)
        }
        Command::List(global) => {
            let mut client = AuthClient::new(global.connection.connect().await?);
            let response = client.role_list(pb::AuthRoleListRequest {}).await?.into_inner();
            let simple: String = response.roles.iter().map(|name| format!("{name}\n")).collect();
            let message = response_json(response.header.as_ref(), json!({ "roles": response.roles }));
            let mut fields = global.fields(response.header.as_ref());
            fields.names("Roles", &response.roles);
            global.print(&Output::new(simple, message, fields).with_protobuf(&response), out)
        }
        Command::GrantPermission { global, name, kind, keys } => {
            let (key, range_end) = keys.range();
            let kind = match kind {
                Kind::Read => Type::Read,
                Kind::Write => Type::Write,
                Kind::Readwrite => Type::Readwrite,
            };
            let perm = Some(authpb::Permission { perm_type: kind.into(), key, range_end });
            let request = pb::AuthRoleGrantPermissionRequest { name: name.clone(), perm };
            let mut client = AuthClient::new(global.connection.connect().await?);
            let response = client.role_grant_permission(request).await?.into_inner();
            global.print_done(format!("Role {name} updated\n"), response.header.as_ref(), out)
        }
        Command::RevokePermission { global, name, keys } => {
            let (key, range_end) = keys.range();
            // The message names the key as the user has typed it.
            let typed = keys.key.as_bytes();
            let simple = match range_end.is_empty() {
                true => format!("Permission of key {} is revoked from role {name}\n", text(typed)),
                false => {
                    let rendered = interval(typed, &range_end);
                    format!("Permission of range {rendered} is revoked from role {name}\n")
                }
            };
            let request = pb::AuthRoleRevokePermissionRequest { role: name, key, range_end };
            let mut client = AuthClient::new(global.connection.connect().await?);
            let response = client.role_revoke_permission(request).await?.into_inner();
            global.print_done(simple, response.header.as_ref(), out)
        }
    }
}

/// A permission as JSON. Fields that are zero are left out.
pub fn permission(permission: &authpb::Permission) -> Value {
    let optional = json!({ "permType": permission.perm_type, "range_end": base64(&permission.range_end) });
    with_optional(json!({ "key": base64(&permission.key) }), optional)
}

/// Adds the permissions of a role to the output format `fields`. As with etcdctl, `PermType` is followed by
/// two spaces.
pub fn permission_fields(role: &pb::AuthRoleGetResponse, fields: &mut Fields) {
    for permission in &role.perm {
        let kind = Type::try_from(permission.perm_type).map_or("?", |kind| kind.as_str_name());
        fields.value("PermType", format_args!(" {kind}"));
        fields.quoted("Key", &permission.key);
        fields.quoted("RangeEnd", &permission.range_end);
    }
}

/// Formats a role for the `simple` output format.
pub fn format_role(name: &str, role: &pb::AuthRoleGetResponse) -> String {
    let of_kind = |kinds: [Type; 2]| {
        let wanted =
            role.perm.iter().filter(|own| kinds.iter().any(|kind| own.perm_type == i32::from(*kind)));
        wanted.map(|own| format!("\t{}\n", range(own))).collect::<String>()
    };
    let (read, write) = (of_kind([Type::Read, Type::Readwrite]), of_kind([Type::Write, Type::Readwrite]));
    format!("Role {name}\nKV Read:\n{read}KV Write:\n{write}")
}

fn range(permission: &authpb::Permission) -> String {
    let authpb::Permission { key, range_end, .. } = permission;
    if range_end.is_empty() {
        return text(key);
    }
    let whole_prefix = match KeyRange::prefix(key.clone()) {
        KeyRange::Interval { end, .. } => end == *range_end,
        KeyRange::From(_) => range_end.as_ref() == [0] && !key.is_empty(),
        KeyRange::Key(_) => false,
    };
    let rendered = interval(key, range_end);
    if whole_prefix { format!("{rendered} (prefix {})", text(key)) } else { rendered }
}

fn interval(key: &[u8], range_end: &[u8]) -> String {
    match range_end {
        [0] => format!("[{}, <open ended>", text(key)),
        end => format!("[{}, {})", text(key), text(end)),
    }
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
