//! `kontiki run`, and the entry of its children.

use clap::{Args, Parser as _};
use host::{
    config::Role,
    install, program,
    service::{self, Hook, Lock},
};

use crate::{Cli, config};

/// Run this machine's server and agent as /etc/kontiki/config.yaml says; this is the process of kontiki.service.
///
/// It restarts them when they end. Stopping it stops them, and no container.
#[derive(Args)]
pub struct Run {}

impl Run {
    pub fn run(self) -> anyhow::Result<()> {
        install::require_root()?;
        program::start_log();
        let renew: Hook = Box::new(|supervisor, _| install::renew_kubeconfig(supervisor.config().clone()));
        let upgrade: Hook = Box::new(|supervisor, _| host::upgrade::participate(supervisor));
        let hooks = vec![renew, upgrade];
        program::block_on(async move {
            let stop = program::until_asked_to_stop()?;
            Ok(service::run(host::upgrade::binary_to_start, hooks, stop).await?)
        })?
    }
}

/// The role of this process, if `kontiki run` has started it.
pub fn supervised_role() -> Option<Role> {
    let arguments: Vec<_> = std::env::args_os().skip(1).collect();
    Role::ALL.into_iter().find(|role| arguments == [role.as_str(), service::SUPERVISED])
}

/// Runs a role with the flags that the configuration stands for.
pub fn supervised(role: Role) -> anyhow::Result<()> {
    let lock = Lock::take(role.as_str())?;
    let run = || -> anyhow::Result<()> {
        let flags = service::prepare_child(role, &config::flags())?;
        let words = ["kontiki", role.as_str()].into_iter().chain(flags.iter().map(String::as_str));
        crate::run(Cli::try_parse_from(words)?.command)
    };
    run().inspect_err(|error| lock.release_with_error(&format!("{error:#}")))
}
