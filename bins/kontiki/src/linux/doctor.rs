//! `kontiki doctor`

use std::path::PathBuf;

use clap::Args;
use host::{config, doctor, install};

use super::location::Directory;

/// Diagnose this server, node or local cluster, and suggest fixes.
///
/// Works while the API is down and makes no changes. The exit status is 1 if there are findings.
#[derive(Args)]
pub struct Doctor {
    #[command(flatten)]
    directory: Directory,
    /// Also write a .tar.gz support bundle with the findings, configuration, log and network state, without
    /// secrets
    #[arg(long, value_name = "FILE")]
    bundle: Option<PathBuf>,
    /// Print this machine's faults as JSON, for `kontiki doctor` on a server
    #[arg(long, hide = true)]
    for_server: bool,
}

impl Doctor {
    pub fn run(self) -> anyhow::Result<()> {
        if self.for_server {
            println!("{}", doctor::examine_for_server(super::config::flags()));
            return Ok(());
        }
        let report = if let Some(dir) = config::find_local_cluster(self.directory.data_dir.as_deref()) {
            doctor::examine_local(&dir)?
        } else {
            install::require_root()?;
            doctor::examine(super::config::flags())
        };
        print!("{report}");
        if let Some(file) = self.bundle {
            doctor::write_bundle(&report, &std::path::absolute(&file)?)?;
            println!(
                "\nWrote {}. It contains names and addresses: review it before sharing.",
                file.display()
            );
        }
        match report.findings() {
            0 => Ok(()),
            1 => anyhow::bail!("1 finding"),
            count => anyhow::bail!("{count} findings; start with the first"),
        }
    }
}
