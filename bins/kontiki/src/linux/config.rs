//! `kontiki config`

use std::path::{Path, PathBuf};

use clap::{Args, Command, Subcommand};
use host::{
    config::{self, Flags, Role},
    service::{self, settings},
};
use kontiki::program;
use operations::join::Token;

use super::{agent::Agent, server::Server};

/// Check the configuration of an installed machine, and show or change the cluster-wide settings.
#[derive(Subcommand)]
pub enum Config {
    /// Check the file and its drop-ins for unknown keys and invalid values
    Check {
        /// Main configuration file; drop-ins are read from FILE.d
        #[arg(default_value = config::FILE)]
        file: PathBuf,
    },
    /// Print the cluster-wide settings
    Show,
    /// Change cluster-wide settings on all machines
    ///
    /// Run this on a server. The servers restart one at a time, and revert the change if it fails on any of
    /// them. Containers keep running.
    Set {
        /// Keys that `kontiki help install` lists as cluster-wide; an empty value removes a key
        #[arg(required = true, value_name = "KEY=VALUE", value_parser = super::agent::parse_pair)]
        settings: Vec<(String, String)>,
    },
}

impl Config {
    pub fn run(self) -> anyhow::Result<()> {
        let installed = || anyhow::Ok(config::Config::installed()?.ok_or(service::Error::NotInstalled)?);
        match self {
            Self::Check { file } => check_file(&file)?,
            Self::Show => {
                for (key, value) in program::block_on(settings::read(&installed()?))?? {
                    println!("{key}={value}");
                }
            }
            Self::Set { settings } => {
                let (own, mut change) = (installed()?, settings::Values::new());
                for (key, value) in settings {
                    let is_new = change.insert(key.clone(), value).is_none();
                    anyhow::ensure!(is_new, "{key} is repeated: separate list items with commas");
                }
                check(&settings::preview(&own, &change)?)?;
                program::block_on(settings::set(&own, &change, &|step| println!("{step}")))??;
                println!("all servers use the new settings");
            }
        }
        Ok(())
    }
}

fn check_file(file: &Path) -> anyhow::Result<()> {
    anyhow::ensure!(file.exists(), "{} does not exist: `kontiki install` creates it", file.display());
    let config = config::Config::load_file(file)?;
    check(&config)?;
    let roles: Vec<&str> = config.roles().into_iter().map(Role::as_str).collect();
    println!("{} is valid; this machine runs: {}", file.display(), roles.join(", "));
    Ok(())
}

/// Runs flag parsing and the startup validation of the server and agent on `config`.
pub fn check(config: &config::Config) -> anyhow::Result<()> {
    let flags = flags();
    flags.check(config)?;
    if let Some(token) = config.text("token") {
        token.parse::<Token>()?;
    }
    for role in config.roles() {
        let words = flags.arguments(config, role);
        match role {
            Role::Server => parse::<Server>(words)?.check()?,
            Role::Agent => parse::<Agent>(words)?.check()?,
        }
    }
    Ok(())
}

fn parse<T: Args>(words: Vec<String>) -> Result<T, clap::Error> {
    let command = T::augment_args(Command::new("kontiki")).no_binary_name(true);
    T::from_arg_matches(&command.try_get_matches_from(words)?)
}

/// Returns the server and agent flags, which define the configuration keys.
pub fn flags() -> Flags {
    Flags::new(Server::augment_args(Command::new("server")), Agent::augment_args(Command::new("agent")))
}
