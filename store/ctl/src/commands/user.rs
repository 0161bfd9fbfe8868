//! `user add`, `delete`, `get`, `list`, `passwd`, `grant-role`, `revoke-role`.

use std::io::Write;

use async_recursion::async_recursion as boxed;
use proto::etcd::authpb::UserAddOptions;
use proto::etcd::etcdserverpb as pb;
use proto::etcd::etcdserverpb::auth_client::AuthClient;
use serde_json::{Value, json};

use super::GlobalFlags;
use super::role::{self, format_role};
use crate::Error;
use crate::connection::password_prompt;
use crate::output::{Output, response_json};

/// Manage users.
#[derive(Clone, Debug, clap::Subcommand)]
pub enum Command {
    /// Add a user; prompts for the password if none is given
    Add {
        #[command(flatten)]
        global: GlobalFlags,
        /// NAME or NAME:PASSWORD.
        user: String,
        /// Add a user without a password, who authenticates by client certificate.
        #[arg(long, conflicts_with = "new_user_password")]
        no_password: bool,
        /// The password; with this flag, a colon in the user argument is part of the name.
        #[arg(long)]
        new_user_password: Option<String>,
        /// Prompt for the password; `false` reads it from standard input.
        #[arg(long, default_value_t = true, action = clap::ArgAction::Set, require_equals = true)]
        interactive: bool,
    },
    /// Delete a user
    Delete {
        #[command(flatten)]
        global: GlobalFlags,
        /// The user.
        name: String,
    },
    /// Print the roles of a user
    Get {
        #[command(flatten)]
        global: GlobalFlags,
        /// The user.
        name: String,
        /// Also print the permissions of the roles.
        #[arg(long)]
        detail: bool,
    },
    /// List the users
    List(GlobalFlags),
    /// Change the password of a user
    Passwd {
        #[command(flatten)]
        global: GlobalFlags,
        /// The user.
        name: String,
        /// Prompt for the password; `false` reads it from standard input.
        #[arg(long, default_value_t = true, action = clap::ArgAction::Set, require_equals = true)]
        interactive: bool,
    },
    /// Grant a role to a user
    GrantRole {
        #[command(flatten)]
        global: GlobalFlags,
        /// The user.
        name: String,
        /// The role.
        role: String,
    },
    /// Revoke a role from a user
    RevokeRole {
        #[command(flatten)]
        global: GlobalFlags,
        /// The user.
        name: String,
        /// The role.
        role: String,
    },
}

/// Runs a command.
#[boxed]
pub async fn run(command: Command, out: &mut (dyn Write + Send)) -> Result<(), Error> {
    match command {
        Command::Add { global, user, no_password, new_user_password, interactive } => {
            let (name, password) = match (no_password, new_user_password, user.split_once(':')) {
                (true, _, _) => (user, String::new()),
                (false, Some(password), _) if !password.is_empty() => (user, password),
                (false, _, Some((name, password))) => (name.to_owned(), password.to_owned()),
                (false, _, None) => (user.clone(), read_password(&user, interactive)?),
            };
            if name.is_empty() {
                return Err(Error::Usage("empty user name is not allowed".to_owned()));
            }
            let options = Some(UserAddOptions { no_password });
            let request =
                pb::AuthUserAddRequest { name: name.clone(), password, options, ..Default::default() };
            let response = AuthClient::new(global.connection.connect().await?).user_add(request).await?;
            global.print_done(format!("User {name} created\n"), response.into_inner().header.as_ref(), out)
        }
        Command::Delete { global, name } => {
            let request = pb::AuthUserDeleteRequest { name: name.clone() };
            let response = AuthClient::new(global.connection.connect().await?).user_delete(request).await?;
            global.print_done(format!("User {name} deleted\n"), response.into_inner().header.as_ref(), out)
        }
        Command::Get { global, name, detail } => get(&global, name, detail, out).await,
        Command::List(global) => {
            let mut client = AuthClient::new(global.connection.connect().await?);
            let response = client.user_list(pb::AuthUserListRequest {}).await?.into_inner();
            let simple: String = response.users.iter().map(|name| format!("{name}\n")).collect();
            let message = response_json(response.header.as_ref(), json!({ "users": response.users }));
            let mut fields = global.fields(response.header.as_ref());
            fields.names("Users", &response.users);
            global.print(&Output::new(simple, message, fields).with_protobuf(&response), out)
        }
        Command::Passwd { global, name, interactive } => {
            let password = read_password(&name, interactive)?;
            let request = pb::AuthUserChangePasswordRequest { name, password, ..Default::default() };
            let mut client = AuthClient::new(global.connection.connect().await?);
            let response = client.user_change_password(request).await?.into_inner();
            global.print_done("Password updated\n", response.header.as_ref(), out)
        }
        Command::GrantRole { global, name, role } => {
            let request = pb::AuthUserGrantRoleRequest { user: name.clone(), role: role.clone() };
            let response =
                AuthClient::new(global.connection.connect().await?).user_grant_role(request).await?;
            let simple = format!("Role {role} is granted to user {name}\n");
            global.print_done(simple, response.into_inner().header.as_ref(), out)
        }
        Command::RevokeRole { global, name, role } => {
            let request = pb::AuthUserRevokeRoleRequest { name: name.clone(), role: role.clone() };
            let mut client = AuthClient::new(global.connection.connect().await?);
            let response = client.user_revoke_role(request).await?.into_inner();
            let simple = format!("Role {role} is revoked from user {name}\n");
            global.print_done(simple, response.header.as_ref(), out)
        }
    }
}

fn read_password(name: &str, interactive: bool) -> Result<String, Error> {
    Ok(match interactive {
        true => password_prompt::read_new_password(&format!("Password of {name}: "))?,
        false => password_prompt::read_password("")?,
    })
}

async fn get(
    global: &GlobalFlags,
    name: String,
    detail: bool,
    out: &mut (dyn Write + Send),
) -> Result<(), Error> {
    let mut client = AuthClient::new(global.connection.connect().await?);
    let response = client.user_get(pb::AuthUserGetRequest { name: name.clone() }).await?.into_inner();
    let mut simple = format!("User: {name}\n");
    let mut message = response_json(response.header.as_ref(), json!({ "roles": response.roles }));
    let mut fields = global.fields(response.header.as_ref());
    fields.names("Roles", &response.roles);
    if detail {
        let mut permissions = serde_json::Map::new();
        for role in &response.roles {
            let found = client.role_get(pb::AuthRoleGetRequest { role: role.clone() }).await?.into_inner();
            simple += &format!("\n{}", format_role(role, &found));
            role::permission_fields(&found, &mut fields);
            permissions.insert(role.clone(), found.perm.iter().map(role::permission).collect::<Value>());
        }
        message["permissions"] = permissions.into();
    } else {
        let roles: String = response.roles.iter().map(|role| format!(" {role}")).collect();
        simple += &format!("Roles:{roles}\n");
    }
    global.print(&Output::new(simple, message, fields).with_protobuf(&response), out)
}
