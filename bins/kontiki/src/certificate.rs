//! `kontiki certificate`

use std::path::PathBuf;

use anyhow::Context as _;
use clap::{Args, Subcommand};
use host::program;
use operations::join::revocation::{Revocations, Revoked};

use crate::location::Location;

/// Revoke client certificates, and list those that are revoked.
///
/// Run it on a server: it reads the cluster's keys.
#[derive(Args)]
pub struct Certificate {
    #[command(flatten)]
    location: Location,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Make all servers and nodes refuse a certificate; servers also close its open connections
    Revoke(Which),
    /// List the revoked certificates
    List,
}

#[derive(Args)]
#[group(required = true, multiple = false)]
struct Which {
    /// A file with the certificate, in PEM
    file: Option<PathBuf>,
    /// The serial number of the certificate, in hexadecimal
    #[arg(long, value_name = "HEX")]
    serial: Option<String>,
    /// All certificates issued to this user so far. Certificates are backdated by five minutes, so wait that long before issuing a new one
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
}

impl Certificate {
    pub fn run(self) -> anyhow::Result<()> {
        let (dir, port) = self.location.find()?;
        let revocations = Revocations::of(&dir, port)?;
        match self.command {
            Command::Revoke(Which { file, serial, user }) => {
                let read = |path: PathBuf| {
                    std::fs::read(&path).with_context(|| format!("cannot read {}", path.display()))
                };
                let revoked = file.map(read).transpose()?.map(Revoked::Certificate);
                let revoked = revoked.or(serial.map(Revoked::Serial)).or(user.map(Revoked::User));
                program::block_on(
                    revocations.revoke(&revoked.context("name a file, a serial number or a user")?),
                )??;
                println!("revoked");
            }
            Command::List => {
                for (kind, lines) in program::block_on(revocations.list())?? {
                    lines.lines().for_each(|line| println!("{:<8}{line}", kind.trim_end_matches('s')));
                }
            }
        }
        Ok(())
    }
}
