//! The binary that `kontiki upgrade` was given.

use std::{fs, path::Path};

use async_recursion::async_recursion as boxed;
use operations::{files::failed, upgrade::Spec};

use super::{
    Error,
    binary::{self, Partial},
};
use crate::service::BINARY;

/// A checked copy of a new binary. It is deleted when dropped, unless it was published.
pub struct Candidate {
    /// The upgrade to it, without machines and backup.
    pub spec: Spec,
    copy: Partial,
}

impl Candidate {
    /// Copies the binary, and checks that it runs here and is not older than the installed one.
    #[boxed]
    pub async fn check(file: &Path, timeout_seconds: u64) -> Result<Self, Error> {
        let size_bytes = fs::metadata(file).map_err(failed("read", file))?.len();
        if size_bytes > binary::BYTES_MAX {
            return Err(Error::TooLarge);
        }
        binary::make_directory()?;
        // The copy is checked, so that the file cannot change in between.
        let copy = Partial::upload();
        binary::check_space(size_bytes, 2)?;
        let size_bytes = fs::copy(file, &copy.0).map_err(failed("copy", file))?;
        copy.make_executable()?;
        let version = binary::preflight(&copy.0).await?;
        // This command may be another binary than the service's, such as that of a package.
        let running = binary::version(Path::new(BINARY)).await?;
        if is_older(&version, &running) {
            return Err(Error::Downgrade { version, running });
        }
        let spec = Spec {
            id: uuid::Uuid::new_v4().to_string(),
            version,
            sha256: binary::sha256(&copy.0).await?,
            previous_sha256: binary::sha256(Path::new(BINARY)).await?,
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

fn is_older(version: &str, than: &str) -> bool {
    let numbers = |text: &str| {
        text.split(['.', '-', '+']).take(3).map(|part| part.parse().ok()).collect::<Vec<Option<u64>>>()
    };
    numbers(version) < numbers(than)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_compared_by_their_numbers() {
        assert!(is_older("0.9.0", "0.10.0"));
        assert!(!is_older("0.10.0-rc.1", "0.10.0"));
        assert!(!is_older("1.0.0", "0.10.3"));
    }
}
