//! An `LD_PRELOAD` library that injects disk and clock faults into a process. See `shim.c`.

use std::{
    path::{Path, PathBuf},
    process::Command,
};

/// Compiles the library in `dir`, and returns the value for `LD_PRELOAD`.
pub fn build(dir: &Path) -> anyhow::Result<PathBuf> {
    compile(dir, include_str!("shim.c"))
}

/// Like [`build`], for the source of another library.
pub fn compile(dir: &Path, source: &str) -> anyhow::Result<PathBuf> {
    std::fs::write(dir.join("shim.c"), source)?;
    let arguments = "-shared -fPIC -O1 -o shim.so shim.c -ldl".split(' ');
    harness::process::output(Command::new("cc").args(arguments).current_dir(dir))?;
    Ok(dir.join("shim.so"))
}
