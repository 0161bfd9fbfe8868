//! Checks the local files that cluster-wide settings name.

use std::{fs::File, io::Read as _, os::unix::process::CommandExt as _, path::Path, process::Command};

use serde_json::Value;
use sha2::{Digest as _, Sha256};

use super::{Error, State, Values};
use crate::{
    config::{self, Config, Role, SERVER_USER, Scope},
    restore::{CREDENTIALS_KEY, MACHINE_OPTIONS},
};

/// Maximum number of bytes of a file that are compared. Configuration files are far smaller.
const COMPARED_BYTES_MAX: u64 = 4 * 1024 * 1024;

/// Checks that the server can use the paths in `values` that `own` does not override, and that its files
/// match those of another server. Requires root.
pub(super) fn check(own: &Config, values: &Values, state: &State) -> Result<(), Error> {
    let mut faults = Vec::new();
    for (key, value) in values.iter().filter(|(key, value)| own.get(key).is_none() && !value.is_empty()) {
        let path = Path::new(value);
        let fault = match Scope::of(key) {
            Scope::File if key == "config" && !path.is_file() => {
                "does not exist: copy it from another server, without its addresses or directories".to_owned()
            }
            Scope::File | Scope::Credentials if !path.is_file() => {
                "does not exist: copy it from another server".to_owned()
            }
            Scope::Credentials if key == CREDENTIALS_KEY && may_copy_credentials(path) => continue,
            Scope::File | Scope::Credentials if !server_has_access(own, "-r", path) => {
                format!("must be readable by the server's user, {SERVER_USER}")
            }
            Scope::File => {
                let others = || state.digests(key).filter(|(_, of, _)| of.values.get(key) == Some(value));
                let digest = digest(key, path);
                let other = others().next().filter(|_| others().all(|(.., other)| other != digest));
                let Some((server, ..)) = other else { continue };
                format!("differs from the file on {server}: copy it from there")
            }
            Scope::Output if path.is_absolute() && !crate::service::child::responds(path) => {
                "does not respond: check its file server".to_owned()
            }
            Scope::Output if path.is_absolute() && !server_has_access(own, "-w", path) => {
                format!("must be writable by the server's user, {SERVER_USER}: mount or create the directory")
            }
            _ => continue,
        };
        faults.push(format!("{key}: {value} {fault}"));
    }
    if faults.is_empty() { Ok(()) } else { Err(Error::Files(faults)) }
}

/// Whether root may copy S3 credentials from an inherited path. A compromised server can choose that path.
pub(crate) fn may_copy_credentials(path: &Path) -> bool {
    path.parent() == Some(Path::new(config::DIR))
        && path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("s3-credentials"))
}

/// Returns the digests of the files that must be identical on all servers.
pub(super) fn digests(values: &Values) -> Values {
    let files = values.iter().filter(|(key, _)| Scope::of(key) == Scope::File);
    files.map(|(key, path)| (key.clone(), digest(key, Path::new(path)))).collect()
}

/// Returns the digest of a file, or an empty string if it is unreadable.
fn digest(key: &str, path: &Path) -> String {
    let mut content = Vec::new();
    if File::open(path).and_then(|file| file.take(COMPARED_BYTES_MAX).read_to_end(&mut content)).is_err() {
        return String::new();
    }
    if key == "config"
        && let Ok(Value::Object(mut options)) = api::json::from_slice(&content)
    {
        options.retain(|name, _| !MACHINE_OPTIONS.contains(&name.as_str()));
        content = Value::Object(options).to_string().into_bytes();
    }
    Sha256::digest(content).iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Runs `test` as the server's user on the path or, if the server must create it, its nearest ancestor.
pub(crate) fn server_has_access(own: &Config, operator: &str, path: &Path) -> bool {
    // The server takes ownership of its data directory when it starts.
    if path.starts_with(own.data_dir(Role::Server)) {
        return true;
    }
    let existing = path.ancestors().find(|path| path.exists()).unwrap_or(path);
    let mut test = Command::new("test");
    test.arg(operator).arg(existing).env_clear().uid(SERVER_USER).gid(SERVER_USER);
    !test.status().is_ok_and(|status| !status.success())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cluster_cannot_make_root_disclose_other_files() {
        assert!(may_copy_credentials(Path::new("/etc/kontiki/s3-credentials")));
        for path in ["/etc/kontiki/../s3-credentials", "/etc/kontiki/otlp-headers", config::FILE] {
            assert!(!may_copy_credentials(Path::new(path)), "{path}");
        }
    }
}
