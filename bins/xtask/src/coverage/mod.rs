//! `make coverage`: which lines of the product the tests execute, in any process that they start.

mod report;

use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};

use anyhow::{Context, ensure};
use serde_json::Value;

use crate::cargo::target_directory;
use crate::verify;
use crate::{nextest, nightly};
use report::Report;

/// Command-line options of the `coverage` task.
#[derive(clap::Args)]
pub struct Options {
    /// What to run: `test`, or parts of `make nightly`. Defaults to all that use the workspace's binaries.
    parts: Vec<String>,
    /// Add to the counts of the previous run.
    #[arg(long)]
    append: bool,
}

/// Runs the tests and prints the coverage, even if some of them fail.
pub fn run(Options { parts, append }: &Options) -> anyhow::Result<ExitCode> {
    let profiles = PathBuf::from(std::env::var_os("KONTIKI_COVERAGE").context("run `make coverage`")?);
    let nightly = nightly::instrumented_parts().map(|(name, at)| (name, Some(at)));
    let mut steps: Vec<_> = [("test", None)].into_iter().chain(nightly).collect();
    steps.retain(|(name, _)| parts.is_empty() || parts.iter().any(|part| part == name));
    ensure!(steps.len() >= parts.len(), "one of {parts:?} is not a part whose coverage can be measured");

    let binaries = build()?;
    if !append && profiles.exists() {
        fs::remove_dir_all(&profiles).with_context(|| format!("removing {}", profiles.display()))?;
    }
    create_profiles(&profiles, &binaries).with_context(|| format!("creating {}", profiles.display()))?;
    let seed = nightly::fresh_seed()?.to_string();
    let code = verify::run_steps(&steps, |part, summary| match part {
        None => verify::tests(summary),
        Some(at) => nightly::run_part(*at, &seed, summary),
    });

    let output = target_directory()?.join("coverage");
    let lcov = export(&profiles, &binaries, &output)?;
    let report = Report::from_lcov(&lcov, &std::env::current_dir()?)?;
    fs::write(output.join("unexecuted.txt"), report.unexecuted.concat())?;
    println!("{report}see unexecuted.txt and lcov.info in {}", output.display());
    Ok(code)
}

/// Builds the workspace. Returns the test binaries and the programs.
fn build() -> anyhow::Result<Vec<PathBuf>> {
    let listed: Value = serde_json::from_slice(&nextest::build_tests()?)?;
    let mut binaries = Vec::new();
    for binary in listed["rust-binaries"].as_object().context("nextest listed no binaries")?.values() {
        if binary["binary-name"] != "xtask" {
            binaries.extend(binary["binary-path"].as_str().map(PathBuf::from));
        }
    }
    let programs = files(&target_directory()?.join("quick"))?.into_iter().filter(|path| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        name.starts_with("kontiki") && path.extension().is_none()
    });
    Ok(programs.chain(binaries).collect())
}

/// Has each binary create its file of counters, and lets processes that have dropped privileges write to it.
fn create_profiles(profiles: &Path, binaries: &[PathBuf]) -> anyhow::Result<()> {
    fs::create_dir_all(profiles)?;
    for binary in binaries {
        Command::new(binary).arg("--help").stdin(Stdio::null()).output()?;
    }
    for profile in files(profiles)? {
        fs::set_permissions(profile, Permissions::from_mode(0o666))?;
    }
    Ok(())
}

/// Merges the counters into `output/lcov.info`, and returns its contents.
fn export(profiles: &Path, binaries: &[PathBuf], output: &Path) -> anyhow::Result<String> {
    fs::create_dir_all(output)?;
    let (merged, lcov) = (output.join("merged.profdata"), output.join("lcov.info"));
    let mut merge = Command::new("llvm-profdata");
    merge.args(["merge", "--sparse", "--output"]).arg(&merged).arg(profiles);
    ensure!(merge.status().context("running llvm-profdata")?.success(), "llvm-profdata failed");

    let mut export = Command::new("llvm-cov");
    export.args(["export", "--format=lcov", "--skip-functions", "--instr-profile"]).arg(merged);
    for binary in binaries {
        export.arg("--object").arg(binary);
    }
    export.stdout(File::create(&lcov)?);
    ensure!(export.status().context("running llvm-cov")?.success(), "llvm-cov failed");
    Ok(fs::read_to_string(lcov)?)
}

fn files(directory: &Path) -> std::io::Result<Vec<PathBuf>> {
    fs::read_dir(directory)?.map(|entry| Ok(entry?.path())).collect()
}
