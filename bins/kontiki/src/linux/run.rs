//! `kontiki run`, and the entry point of its child processes.

use std::process::ExitCode;

use clap::{Args, Parser as _};
use host::{
    config::Role,
    install,
    service::{self, Hook, Lock, settings},
};
use kontiki::program;

use super::config;
use crate::{Cli, Command};

/// The exit status of a Rust program whose main thread panics.
const PANIC_STATUS: u8 = 101;

/// Run the server and agent configured in /etc/kontiki/config.yaml; this is the main process of
/// kontiki.service.
///
/// Restarts them when they exit. Stopping this command stops them, but containers keep running.
#[derive(Args)]
pub struct Run {}

impl Run {
    pub fn run(self) -> anyhow::Result<()> {
        install::require_root()?;
        program::start_log();
        let renew: Hook = Box::new(|supervisor, _| install::renew_kubeconfig(supervisor.config().clone()));
        let upgrade: Hook = Box::new(|supervisor, _| host::upgrade::participate(supervisor));
        let follow: Hook = Box::new(|supervisor, _| settings::follow(supervisor));
        let label: Hook =
            Box::new(|supervisor, _| install::label_node_when_ready(supervisor.config().clone()));
        let hooks = vec![renew, upgrade, follow, label];
        program::block_on(async move {
            let stop = program::shutdown_token()?;
            Ok(service::run(host::upgrade::binary_to_start, hooks, stop).await?)
        })?
    }
}

/// Returns the role of this process if it was started by `kontiki run`.
pub fn supervised_role() -> Option<Role> {
    role_with_arguments(|role| [role.as_str(), service::SUPERVISED])
}

/// Runs this process as the keeper of a server or an agent, if it was started as one.
pub fn run_keeper() -> Option<anyhow::Result<()>> {
    let role = role_with_arguments(|role| [host::upgrade::KEEP, role.as_str()])?;
    program::start_log();
    let Err(why) = host::upgrade::keep(role);
    Some(Err(why.into()))
}

fn role_with_arguments(expected: fn(Role) -> [&'static str; 2]) -> Option<Role> {
    let arguments: Vec<_> = std::env::args_os().skip(1).collect();
    Role::ALL.into_iter().find(|role| arguments == expected(*role))
}

/// Runs the server or the agent with flags derived from the configuration file.
pub fn run_supervised(role: Role) -> ExitCode {
    let outcome = run_role(role);
    // The panic of an essential task arrives here as an error, but must count as a crash during an upgrade.
    let is_crash = outcome.is_err() && program::has_panicked();
    let code = crate::exit_code(outcome);
    if is_crash { PANIC_STATUS.into() } else { code }
}

fn run_role(role: Role) -> anyhow::Result<()> {
    host::upgrade::become_keeper_if_needed(role)?;
    let lock = Lock::take(role.as_str())?;
    let run = || -> anyhow::Result<()> {
        if let Err(why) = install::refresh_defaults(role).map_err(anyhow::Error::from) {
            program::print_error(&format!("cannot update the default name: {why:#}\n"));
        }
        let (flags, values) = service::prepare_child(role, &config::flags())?;
        let words = ["kontiki", role.as_str()].into_iter().chain(flags.iter().map(String::as_str));
        match Cli::try_parse_from(words)?.command {
            Command::Linux(super::Command::Server(server)) => server.run(Some(values)),
            agent => crate::run(agent),
        }
    };
    run().inspect_err(|error| lock.release_with_error(&format!("{error:#}")))
}
