//! The single-role binary kontiki-apiserver: an API server backed by an external store.

use std::path::PathBuf;

use clap::Parser;
use kontiki::{ControlPlane, Options, program};

/// Runs the Kubernetes API server against the external store configured in `etcdServers`.
#[derive(Parser)]
#[command(version)]
struct Command {
    /// JSON configuration file; see "Settings" in the documentation for its keys
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
}

fn main() -> anyhow::Result<()> {
    let command = Command::parse();
    program::start_log();
    program::raise_file_limit();
    let options: Options = program::read_config(&command.config)?;
    program::block_on(async move {
        let stop = program::shutdown_token()?;
        anyhow::ensure!(!options.etcd_servers.is_empty(), "etcdServers must be set");
        let server = ControlPlane::builder()
            .options(options)
            .without_scheduler()
            .without_controllers()
            .spawn()
            .await?;
        Ok(server.run(stop).await?)
    })?
}
