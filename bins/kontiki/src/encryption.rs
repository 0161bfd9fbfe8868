//! `kontiki encryption`

use std::path::PathBuf;

use clap::{Args, Subcommand};
use commands::{
    local::encryption::{self, KeyChange},
    program,
};

/// Show and rotate the keys that encrypt Secrets at rest.
///
/// Run it on a server: it reads the cluster's keys.
///
/// To change the key of a cluster that `up` started: `rotate`, then `rewrite`. With servers on several machines: `add-key`, copy the file to
/// all of them, `use-key`, copy it again, then `rewrite`. After that, old keys can be deleted from the file.
#[derive(Args)]
pub struct Encryption {
    /// Directory of a cluster that `up` started, or of a server
    #[arg(long, value_name = "DIR", default_value = ".kontiki", env = "KONTIKI_DATA_DIR", global = true)]
    data_dir: PathBuf,
    /// Port of the API server on this machine [default: that of the cluster, or 6443]
    #[arg(long, global = true)]
    port: Option<u16>,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Show which resources are encrypted with which key
    Status,
    /// Re-encrypt all objects that are not encrypted with the current write key
    Rewrite,
    /// Generate a key and make it the write key
    Rotate,
    /// Generate a key that is used only for decryption
    AddKey,
    /// Make the newest key the write key
    UseKey,
}

impl Encryption {
    pub fn run(self) -> anyhow::Result<()> {
        match self.command {
            Command::Status => self.status(),
            Command::Rewrite => {
                let written = program::block_on(encryption::encrypt_anew(&self.data_dir, self.port))??;
                println!("{written} objects were encrypted anew");
                Ok(())
            }
            Command::Rotate => self.change(KeyChange::Replace),
            Command::AddKey => self.change(KeyChange::Add),
            Command::UseKey => self.change(KeyChange::Use),
        }
    }

    fn change(&self, change: KeyChange) -> anyhow::Result<()> {
        let path = encryption::change_keys(&self.data_dir, change)?;
        println!("changed {}", path.display());
        Ok(())
    }

    fn status(&self) -> anyhow::Result<()> {
        let overview = program::block_on(encryption::overview(&self.data_dir, self.port))??;
        println!("{:<40}WRITES", "KEY");
        for key in &overview.keys {
            println!("{:<40}{}", key.key, key.writes.join(", "));
        }
        println!("\n{:<40}{:<40}OBJECTS", "RESOURCE", "STORED WITH");
        for resource in &overview.resources {
            for (key, count) in &resource.objects {
                println!("{:<40}{key:<40}{count}", resource.resource);
            }
        }
        if overview.outdated > 0 {
            println!(
                "\n{} objects are not stored as the configuration says; `rewrite` changes that",
                overview.outdated
            );
        }
        Ok(())
    }
}
