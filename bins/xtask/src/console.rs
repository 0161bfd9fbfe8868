//! The console's pages, which the program `kontiki` embeds.

use std::{
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::Context;

/// Tells `bins/kontiki/build.rs` where they are.
pub const VARIABLE: &str = "KONTIKI_CONSOLE_FILES";

/// Where they are built: the same directory as for `make`, so that neither has the program built anew.
pub fn directory() -> anyhow::Result<PathBuf> {
    let directory = match std::env::var_os(VARIABLE) {
        Some(given) => PathBuf::from(given),
        None => crate::cargo::target_directory()?.join("console"),
    };
    // Cargo takes a directory that is missing for one that has changed.
    std::fs::create_dir_all(&directory)?;
    Ok(directory)
}

/// Builds them, and says whether that passed. Without Node.js there are none, which passes unless `CI` is set.
pub fn build() -> anyhow::Result<bool> {
    let xtask = std::env::var_os("CARGO_MANIFEST_DIR").context("cargo runs xtask")?;
    let status = Command::new(Path::new(&xtask).join("console.sh")).arg(directory()?).status();
    Ok(status.context("running console.sh")?.success())
}
