//! `cargo xtask verify`: the steps of `make test` and `make check`.

use std::collections::BTreeSet;
use std::process::{Command, ExitCode};
use std::time::Instant;

use anyhow::{Context, ensure};
use serde_json::Value;

use crate::cargo::{passes, passes_with};
use crate::machine::find;
use crate::summary::Summary;
use crate::{docs, nextest};

/// Command-line options of the `verify` task.
#[derive(clap::Args)]
pub struct Options {
    /// The tier to run. Its `make` target installs the tools first.
    tier: Tier,
    /// Run only the steps with these names.
    #[arg(long, num_args = 1..)]
    only: Vec<String>,
}

#[derive(Clone, Copy, PartialEq, clap::ValueEnum)]
enum Tier {
    /// Unit and crate tests, simulations with a few seeds, and real clusters.
    Test,
    /// Formatting, lints, documentation, licenses and packaging.
    Check,
}

/// One step of `cargo xtask verify`, which returns whether it passed. A step that records no test results
/// counts as one test.
pub type Step = fn(&mut Summary) -> anyhow::Result<bool>;

/// Every step selects the same packages and features, so that cargo compiles them once.
pub const WORKSPACE: &str = "--workspace --features e2e/etcd-client";

const STEPS: &[(Tier, &str, Step)] = &[
    (Tier::Test, "tests", tests),
    (Tier::Check, "format", |_| passes(&["fmt", "--all", "--check"])),
    (Tier::Check, "scripts", scripts),
    (Tier::Check, "packages", packages),
    (Tier::Check, "features", features),
    (Tier::Check, "licenses", |summary| deny(&["licenses", "bans", "sources"], summary)),
    (Tier::Check, "advisories", advisories),
    (Tier::Check, "lints", |_| quick("clippy", "--all-targets -- -D warnings")),
    (Tier::Check, "rustdoc", rustdoc),
    (Tier::Check, "book", book),
];

/// Runs the selected steps of a tier.
pub fn run(Options { tier, only }: &Options) -> anyhow::Result<ExitCode> {
    let steps = STEPS.iter().filter(|(of, ..)| of == tier).map(|(_, name, step)| (*name, step));
    let steps: Vec<_> =
        steps.filter(|(name, _)| only.is_empty() || only.iter().any(|it| it == name)).collect();
    ensure!(steps.len() >= only.len(), "one of {only:?} is not a step of this tier");
    Ok(run_steps(&steps, |step, summary| step(summary)))
}

