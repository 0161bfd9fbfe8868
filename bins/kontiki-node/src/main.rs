//! The single-role binary kontiki-node: containers, pod network, service proxy and DNS of one node.

use std::{path::PathBuf, process::ExitCode};

use clap::Parser;
use kontiki::{
    agent::{self, Agent, Options},
    program,
};

/// Runs the pods of one node.
#[derive(Parser)]
#[command(version)]
struct Command {
    /// JSON configuration file; see "Settings" in the documentation for its keys
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
}

fn main() -> ExitCode {
    if let Some(code) = agent::run_subprocess(program::start_log) {
        return code;
    }
    match run(&Command::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            program::print_error(&format!("kontiki-node: {error:#}\n"));
            ExitCode::FAILURE
        }
    }
}

fn run(command: &Command) -> anyhow::Result<()> {
    program::start_log();
    program::raise_agent_file_limit();
    let options = Options::from_settings(program::read_config(&command.config)?)?;
    anyhow::ensure!(options.network_namespace.is_none(), "start kontiki-node inside the network namespace");
    program::block_on(async move {
        let stop = program::shutdown_token()?;
        Ok(Agent::start(options).await?.run(stop).await?)
    })?
}
