//! `kontiki doctor`

use std::path::PathBuf;

use clap::Args;
use host::{doctor, install};

/// Find out what is wrong with this server or node, and how to mend it.
///
/// It works while the API is down and changes nothing. The exit status is 1 if there are findings.
#[derive(Args)]
pub struct Doctor {
    /// Also write a .tar.gz with the findings, the configuration, the log and the state of the network, without secrets
    #[arg(long, value_name = "FILE")]
    bundle: Option<PathBuf>,
}

impl Doctor {
    pub fn run(self) -> anyhow::Result<()> {
        install::require_root()?;
        let report = doctor::examine(&crate::config::flags());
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
