//! The single-role binary kontiki-apiserver: an API server over a store elsewhere.

use std::path::PathBuf;

use clap::Parser;
use host::program;
use kontiki::{ControlPlane, Options};

/// Runs the Kubernetes API server over an external store, the setting `etcdServers`.
#[derive(Parser)]
#[command(version)]
struct Command {
    /// JSON configuration file; the chapter "Settings" of the documentation lists its keys
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
}

fn main() -> anyhow::Result<()> {
    let command = Command::parse();
    program::start_log();
    program::raise_file_limit();
    let options: Options = program::read_config(&command.config)?;
    program::block_on(async move {
        let stop = program::until_asked_to_stop()?;
        anyhow::ensure!(!options.etcd_servers.is_empty(), "etcdServers must name the store");
        let server = ControlPlane::builder()
            .options(options)
            .without_scheduler()
            .without_controllers()
            .spawn()
            .await?;
        Ok(server.run(stop).await?)
    })?
}
