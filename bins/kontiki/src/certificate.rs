//! `kontiki certificate`

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use clap::{Args, Subcommand};
use commands::{local, program};
use kontiki::join::revocation::{Revocations, Revoked};

use crate::{join::SERVER_DIR, token::LOCAL_DIR};

/// Revoke client certificates, and list those that are revoked.
///
/// Run it on a server: it reads the cluster's keys.
#[derive(Args)]
pub struct Certificate {
    /// Directory of a server, or of a cluster that `up` started [default: .kontiki if it exists, or /var/lib/kontiki]
    #[arg(long, value_name = "DIR", env = "KONTIKI_DATA_DIR", global = true)]
    data_dir: Option<PathBuf>,
    /// Port of the API server on this machine [default: that of the cluster, or 6443]
    #[arg(long, global = true)]
    port: Option<u16>,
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
        let usual = if Path::new(LOCAL_DIR).exists() { LOCAL_DIR } else { SERVER_DIR };
        let dir = self.data_dir.unwrap_or_else(|| usual.into());
        let revocations = Revocations::of(&dir, local::api_port(&dir, self.port)?)?;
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
