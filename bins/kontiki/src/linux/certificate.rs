//! `kontiki certificate`

use std::path::PathBuf;

use anyhow::Context as _;
use clap::{Args, Subcommand};
use kontiki::program;
use operations::join::revocation::{RevocationTarget, Revocations};

use super::location::Location;

/// Revoke client certificates and list revocations.
///
/// Run this on a server: it needs the cluster keys.
#[derive(Args)]
pub struct Certificate {
    #[command(flatten)]
    location: Location,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Revoke a certificate on all servers and nodes; servers also close its open connections
    Revoke(CertificateSelector),
    /// List the revoked certificates
    List,
}

#[derive(Args)]
#[group(required = true, multiple = false)]
struct CertificateSelector {
    /// Certificate file in PEM format
    file: Option<PathBuf>,
    /// The serial number of the certificate, in hexadecimal
    #[arg(long, value_name = "HEX")]
    serial: Option<String>,
    /// All certificates issued to this user so far. Certificates are backdated by five minutes, so wait that
    /// long before issuing a new one
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
}

impl Certificate {
    pub fn run(self) -> anyhow::Result<()> {
        let (dir, port) = self.location.find()?;
        let revocations = Revocations::of(&dir, port)?;
        match self.command {
            Command::Revoke(CertificateSelector { file, serial, user }) => {
                let read = |path: PathBuf| {
                    std::fs::read(&path).with_context(|| format!("cannot read {}", path.display()))
                };
                let revoked = file.map(read).transpose()?.map(RevocationTarget::Certificate);
                let revoked =
                    revoked.or(serial.map(RevocationTarget::Serial)).or(user.map(RevocationTarget::User));
                program::block_on(
                    revocations.revoke(&revoked.context("specify a file, a serial number or a user")?),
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
