//! `kontiki encryption`

use clap::{Args, Subcommand};
use kontiki::program;
use operations::encryption;
use store_ctl::Table;

use super::location::Location;

/// Show the keys that encrypt Secrets at rest, and re-encrypt stored objects.
///
/// Run this on a server: it needs the cluster keys.
///
/// `kontiki rotate encryption-key` changes the key.
#[derive(Args)]
pub struct Encryption {
    #[command(flatten)]
    location: Location,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Show which resources are encrypted with which key
    Status,
    /// Re-encrypt all objects that are not encrypted with the current write key
    Rewrite,
}

impl Encryption {
    pub fn run(self) -> anyhow::Result<()> {
        match self.command {
            Command::Status => self.status(),
            Command::Rewrite => {
                let (dir, port) = self.location.find()?;
                let written = program::block_on(encryption::reencrypt(&dir, port))??;
                println!("{written} objects were re-encrypted");
                Ok(())
            }
        }
    }

    fn status(&self) -> anyhow::Result<()> {
        let (dir, port) = self.location.find()?;
        let overview = program::block_on(encryption::overview(&dir, port))??;
        let mut table = Table::new(&["KEY", "WRITES"]);
        for key in &overview.keys {
            table.row(&[&key.key, &key.writes.join(", ")]);
        }
        println!("{table}");
        let mut table = Table::new(&["RESOURCE", "STORED WITH", "OBJECTS"]);
        for resource in &overview.resources {
            for (key, count) in &resource.objects {
                table.row(&[&resource.resource, key, count]);
            }
        }
        println!("\n{table}");
        if overview.outdated > 0 {
            println!(
                "\n{} objects do not match the encryption configuration; run `rewrite` to re-encrypt them",
                overview.outdated
            );
        }
        Ok(())
    }
}
