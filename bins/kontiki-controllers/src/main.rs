//! The single-role binary kontiki-controllers: the reconciliation loops.

use std::path::PathBuf;

use clap::Parser;
use kontiki::{program, roles};

/// Runs the controllers, as kube-controller-manager does.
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
    let options: roles::Options = program::read_config(&command.config)?;
    program::block_on(async move {
        let stop = program::shutdown_token()?;
        Ok(roles::controllers(options, stop).await?)
    })?
}
