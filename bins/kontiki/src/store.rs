//! `kontiki store`

use clap::Args;
use kontiki::program;

/// Run only the replicated key-value store, or use the commands of etcdctl on it.
///
/// Without a command, this runs a member that serves the etcd v3 API. Flags with an etcd equivalent have the
/// same name. The users, roles, members and snapshots of these commands are the store's, not the cluster's.
#[derive(Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct Store {
    #[command(flatten)]
    flags: store_ctl::serve::Flags,
    #[command(subcommand)]
    command: Option<store_ctl::Command>,
}

impl Store {
    pub fn run(self) -> anyhow::Result<()> {
        if let Some(command) = self.command {
            return run_ctl(command);
        }
        let flags = self.flags.resolve()?;
        program::start_log_at(&flags.log_filter(), flags.logs_json());
        program::block_on_store(async move {
            let stop = program::shutdown_token()?;
            Ok(store_ctl::serve::run(flags, stop).await?)
        })?
    }
}

fn run_ctl(ctl_command: store_ctl::Command) -> anyhow::Result<()> {
    #[cfg(target_os = "linux")]
    {
        if let Some(file) = ctl_command.local_snapshot()
            && let Ok((dir, _)) = host::config::find_server(None, None)
            && operations::backup::is_served(&dir)
        {
            let revision = program::block_on(operations::backup::save_snapshot(&dir, file))??.revision;
            println!(
                "Snapshot saved at {}: revision {revision} of the server in {}",
                file.display(),
                dir.display()
            );
            return Ok(());
        }
        host::service::use_installed_store()?;
    }
    program::block_on(async move { Ok(store_ctl::run(ctl_command, &mut std::io::stdout()).await?) })?
}
