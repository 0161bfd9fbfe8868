//! `kontiki down`

use std::path::PathBuf;

use clap::Args;
use host::local;
use kontiki::program;

/// Stop a cluster started by `up`, and remove its containers, networks and mounts.
///
/// Without --delete-data, the data is preserved and `up` resumes the cluster.
#[derive(Args)]
pub struct Down {
    /// Directory of the cluster
    #[arg(long, value_name = "DIR", default_value = ".kontiki", env = "KONTIKI_DATA_DIR")]
    data_dir: PathBuf,
    /// Also delete the cluster's store, keys, store backups and volumes. Volume backups and other files remain;
    /// to read those backups later, first save the output of `kontiki backup key`
    #[arg(long)]
    delete_data: bool,
    /// Print only errors
    #[arg(long, short)]
    quiet: bool,
}

impl Down {
    pub fn run(self) -> anyhow::Result<()> {
        let quiet = self.quiet;
        let report_progress = move |step: &str| {
            if !quiet {
                println!("{step}");
            }
        };
        let ended = program::block_on(local::down(&self.data_dir, self.delete_data, &report_progress))??;
        let data = if self.delete_data { "deleted" } else { "kept" };
        report_progress(&format!("stopped {ended} processes; the data was {data}"));
        Ok(())
    }
}
