//! Stores and verifies the binary of an upgrade.

use std::{
    fs::{self, File, Permissions},
    io::{self, Read as _},
    os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _},
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use operations::{
    files::{failed, free_bytes, remove},
    upgrade::{DIRECTORY, Spec, binary_file},
};
use sha2::{Digest as _, Sha256};
use tokio::time::timeout;

use super::{Error, signature::UpgradeKey};
use crate::service::BINARY;

/// Maximum size of a binary, in bytes.
pub(super) const BYTES_MAX: u64 = 2 << 30;
/// Disk space that must remain free after storing the binary.
const FREE_BYTES_MIN: u64 = 64 << 20;
/// Timeout for each preflight command.
const PREFLIGHT_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the path at which the binary of an upgrade is stored.
pub(super) fn path(spec: &Spec) -> Result<PathBuf, Error> {
    binary_file(&spec.sha256).ok_or_else(|| Error::InvalidDigest { digest: spec.sha256.clone() })
}

/// Creates the upgrade directory, readable by the unprivileged server.
pub(super) fn create_directory() -> Result<(), Error> {
    Ok(crate::data_dir::create_public_dir(Path::new(DIRECTORY))?)
}

/// Computes the SHA-256 of a file on a blocking thread, so that the supervisor stays responsive.
pub(super) async fn sha256(path: &Path) -> Result<String, Error> {
    let file = path.to_owned();
    let summed = tokio::task::spawn_blocking(move || {
        let mut sum = Sha256::new();
        io::copy(&mut File::open(file)?, &mut sum).map(|_| format!("{:x}", sum.finalize()))
    });
    Ok(summed.await.unwrap_or_else(|why| Err(why.into())).map_err(failed("read", path))?)
}

/// Whether the binary exists and has the expected digest.
pub(super) async fn is_present(spec: &Spec) -> Result<bool, Error> {
    Ok(sha256(&path(spec)?).await.is_ok_and(|sum| sum == spec.sha256))
}

/// Checks that there is enough disk space for the new binary and for the copy that later replaces the
/// installed binary.
pub(super) fn check_space(size_bytes: u64, copies: u64) -> Result<(), Error> {
    let installed = Path::new(BINARY).parent().unwrap_or(Path::new("/"));
    for (directory, copies) in [(Path::new(DIRECTORY), copies), (installed, 1)] {
        let free = free_bytes(directory).map_err(failed("examine", directory))?;
        let needed = size_bytes * copies + FREE_BYTES_MIN;
        if free < needed {
            let (free_mib, needed_mib) = (free >> 20, needed >> 20);
            return Err(Error::NoSpace { directory: directory.to_owned(), free_mib, needed_mib });
        }
    }
    Ok(())
}

/// A temporary file for a binary that is not yet verified. It is removed on drop.
pub(super) struct Partial(pub(super) PathBuf);

impl Partial {
    pub(super) fn new(name: &str) -> Self {
        Self(Path::new(DIRECTORY).join(name))
    }

    /// Returns the temporary file for this command's upload, and removes those left by interrupted commands.
    pub(super) fn upload() -> Self {
        for entry in fs::read_dir(DIRECTORY).into_iter().flatten().flatten() {
            if let Some(pid) = entry.file_name().to_string_lossy().strip_prefix("upload-")
                && !Path::new("/proc").join(pid).exists()
            {
                drop(Self(entry.path()));
            }
        }
        Self::new(&format!("upload-{}", std::process::id()))
    }

    /// Creates the file. No other user can open it for writing, so it cannot change after it is verified.
    pub(super) fn create(&self) -> Result<File, Error> {
        remove(&self.0)?;
        let created = File::options().write(true).create_new(true).mode(0o600).open(&self.0);
        Ok(created.map_err(failed("write", &self.0))?)
    }

    /// Verifies the digest, and renames the file to its final path.
    pub(super) async fn verify_and_commit(&self, spec: &Spec) -> Result<(), Error> {
        let sum = sha256(&self.0).await?;
        if sum != spec.sha256 {
            return Err(Error::WrongDigest { found: sum, expected: spec.sha256.clone() });
        }
        File::open(&self.0).and_then(|file| file.sync_all()).map_err(failed("sync", &self.0))?;
        let path = path(spec)?;
        Ok(durable_file::rename(&self.0, &path).map_err(failed("write", &path))?)
    }
}

impl Drop for Partial {
    fn drop(&mut self) {
        // The file no longer exists if it was renamed.
        let _ = fs::remove_file(&self.0);
    }
}

/// Removes the binaries of earlier upgrades, except `kept`. A running binary must be kept, because the agent
/// executes its own binary for new pods.
pub(super) fn remove_except(kept: &[PathBuf]) {
    for entry in fs::read_dir(DIRECTORY).into_iter().flatten().flatten() {
        if let Some(path) =
            entry.file_name().to_str().and_then(binary_file).filter(|path| !kept.contains(path))
        {
            // Ignore errors: a leftover file only wastes disk space, and free space is checked next.
            let _ = fs::remove_file(path);
        }
    }
}

