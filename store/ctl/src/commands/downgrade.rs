//! `downgrade validate`, `enable` and `cancel`, for etcd clusters. Kontiki members reject them because there
//! is no older storage format.

use std::io::Write;

use async_recursion::async_recursion as boxed;
use proto::etcd::etcdserverpb as pb;
use proto::etcd::etcdserverpb::downgrade_request::DowngradeAction;
use proto::etcd::etcdserverpb::maintenance_client::MaintenanceClient;
use serde_json::json;

use super::GlobalFlags;
use crate::Error;
use crate::output::{Output, header};

/// Downgrade an etcd cluster; not supported by Kontiki members.
#[derive(Clone, Debug, clap::Subcommand)]
pub enum Command {
    /// Check whether the cluster can be downgraded to a version
    Validate {
        #[command(flatten)]
        global: GlobalFlags,
        /// The target version, such as 3.5.
        version: String,
    },
    /// Start a downgrade
    Enable {
        #[command(flatten)]
        global: GlobalFlags,
        /// The target version, such as 3.5.
        version: String,
    },
    /// Cancel a downgrade
    Cancel(GlobalFlags),
}

/// Runs a command.
#[boxed]
pub async fn run(command: Command, out: &mut (dyn Write + Send)) -> Result<(), Error> {
    let (global, action, word, version) = match command {
        Command::Validate { global, version } => (global, DowngradeAction::Validate, "validate", version),
        Command::Enable { global, version } => (global, DowngradeAction::Enable, "enable", version),
        Command::Cancel(global) => (global, DowngradeAction::Cancel, "cancel", String::new()),
    };
    let mut client = MaintenanceClient::new(global.connection.connect().await?);
    let request = pb::DowngradeRequest { action: action.into(), version };
    let response = client.downgrade(request).await?.into_inner();
    let simple = format!("Downgrade {word} success, cluster version {}\n", response.version);
    let message = json!({ "header": header(response.header.as_ref()), "version": response.version });
    let mut fields = global.fields(response.header.as_ref());
    fields.quoted("Version", response.version.as_bytes());
    global.print(&Output::new(simple, message, fields).with_protobuf(&response), out)
}
