//! `auth enable`, `disable`, `status`.

use std::io::Write;

use async_recursion::async_recursion as boxed;
use proto::etcd::etcdserverpb as pb;
use proto::etcd::etcdserverpb::auth_client::AuthClient;
use serde_json::json;
use store::auth::ROOT;
use store_client::Denial;
use tonic::Status;

use super::GlobalFlags;
use crate::Error;
use crate::connection::AuthenticatedChannel;
use crate::output::{Output, header};

/// Enable or disable authentication.
#[derive(Clone, Debug, clap::Subcommand)]
pub enum Command {
    /// Enable authentication; the root user must exist and is granted the root role
    Enable(GlobalFlags),
    /// Disable authentication
    Disable(GlobalFlags),
    /// Print whether authentication is enabled
    Status(GlobalFlags),
}

/// Runs a command.
#[boxed]
pub async fn run(command: Command, out: &mut (dyn Write + Send)) -> Result<(), Error> {
    let (Command::Enable(global) | Command::Disable(global) | Command::Status(global)) = &command;
    let mut client = AuthClient::new(global.connection.connect().await?);
    match command {
        Command::Enable(_) => {
            let response = enable(&mut client).await?;
            global.print_done("Authentication Enabled\n", response.header.as_ref(), out)
        }
        Command::Disable(_) => {
            let response = client.auth_disable(pb::AuthDisableRequest {}).await?.into_inner();
            global.print_done("Authentication Disabled\n", response.header.as_ref(), out)
        }
        Command::Status(_) => {
            let response = client.auth_status(pb::AuthStatusRequest {}).await?.into_inner();
            let simple = format!(
                "Authentication Status: {}\nAuthRevision: {}\n",
                response.enabled, response.auth_revision
            );
            let message = json!({
                "header": header(response.header.as_ref()),
                "enabled": response.enabled,
                "authRevision": response.auth_revision,
            });
            let mut fields = global.fields(response.header.as_ref());
            fields.value("Enabled", response.enabled);
            fields.value("AuthRevision", response.auth_revision);
            global.print(&Output::new(simple, message, fields).with_protobuf(&response), out)
        }
    }
}

/// Enables authentication. Like etcdctl, first grants the root role to the root user if needed.
async fn enable(client: &mut AuthClient<AuthenticatedChannel>) -> Result<pb::AuthEnableResponse, Status> {
    match client.auth_enable(pb::AuthEnableRequest {}).await {
        Err(status) if Denial::of_status(status.message()) == Some(Denial::RootRoleMissing) => {}
        response => return Ok(response?.into_inner()),
    }
    match client.role_add(pb::AuthRoleAddRequest { name: ROOT.to_owned() }).await {
        Err(status) if Denial::of_status(status.message()) != Some(Denial::RoleExists) => return Err(status),
        Ok(_) | Err(_) => {}
    }
    let grant = pb::AuthUserGrantRoleRequest { user: ROOT.to_owned(), role: ROOT.to_owned() };
    client.user_grant_role(grant).await?;
    Ok(client.auth_enable(pb::AuthEnableRequest {}).await?.into_inner())
}
