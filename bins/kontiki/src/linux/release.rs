//! `kontiki release`

use std::path::PathBuf;

use clap::Subcommand;
use host::upgrade::signature;

/// Create a signing key, and sign binaries for `kontiki upgrade`.
///
/// Run this on the build machine, and keep the secret key outside the cluster. Keys and signatures use the
/// minisign format.
#[derive(Subcommand)]
pub enum Release {
    /// Create a key pair, and print the public key for `kontiki install --upgrade-key KEY`
    Keygen {
        /// Where to write the secret key; the public key is written to FILE.pub
        file: PathBuf,
    },
    /// Sign a binary
    Sign {
        /// Binary to sign; the signature is written to BINARY.minisig
        binary: PathBuf,
        /// Secret key file
        // The alias lets one release script call both this binary and version 0.1.
        #[arg(long, alias = "key-file", value_name = "FILE")]
        secret_key: PathBuf,
    },
}

impl Release {
    pub fn run(self) -> anyhow::Result<()> {
        match self {
            Self::Keygen { file } => println!("{}", signature::generate_key(&file)?),
            Self::Sign { binary, secret_key } => {
                println!("wrote {}", signature::sign(&binary, &secret_key)?.display())
            }
        }
        Ok(())
    }
}
