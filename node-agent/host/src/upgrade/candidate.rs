//! The binary that `kontiki upgrade` was given.

use std::{
    fs::{self, File},
    io::{self, Read as _},
    path::Path,
};

use async_recursion::async_recursion as boxed;
use operations::{files::failed, upgrade::Spec};

use super::{
    Error,
    binary::{self, Partial},
    signature::{self, UpgradeKey},
};
use crate::service::BINARY;

/// A checked copy of a new binary. It is deleted when dropped, unless it was published.
pub struct Candidate {
    /// The upgrade to it, without machines and backup.
    pub spec: Spec,
    copy: Partial,
}

impl Candidate {
    /// Copies the binary, and checks that it is signed, runs here and is not older than the installed one.
    #[boxed]
    pub async fn check(file: &Path, timeout_seconds: u64) -> Result<Self, Error> {
        let size_bytes = fs::metadata(file).map_err(failed("read", file))?.len();
        if size_bytes > binary::BYTES_MAX {
            return Err(Error::TooLarge);
        }
        let (key, signature) = (UpgradeKey::pinned()?, signature::read(file)?);
        binary::make_directory()?;
        // The copy is checked, so that the file cannot change in between.
        let copy = Partial::upload();
        binary::check_space(size_bytes, 2)?;
        let mut original = File::open(file).map_err(failed("read", file))?.take(size_bytes);
        let size_bytes = io::copy(&mut original, &mut copy.create()?).map_err(failed("copy", file))?;
        let version = binary::preflight(&copy.0, &signature, &key, Path::new(BINARY)).await?;
        let spec = Spec {
            id: uuid::Uuid::new_v4().to_string(),
            version,
            sha256: binary::sha256(&copy.0).await?,
            previous_sha256: binary::sha256(Path::new(BINARY)).await?,
            signature,
            size_bytes,
            timeout_seconds,
            ..Spec::default()
        };
        Ok(Self { spec, copy })
    }

    /// Moves the binary to where this machine's server offers it to the others.
    #[boxed]
    pub async fn publish(self) -> Result<Spec, Error> {
        // A binary that runs keeps its file.
        if !binary::is_present(&self.spec).await? {
            self.copy.keep(&self.spec).await?;
        }
        Ok(self.spec)
    }
}
