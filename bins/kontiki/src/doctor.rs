//! `kontiki doctor`

use std::path::PathBuf;

use clap::Args;
use host::{config, doctor, install};

/// Find out what is wrong with this server, node or local cluster, and how to fix it.
///
/// It works while the API is down and changes nothing. The exit status is 1 if there are findings.
#[derive(Args)]
pub struct Doctor {
    /// Directory of a cluster that `up` started [default: the installed machine, or .kontiki]
    #[arg(long, value_name = "DIR", env = "KONTIKI_DATA_DIR")]
    data_dir: Option<PathBuf>,
    /// Also write a .tar.gz with the findings, the configuration, the log and the state of the network, without secrets
    #[arg(long, value_name = "FILE")]
    bundle: Option<PathBuf>,
}

impl Doctor {
    pub fn run(self) -> anyhow::Result<()> {
        let report = if let Some(dir) = config::find_local_cluster(self.data_dir) {
            doctor::examine_local(&dir)?
        } else {
            install::require_root()?;
            doctor::examine(&crate::config::flags())
        };
        print!("{report}");
        if let Some(file) = self.bundle {
            doctor::write_bundle(&report, &std::path::absolute(&file)?)?;
            println!(
                "\nWrote {}. It has names and addresses: read it before you pass it on.",
                file.display()
            );
        }
        match report.findings() {
            0 => Ok(()),
            1 => anyhow::bail!("1 finding"),
            count => anyhow::bail!("{count} findings; begin with the first"),
        }
    }
}