/// Runs named steps, continuing after failures. The last line of output counts the results.
pub fn run_steps<S>(steps: &[(&str, S)], run: impl Fn(&S, &mut Summary) -> anyhow::Result<bool>) -> ExitCode {
    let mut total = Summary::default();
    for (at, (name, step)) in steps.iter().enumerate() {
        println!("[{}/{}] {name}", at + 1, steps.len());
        let (begin, mut summary) = (Instant::now(), Summary::default());
        let passed =
            run(step, &mut summary).inspect_err(|error| eprintln!("error: {error:#}")).unwrap_or(false);
        println!("      {} in {:.1} s", if passed { "ok" } else { "FAILED" }, begin.elapsed().as_secs_f64());
        total.add_step(name, passed, summary);
    }
    println!("{total}");
    if total.has_failures() { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}

/// Runs the tests of `make test`.
pub fn tests(summary: &mut Summary) -> anyhow::Result<bool> {
    nextest::run("default", "all()", &[], summary)
}

/// Runs a cargo command on the whole workspace in the quick profile.
pub fn quick(command: &str, arguments: &str) -> anyhow::Result<bool> {
    let line = format!("{command} --quiet --profile quick {WORKSPACE} {arguments}");
    // Set `RUSTDOCFLAGS` only for `cargo doc`, because it overrides the flags that doctests need to find
    // RocksDB.
    let variables: &[_] = if command == "doc" { &[("RUSTDOCFLAGS", "-D warnings")] } else { &[] };
    passes_with(variables, &line.split(' ').collect::<Vec<_>>())
}

/// Checks that the API documentation builds without warnings, and matches the API snapshot.
pub fn rustdoc(_: &mut Summary) -> anyhow::Result<bool> {
    crate::api::run(false).map(|()| true)
}

/// Runs shellcheck on the files that are named `*.sh` or have a shell's shebang.
fn scripts(summary: &mut Summary) -> anyhow::Result<bool> {
    const CHECK: &str = "(git ls-files '*.sh' && git grep -l '^#!.*sh$' ':!*.sh') | xargs \"$0\"";
    let Some(binary) = find("shellcheck") else { return summary.skip_for_tool("scripts", "shellcheck") };
    let status = Command::new("bash").args(["-o", "pipefail", "-c", CHECK]).arg(binary).status();
    Ok(status.context("running shellcheck")?.success())
}

/// Checks that all published crates can be packaged, without compiling them.
fn packages(_: &mut Summary) -> anyhow::Result<bool> {
    // This also downloads the dependencies for the offline command below.
    let output = Command::new(env!("CARGO")).args(["metadata", "--format-version", "1"]).output();
    let output = output.context("running cargo metadata")?;
    ensure!(output.status.success(), "cargo metadata: {}", String::from_utf8_lossy(&output.stderr));
    let metadata: Value = serde_json::from_slice(&output.stdout)?;
    let members = metadata["workspace_members"].as_array().context("the workspace has no members")?;
    let mut arguments =
        vec!["package", "--workspace", "--no-verify", "--allow-dirty", "--offline", "--quiet"];
    // Exclude unpublished crates. Cargo would package them too, and fail if one depends on another.
    for package in metadata["packages"].as_array().into_iter().flatten() {
        if members.contains(&package["id"]) && package["publish"].as_array().is_some_and(Vec::is_empty) {
            arguments.extend(["--exclude", package["name"].as_str().context("a package has no name")?]);
        }
    }
    passes(&arguments)
}

/// Checks that selecting one of the most edited packages enables the same features as the whole workspace.
/// Otherwise, its tests would recompile dependencies that `make up` has already built.
fn features(_: &mut Summary) -> anyhow::Result<bool> {
    let resolve = |selection: &str| {
        let mut tree = Command::new(env!("CARGO"));
        // Build dependencies have their own features, which would hide a difference.
        tree.args(["tree", "--edges", "no-build,no-proc-macro", "--prefix", "none", "--format", "{p} {f}"]);
        tree.args(selection.split(' '));
        let output = tree.output().context("running cargo tree")?;
        ensure!(output.status.success(), "cargo tree: {}", String::from_utf8_lossy(&output.stderr));
        let lines = String::from_utf8(output.stdout)?;
        Ok(lines.lines().map(|line| line.trim_end_matches(" (*)").to_owned()).collect::<BTreeSet<_>>())
    };
    let workspace = resolve(WORKSPACE)?;
    let product = ["apiserver", "cli", "controllers", "node-agent", "registry", "scheduler", "store"];
    // `cargo xtask bench` builds its package together with the product, and then runs it alone.
    for package in product.map(|name| format!("kontiki-{name}")).into_iter().chain(["bench".to_owned()]) {
        let alone = resolve(&format!("--package {package}"))?;
        let different: Vec<_> = alone.difference(&workspace).collect();
        ensure!(different.is_empty(), "{package} lacks features of the workspace in {different:#?}");
    }
    Ok(true)
}

/// Returns whether the dependencies pass the given deny.toml checks.
fn deny(checks: &[&str], summary: &mut Summary) -> anyhow::Result<bool> {
    let Some(binary) = find("cargo-deny") else { return summary.skip_for_tool(checks[0], "cargo-deny") };
    Ok(Command::new(binary).arg("check").args(checks).status().context("running cargo-deny")?.success())
}

/// Checks the dependencies for security advisories. The advisory database is downloaded from the internet.
pub fn advisories(summary: &mut Summary) -> anyhow::Result<bool> {
    if let Some(binary) = find("cargo-deny")
        && !Command::new(binary).args(["fetch", "db"]).status()?.success()
    {
        return summary.skip_for_tool("advisories", "access to the advisory database");
    }
    deny(&["advisories"], summary)
}

fn book(summary: &mut Summary) -> anyhow::Result<bool> {
    if find("mdbook").is_none() {
        summary.skip_for_tool("book", "mdbook")
    } else {
        docs::run().map(|()| true)
    }
}
