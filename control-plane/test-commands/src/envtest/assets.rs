//! Writes the shell scripts that envtest finds through `KUBEBUILDER_ASSETS`.

use std::{
    env, fs,
    hash::{DefaultHasher, Hash as _, Hasher as _},
    path::{Path, PathBuf},
};

use operations::files;

use super::Error;

/// Writes wrapper scripts that pass `options` to `kontiki envtest`, and returns their directory.
///
/// The directory name is derived from the scripts and the version, so concurrent runs with different options
/// do not interfere, and `go test` does not reuse results cached for another configuration.
pub(super) fn install(cache: Option<PathBuf>, options: &str) -> Result<PathBuf, Error> {
    let cache = files::resolve(&cache.or_else(default_cache).ok_or(Error::NoCacheDirectory)?);
    let kontiki = quote(&env::current_exe().map_err(files::failed("read", "/proc/self/exe"))?);
    let mut commands = Vec::from(
        ["etcd", "kube-apiserver"].map(|name| (name, format!("{kontiki} envtest {options} -- {name}"))),
    );
    let path = env::var_os("PATH").unwrap_or_default();
    let mut candidates = env::split_paths(&path).map(|directory| files::resolve(&directory).join("kubectl"));
    if let Some(kubectl) = candidates.find(|file| file.is_file() && !file.starts_with(&cache)) {
        commands.push(("kubectl", quote(&kubectl)));
    }
    let mut hasher = DefaultHasher::new();
    commands.hash(&mut hasher);
    let directory = cache.join(format!("{}-{:016x}", env!("CARGO_PKG_VERSION"), hasher.finish()));
    files::create_dir(&directory)?;
    for (name, command) in commands {
        // `exec` replaces the shell, so that the server is a direct child of the test process.
        let (path, script) = (directory.join(name), format!("#!/bin/sh\nexec {command} \"$@\"\n"));
        if !fs::read_to_string(&path).is_ok_and(|existing| existing == script) {
            durable_file::Options::new()
                .mode(0o755)
                .write(&path, script)
                .map_err(files::failed("write", &path))?;
        }
    }
    Ok(directory)
}

fn default_cache() -> Option<PathBuf> {
    let variable = |name: &str| env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let base = variable("XDG_CACHE_HOME").or_else(|| Some(variable("HOME")?.join(".cache")))?;
    Some(base.join("kontiki/envtest"))
}

fn quote(path: &Path) -> String {
    format!("'{}'", path.to_string_lossy().replace('\'', r"'\''"))
}
