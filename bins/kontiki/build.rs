//! Embeds the console's static files from the directory in `KONTIKI_CONSOLE_FILES`. If that is unset, the
//! binary has no console.
//!
//! `make` builds these files; this script never runs Node.js.

use std::{
    env, fs, io,
    path::{Path, PathBuf},
};

const VARIABLE: &str = "KONTIKI_CONSOLE_FILES";

fn main() -> io::Result<()> {
    println!("cargo::rerun-if-env-changed={VARIABLE}");
    let mut rows = Vec::new();
    if let Some(root) = env::var_os(VARIABLE).filter(|root| !root.is_empty()).map(PathBuf::from) {
        println!("cargo::rerun-if-changed={}", root.display());
        if root.join("index.html").exists() {
            list(&root.canonicalize()?, "", &mut rows)?;
        }
    }
    rows.sort();
    let out = env::var_os("OUT_DIR").ok_or_else(|| io::Error::other("cargo sets OUT_DIR"))?;
    // Cargo's `PROFILE` variable only distinguishes debug from release, so take the profile from `OUT_DIR`,
    // which is `PROFILE/build/PACKAGE/out`.
    let profile = Path::new(&out).iter().rev().skip_while(|name| *name != "build").nth(1);
    println!("cargo::rustc-env=KONTIKI_PROFILE={}", profile.unwrap_or("unknown".as_ref()).display());
    fs::write(Path::new(&out).join("console.rs"), format!("&[{}]", rows.join(",\n")))
}

/// Appends a `(name, contents)` expression to `rows` for each file under `directory`.
fn list(directory: &Path, prefix: &str, rows: &mut Vec<String>) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let (path, name) = (entry.path(), format!("{prefix}{}", entry.file_name().to_string_lossy()));
        if path.is_dir() {
            list(&path, &format!("{name}/"), rows)?;
        } else {
            rows.push(format!("({name:?}, include_bytes!({:?}))", path.to_string_lossy()));
        }
    }
    Ok(())
}
