//! `kontiki config`

use std::path::PathBuf;

use clap::{Args, Command, Subcommand};
use commands::config::{self, Flags};

use crate::{agent::Agent, server::Server};

/// Check the configuration of an installed machine.
#[derive(Subcommand)]
pub enum Config {
    /// Find unknown keys and wrong values in the file and its additions
    Check {
        /// The main file; its additions are in FILE.d
        #[arg(default_value = config::FILE)]
        file: PathBuf,
    },
}

impl Config {
    pub fn run(self) -> anyhow::Result<()> {
        let Self::Check { file } = self;
        anyhow::ensure!(file.exists(), "there is no {}: `kontiki install` writes it", file.display());
        let config = config::Config::load_file(&file)?;
        flags().check(&config)?;
        let roles: Vec<&str> = config.roles().into_iter().map(config::Role::as_str).collect();
        println!("{} is valid; this machine runs: {}", file.display(), roles.join(", "));
        Ok(())
    }
}

/// The flags that are the keys of the configuration.
pub fn flags() -> Flags {
    Flags::new(Server::augment_args(Command::new("server")), Agent::augment_args(Command::new("agent")))
}
