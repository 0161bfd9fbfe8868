//! `kontiki restore`

use std::path::{Path, PathBuf};

use anyhow::ensure;
use clap::Args;
use host::{
    config::{Config, Role},
    install, restore,
};
use kontiki::program;

use super::{
    backup::KeyFlag,
    settings::{Settings, ShortHelp as _},
};

/// The flags that `restore --help` shows.
#[rustfmt::skip]
const COMMON_FLAGS: [&str; 12] = [
    "key-file", "from-survivor", "force", "allow-path", "no-start", "name", "advertise", "data-dir",
    "backup-location", "backup-s3-endpoint", "backup-s3-region", "backup-s3-credentials-file",
];

/// What to do about the machines that a recovery leaves behind.
const LOST_NODES: &str = "If a node is permanently lost, restore its local volumes with `kontiki volume restore \
    --node NAME`, and then delete it and its pods with `kubectl delete node NAME`.";

/// Restore a cluster from a backup on an empty machine, or from a surviving server after quorum loss.
///
/// The machine is installed as the cluster's only server, with the backup's configuration and the specified
/// flags. Nodes reconnect with their containers still running, and additional servers join as usual.
#[derive(Args)]
#[command(with_short_help(&COMMON_FLAGS))]
pub struct Restore {
    /// A backup file or s3:// URL; or a directory or s3://BUCKET/PREFIX to restore its newest backup
    #[arg(required_unless_present = "from_survivor")]
    source: Option<String>,
    #[command(flatten)]
    key: KeyFlag,
    /// Turn this machine's server into a single-member cluster after permanent quorum loss
    #[arg(long, conflicts_with_all = ["source", "key_file"])]
    from_survivor: bool,
    /// Continue even if the old servers cannot be confirmed as stopped, or if the specified backup has
    /// objects that cannot be decrypted
    #[arg(long)]
    force: bool,
    /// A file or directory outside /etc/kontiki where the backup may create configuration files; can be
    /// repeated
    #[arg(long, value_name = "PATH", conflicts_with = "from_survivor")]
    allow_path: Vec<PathBuf>,
    /// Do not start the service; this also works without systemd
    #[arg(long)]
    no_start: bool,
    #[command(flatten)]
    settings: Settings,
}

impl Restore {
    pub fn run(self) -> anyhow::Result<()> {
        let Some(source) = &self.source else { return self.recover() };
        install::require_root()?;
        let key = self.key.key_or_prompt()?;
        let allowed_paths = self.allow_path.clone();
        let mode = restore::Mode { force: self.force, no_start: self.no_start, allowed_paths };
        let config = restore::from_backup(
            source,
            &key,
            &self.settings.0,
            &super::config::flags(),
            mode,
            &report_progress,
        )?;
        self.start(&config)?;
        if config.get("virtual-ip").is_none() {
            println!("\nIf the nodes do not know this server's address or name yet, run on each of them:");
            println!("  sudo kontiki install --join ADDRESS");
        }
        if let Some(location) = config.text("backup-location").filter(|it| !Path::new(source).starts_with(it))
        {
            println!("\nLocal volumes wait for their backups in {location}. If those have moved, run:");
            println!("  sudo kontiki install --backup-location LOCATION");
        }
        println!("\n{LOST_NODES}");
        Ok(())
    }

    fn recover(&self) -> anyhow::Result<()> {
        let given = &self.settings.0;
        ensure!(
            given.iter().all(|(key, _)| key == "data-dir"),
            "--from-survivor changes no settings: it takes only --data-dir"
        );
        let installed = Config::installed()?.filter(|config| config.has(Role::Server));
        let is_named = given.get("data-dir").is_some();
        let installed = installed
            .filter(|config| !is_named || config.data_dir(Role::Server) == given.data_dir(Role::Server));
        let Some(config) = installed else {
            restore::from_survivor(&given.data_dir(Role::Server), false, self.force, &report_progress)?;
            println!("start the server as before");
            return Ok(());
        };
        restore::from_survivor(&config.data_dir(Role::Server), true, self.force, &report_progress)?;
        self.start(&config)?;
        println!("\nRejoin old servers one at a time with `kontiki reset-server`.\n{LOST_NODES}");
        Ok(())
    }

    fn start(&self, config: &Config) -> anyhow::Result<()> {
        if !install::has_systemd() {
            println!("to start, configure your service manager to run: kontiki run");
            return Ok(());
        }
        if self.no_start {
            println!("to start: systemctl enable kontiki && systemctl restart kontiki");
            return Ok(());
        }
        program::block_on(install::start(config, &report_progress))??;
        super::install::report(config)
    }
}

fn report_progress(step: &str) {
    println!("{step}");
}
