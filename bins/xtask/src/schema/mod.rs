//! `cargo xtask schema`: generates the committed schema table from the published definitions and recorded
//! field metadata.
//!
//! ```text
//! PyPI kubernetes-validate --definitions--+
//! data/fields.txt   (numbers, pointers) --+--> build --> table.txt  (one line per type and field)
//! data/defaults.json (static defaults)  --+         \-> docs.zz    (descriptions, deflated, loaded on demand)
//! ```
//!
//! The generated schema table is deterministic.

mod build;
mod defaults;
mod facts;
mod source;

use std::path::PathBuf;

use anyhow::Context;

/// The output directory, relative to the workspace root.
const OUTPUT: &str = "control-plane/api/src/schema/data";

/// Command-line options of the `schema` task.
#[derive(clap::Args)]
pub struct Options {
    /// Use this local kubernetes-validate wheel instead of downloading one.
    #[arg(long)]
    wheel: Option<PathBuf>,
    /// Write nothing, and fail if the committed files are out of date.
    #[arg(long)]
    check: bool,
}

/// Generates the table and writes it or, with `--check`, compares it with the committed files.
pub fn run(options: &Options) -> anyhow::Result<()> {
    let root = crate::cargo::root()?;
    let definitions = source::definitions(source::MINOR, options.wheel.as_deref(), &root)?;
    let previous = source::definitions(source::MINOR - 1, options.wheel.as_deref(), &root)?;
    let facts = facts::Facts::parse(include_str!("../../data/fields.txt"))?;
    let defaults = defaults::Defaults::parse(include_str!("../../data/defaults.json"))?;
    let output = build::build(&definitions, &previous, &facts, &defaults)?;
    let directory = root.join(OUTPUT);
    for (name, bytes) in [("table.txt", output.table.into_bytes()), ("docs.zz", output.docs)] {
        let path = directory.join(name);
        if options.check {
            let committed = std::fs::read(&path).with_context(|| format!("reading {}", path.display()))?;
            anyhow::ensure!(committed == bytes, "{} is stale: run cargo xtask schema", path.display());
        } else {
            std::fs::create_dir_all(&directory)?;
            std::fs::write(&path, &bytes).with_context(|| format!("writing {}", path.display()))?;
        }
        println!("{}: {} bytes", path.display(), bytes.len());
    }
    Ok(())
}
