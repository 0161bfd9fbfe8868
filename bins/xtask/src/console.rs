//! Builds the console assets that the `kontiki` binary embeds.

use std::{path::PathBuf, process::Command};

use anyhow::Context;

/// The environment variable that passes the asset directory to `bins/kontiki/build.rs`.
pub const VARIABLE: &str = "KONTIKI_CONSOLE_FILES";

/// Returns the directory of the console's assets. `make` uses the same directory, so switching between `make`
/// and `cargo xtask` triggers no rebuild.
pub fn directory() -> anyhow::Result<PathBuf> {
    let directory = match std::env::var_os(VARIABLE) {
        Some(given) => PathBuf::from(given),
        None => crate::cargo::target_directory()?.join("console"),
    };
    // Create the directory, because Cargo treats a missing one as changed and would rerun the build script
    // every time.
    std::fs::create_dir_all(&directory)?;
    Ok(directory)
}

/// Builds the assets and returns whether that succeeded. A missing Node.js is a failure only if `CI` is set.
pub fn build() -> anyhow::Result<bool> {
    let status = Command::new(crate::cargo::root()?.join("bins/xtask/console.sh")).arg(directory()?).status();
    Ok(status.context("running console.sh")?.success())
}
