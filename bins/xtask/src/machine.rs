//! Detects the tools and privileges that some tests need.

use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

/// Searches `PATH` and `KONTIKI_PEERS` for a binary.
pub fn find(program: &str) -> Option<PathBuf> {
    let mut lists = ["PATH", "KONTIKI_PEERS"].into_iter().filter_map(std::env::var_os);
    lists.find_map(|list| std::env::split_paths(&list).map(|at| at.join(program)).find(|path| path.is_file()))
}

/// Whether this is a CI run, in which tests must not be skipped.
pub fn is_ci() -> bool {
    std::env::var_os("CI").is_some_and(|value| value == "true")
}

/// Whether this process runs as root.
pub fn is_root() -> bool {
    std::fs::metadata("/proc/self").is_ok_and(|own| own.uid() == 0)
}
