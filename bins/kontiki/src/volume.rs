//! `kontiki volume`

use std::path::PathBuf;

use clap::{Args, Subcommand};
use host::{
    service,
    volumes::{self, State},
};
use store_ctl::Table;

/// List this machine's local volumes, and recover or purge deleted ones.
#[derive(Args)]
pub struct Volume {
    /// Directory of a cluster that `up` started [default: the installed node, or .kontiki]
    #[arg(long, value_name = "DIR", env = "KONTIKI_DATA_DIR", global = true)]
    data_dir: Option<PathBuf>,
    #[command(subcommand)]
    action: Action,
}

#[derive(Subcommand)]
enum Action {
    /// List the volumes, including those in the trash
    List,
    /// Take a volume out of the trash, and print its PersistentVolume for `kubectl create -f -`
    ///
    /// This also works for a volume that is not in the trash, but that the cluster does not know.
    Recover {
        /// Name of the volume
        name: String,
    },
    /// Erase a volume in the trash now. This cannot be undone
    Purge {
        /// Name of the volume
        name: String,
    },
}

impl Volume {
    pub fn run(self) -> anyhow::Result<()> {
        let nodes = service::find_nodes(self.data_dir)?;
        match self.action {
            Action::List => {
                let mut table = Table::new(&["NODE", "VOLUME", "CLAIM", "SIZE", "STATE"]);
                for (node, entry) in volumes::list(&nodes)? {
                    let state = match entry.state {
                        State::Live => "live".to_owned(),
                        State::Trashed(waited) => format!("in trash for {} min", waited.as_secs() / 60),
                        State::Held => "held in trash".to_owned(),
                    };
                    let size = format!("{} MiB", entry.measure().div_ceil(1 << 20));
                    table.row(&[&node, &entry.name, &entry.claim.as_deref().unwrap_or("-"), &size, &state]);
                }
                println!("{table}");
            }
            Action::Recover { name } => {
                let volume = volumes::locate(&nodes, &name)?.recover(&name)?;
                println!("{}", serde_json::to_string_pretty(&volume)?);
                eprintln!(
                    "Recovered {name}. Create this PersistentVolume, then undelete or create its claim."
                );
            }
            Action::Purge { name } => {
                volumes::locate(&nodes, &name)?.purge(&name)?;
                println!("Erased {name}.");
            }
        }
        Ok(())
    }
}
