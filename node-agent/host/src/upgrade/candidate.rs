//! The binary passed to `kontiki upgrade`.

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

/// A verified copy of a new binary. It is deleted on drop, unless it was published.
pub struct Candidate {
    /// The upgrade spec for this binary, with the machines and the backup unset.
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
        binary::create_directory()?;
        // Verify a private copy, so that the file cannot change after verification.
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

    /// Moves the binary to the directory from which the local server serves it to other machines.
    #[boxed]
    pub async fn publish(self) -> Result<Spec, Error> {
        // Do not replace an existing file, which may be running.
        if !binary::is_present(&self.spec).await? {
            self.copy.verify_and_commit(&self.spec).await?;
        }
        Ok(self.spec)
    }
}
