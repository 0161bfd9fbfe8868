//! `kontiki store`

use clap::Args;
use host::program;

/// Run only the replicated key-value store, with the etcd v3 API.
///
/// Flags have etcd's names where they mean the same.
#[derive(Args)]
pub struct Store {
    #[command(flatten)]
    flags: store_ctl::serve::Flags,
}

impl Store {
    pub fn run(self) -> anyhow::Result<()> {
        let flags = self.flags.resolve()?;
        program::start_log_at(&flags.log_filter(), flags.logs_json());
        program::block_on_store(async move {
            let stop = program::until_asked_to_stop()?;
            Ok(store_ctl::serve::run(flags, stop).await?)
        })?
    }
}

/// `kontiki kv`, `lease`, `member`, `endpoint` and `snapshot`
pub fn ask(ask: store_ctl::Command) -> anyhow::Result<()> {
    if let Some(file) = ask.local_snapshot()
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
    host::service::aim_at_installed_store()?;
    program::block_on(async move { Ok(store_ctl::run(ask, &mut std::io::stdout()).await?) })?
}