/// Checks that the binary is signed, is not older than `installed`, runs on this machine and accepts its
/// configuration. Returns its version.
///
/// Only this function marks a new binary executable, so the kernel refuses to run an unverified one.
pub(super) async fn preflight(
    path: &Path,
    signature: &str,
    key: &UpgradeKey,
    installed: &Path,
) -> Result<String, Error> {
    key.verify(path, signature).await?;
    File::open(path)
        .and_then(|file| file.set_permissions(Permissions::from_mode(0o755)).and_then(|()| file.sync_all()))
        .map_err(failed("change the mode of", path))?;
    let mut header = Vec::new();
    File::open(path).and_then(|file| file.take(20).read_to_end(&mut header)).map_err(failed("read", path))?;
    if let Some(other) = architecture(&header).filter(|other| *other != api::architecture()) {
        return Err(Error::Architecture { binary: other, machine: api::architecture() });
    }
    let (version, running) = (version(path).await?, version(installed).await?);
    // Reject downgrades, because an old release with known vulnerabilities still has a valid signature.
    if is_older(&version, &running) {
        return Err(Error::Downgrade { version, running });
    }
    output(path, &["config", "check"]).await?;
    Ok(version)
}

fn is_older(version: &str, than: &str) -> bool {
    let numbers = |text: &str| {
        text.split(['.', '-', '+']).take(3).map(|part| part.parse().ok()).collect::<Vec<Option<u64>>>()
    };
    numbers(version) < numbers(than)
}

/// Returns the version that a binary reports.
async fn version(path: &Path) -> Result<String, Error> {
    let output_text = output(path, &["version"]).await?;
    let version = output_text.strip_prefix("kontiki ").and_then(|rest| rest.split_whitespace().next());
    let version = version.ok_or(Error::NotKontiki)?;
    Ok(version.to_owned())
}

async fn output(path: &Path, arguments: &[&str]) -> Result<String, Error> {
    let mut command = tokio::process::Command::new(path);
    command.args(arguments).env_remove("NOTIFY_SOCKET").stdin(Stdio::null()).kill_on_drop(true);
    let which = if path == Path::new(BINARY) { "installed" } else { "new" };
    let name = || format!("`kontiki {}` of the {which} binary", arguments.join(" "));
    let ended = timeout(PREFLIGHT_TIMEOUT, command.output()).await;
    let ended = ended.map_err(|_| Error::CommandTimeout { command: name() })?;
    let ended = ended.map_err(|source| Error::Spawn { command: name(), source })?;
    if !ended.status.success() {
        let stderr = String::from_utf8_lossy(&ended.stderr).trim().to_owned();
        return Err(Error::Command { command: name(), status: ended.status, stderr });
    }
    Ok(String::from_utf8_lossy(&ended.stdout).into_owned())
}

/// Reads the architecture from an ELF header. Other files can only be checked by running them.
fn architecture(header: &[u8]) -> Option<&'static str> {
    match header.strip_prefix(b"\x7fELF")?.get(14..16)? {
        [62, 0] => Some("amd64"),
        [183, 0] => Some("arm64"),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;
    use crate::upgrade::signature;

    /// Writes a fake release binary: a script that reports `version` and records its execution in a file with
    /// the extension `ran`.
    fn release(path: PathBuf, version: &str) -> Partial {
        let file = Partial(path);
        writeln!(file.create().unwrap(), "#!/bin/sh\n: >\"$0.ran\"\necho kontiki {version}").unwrap();
        file
    }

    #[tokio::test]
    async fn only_a_signed_binary_is_executed_and_an_older_one_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        let [key, _] = ["pinned", "foreign"].map(|name| signature::generate_key(&path(name)).unwrap());
        let [old, installed, new] = [("old", "1.0.0"), ("installed", "1.1.0"), ("new", "1.2.0")]
            .map(|(name, version)| release(path(name), version));
        fs::set_permissions(&installed.0, Permissions::from_mode(0o755)).unwrap();
        let sign = |file: &Partial, key: &str| {
            signature::sign(&file.0, &path(key)).unwrap();
            signature::read(&file.0).unwrap()
        };

        for invalid in [String::new(), sign(&new, "foreign"), sign(&old, "pinned")] {
            let refused = preflight(&new.0, &invalid, &key, &installed.0).await;
            assert!(matches!(refused, Err(Error::Signature(_))), "{refused:?}");
            assert!(matches!(version(&new.0).await, Err(Error::Spawn { .. })));
            assert!(!path("new.ran").exists());
        }
        let replayed = preflight(&old.0, &sign(&old, "pinned"), &key, &installed.0).await;
        assert!(matches!(replayed, Err(Error::Downgrade { .. })), "{replayed:?}");
        assert_eq!(preflight(&new.0, &sign(&new, "pinned"), &key, &installed.0).await.unwrap(), "1.2.0");
        assert!(path("new.ran").exists());
    }

    #[test]
    fn versions_are_compared_by_their_numbers() {
        assert!(is_older("0.9.0", "0.10.0"));
        assert!(!is_older("0.10.0-rc.1", "0.10.0"));
        assert!(!is_older("1.0.0", "0.10.3"));
    }

    #[test]
    fn the_architecture_is_read_from_the_elf_header() {
        let mut header = [0; 20];
        File::open("/proc/self/exe").unwrap().read_exact(&mut header).unwrap();
        assert_eq!(architecture(&header), Some(api::architecture()));
        header[18] = 183;
        assert_eq!(architecture(&header), Some("arm64"));
        assert_eq!(architecture(&header[..10]), None);
        assert_eq!(architecture(b"#!/bin/sh\nexec something else"), None);
    }
}
