//! `cargo xtask verify`: what CI runs, step by step, with what it does on the screen.

use std::process::Command;
use std::time::Instant;

use anyhow::{Context, ensure};
use serde_json::Value;

use crate::cargo::{passes, passes_with};
use crate::machine::{find, has, is_ci, is_root};

/// Options of the task.
#[derive(clap::Args)]
pub struct Options {
    /// Run only the steps whose name contains this.
    #[arg(long)]
    only: Option<String>,
    /// Go on after a step that failed, and fail at the end.
    #[arg(long)]
    keep_going: bool,
}

/// One thing to check.
struct Step {
    name: &'static str,
    check: Check,
}

enum Check {
    /// What cargo is told.
    Cargo(&'static str),
    /// What cargo is told with nextest, and without.
    Tests { nextest: &'static str, plain: &'static str },
    /// Says whether it passed.
    Function(fn() -> anyhow::Result<bool>),
}

const TESTS: &str = "tests";

// All in the release profile: the binaries that are tested are those that run, and the C++ engine is compiled once.
//
// The simulation has steps of its own: it alone switches on the feature `known-bugs` of the log and the store, and cargo builds what is selected
// together with the same features. The programs that other tests start would have those bugs.
const STEPS: &[Step] = &[
    step("format", "fmt --all --check"),
    step("direction of dependencies", "test --release --quiet --package tidy"),
    Step { name: "packages", check: Check::Function(packages) },
    Step { name: "licences and advisories", check: Check::Function(deny) },
    Step { name: "pages of the console", check: Check::Function(crate::console::build) },
    step("programs", "build --release --workspace --exclude simulation-tests --bins --examples"),
    step(
        "lints",
        "clippy --release --workspace --exclude simulation-tests --all-targets --quiet -- -D warnings",
    ),
    step(
        "lints of the simulation",
        "clippy --release --package simulation-tests --all-targets --quiet -- -D warnings",
    ),
    Step {
        name: TESTS,
        check: Check::Tests {
            nextest: "nextest run --cargo-profile release --workspace --exclude simulation-tests --exclude tidy --lib --bins --tests",
            plain: "test --release --workspace --exclude simulation-tests --exclude tidy --quiet --tests",
        },
    },
    Step {
        name: "simulation",
        check: Check::Tests {
            nextest: "nextest run --cargo-profile release --package simulation-tests",
            plain: "test --release --package simulation-tests --quiet --tests",
        },
    },
    step(
        "extended tests",
        "nextest run --cargo-profile release --profile extended --workspace --exclude simulation-tests --lib",
    ),
    step("a crate outside the workspace", "xtask embedder"),
    step("documentation tests", "test --release --workspace --exclude simulation-tests --quiet --doc"),
    Step { name: "cargo doc", check: Check::Function(documentation) },
    Step { name: "book", check: Check::Function(book) },
];

/// What switches on the tests with the etcd-client crate, which is compiled with `protoc`.
const WITH_PROTOC: [&str; 2] = ["--features", "e2e/etcd-client"];

const fn step(name: &'static str, command: &'static str) -> Step {
    Step { name, check: Check::Cargo(command) }
}

/// Runs the steps; fails if one does.
pub fn run(options: &Options) -> anyhow::Result<()> {
    let wanted = |step: &&Step| options.only.as_ref().is_none_or(|only| step.name.contains(only));
    let steps: Vec<&Step> = STEPS.iter().filter(wanted).collect();
    ensure!(!steps.is_empty(), "no step is named so; there are: {}", names());
    let mut failed = Vec::new();
    for (at, step) in steps.iter().enumerate() {
        println!("[{}/{}] {}", at + 1, steps.len(), step.name);
        let begin = Instant::now();
        let passed = match step.check {
            Check::Tests { nextest, .. } if is_installed("nextest") => tests(nextest)?,
            Check::Tests { plain, .. } => tests(plain)?,
            Check::Cargo(command) => passes(&arguments(command)?)?,
            Check::Function(check) => check()?,
        };
        println!("      {} in {:.1} s", if passed { "ok" } else { "FAILED" }, begin.elapsed().as_secs_f64());
        if step.name == TESTS {
            missing().iter().for_each(|(what, without)| println!("      left out without {what}: {without}"));
        }
        if !passed {
            failed.push(step.name);
            if !options.keep_going {
                break;
            }
        }
    }
    ensure!(failed.is_empty(), "failed: {}", failed.join(", "));
    Ok(())
}

/// Whether the tests pass. They are compiled as `rustc-for-tests.sh` explains, unless the user has a wrapper of their own.
fn tests(command: &'static str) -> anyhow::Result<bool> {
    let xtask = std::env::var("CARGO_MANIFEST_DIR").context("cargo runs xtask")?;
    let wrapper = std::env::var("RUSTC_WRAPPER").unwrap_or_else(|_| format!("{xtask}/rustc-for-tests.sh"));
    passes_with(&[("RUSTC_WRAPPER", &wrapper)], &arguments(command)?)
}

/// What this machine lacks, and which tests pass without having tried anything for want of it.
fn missing() -> Vec<(&'static str, &'static str)> {
    let root = ("root", "faults in real processes, containers, networks");
    let programs = [
        (&["ip", "cc"][..], "iproute2 and a C compiler", "faults in real processes"),
        (&["etcdctl"], "etcdctl", "what it is used for with our store"),
        (&["etcd"], "etcd", "the same random calls to it and to our store"),
        (&["python3"], "python3", "its client of etcd"),
    ];
    let lacking = programs.into_iter().filter(|(programs, ..)| !has(programs));
    (!is_root())
        .then_some(root)
        .into_iter()
        .chain(lacking.map(|(_, what, without)| (what, without)))
        .collect()
}

fn names() -> String {
    STEPS.iter().map(|step| step.name).collect::<Vec<_>>().join(", ")
}

fn arguments(command: &'static str) -> anyhow::Result<Vec<&'static str>> {
    let mut arguments: Vec<_> = command.split(' ').collect();
    // In every step that compiles all packages, so that none compiles anything anew.
    if let Some(at) = arguments.iter().position(|argument| *argument == "--workspace") {
        if protoc_works() {
            arguments.splice(at..at, WITH_PROTOC);
        } else {
            skip("protoc", "the tests with the etcd-client crate")?;
        }
    }
    Ok(arguments)
}

/// Says what is left out without a tool. In CI that is an error.
fn skip(tool: &str, what: &str) -> anyhow::Result<()> {
    ensure!(!is_ci(), "{tool} is missing, and with CI=true nothing is skipped: {what}");
    println!("      left out without {tool}: {what}");
    Ok(())
}

/// Whether all that we publish can be packaged. Nothing is compiled.
fn packages() -> anyhow::Result<bool> {
    // This also downloads what the rest needs to work offline.
    let output = Command::new(env!("CARGO")).args(["metadata", "--format-version", "1"]).output();
    let output = output.context("running cargo metadata")?;
    ensure!(output.status.success(), "cargo metadata: {}", String::from_utf8_lossy(&output.stderr));
    let metadata: Value = serde_json::from_slice(&output.stdout)?;
    let members = metadata["workspace_members"].as_array().context("the workspace has no members")?;
    let mut arguments =
        vec!["package", "--workspace", "--no-verify", "--allow-dirty", "--offline", "--quiet"];
    // A package's own lock file would name the published `base2histogram`, which our patch keeps cargo from ever fetching.
    arguments.push("--exclude-lockfile");
    // Cargo would package these too, and fail at the first that depends on another of them.
    for package in metadata["packages"].as_array().into_iter().flatten() {
        if members.contains(&package["id"]) && package["publish"].as_array().is_some_and(Vec::is_empty) {
            arguments.extend(["--exclude", package["name"].as_str().context("a package has no name")?]);
        }
    }
    passes(&arguments)
}

/// Whether the dependencies obey deny.toml. Advisories need a database from the internet.
fn deny() -> anyhow::Result<bool> {
    let Some(program) = find("cargo-deny") else {
        return skip("cargo-deny", "licences, bans, sources and advisories").map(|()| true);
    };
    let mut check = Command::new(&program);
    check.args(["check", "licenses", "bans", "sources"]);
    if Command::new(&program).args(["fetch", "db"]).output().is_ok_and(|output| output.status.success()) {
        check.arg("advisories");
    } else {
        println!("      advisories are not checked: their database cannot be fetched");
    }
    Ok(check.status().context("running cargo-deny")?.success())
}

/// Whether the libraries' documentation builds without a warning.
fn documentation() -> anyhow::Result<bool> {
    let command = "doc --release --workspace --exclude simulation-tests --lib --no-deps --quiet";
    passes_with(&[("RUSTDOCFLAGS", "-D warnings")], &arguments(command)?)
}

/// Whether the book builds.
fn book() -> anyhow::Result<bool> {
    if !has(&["mdbook"]) {
        return skip("mdbook", "the book").map(|()| true);
    }
    passes(&["xtask", "docs"])
}

/// Whether there is a `protoc` that finds what all else imports: Debian has those files in another package.
fn protoc_works() -> bool {
    let source = std::env::temp_dir().join(format!("kontiki-{}.proto", std::process::id()));
    let text = "syntax = \"proto3\"; import \"google/protobuf/descriptor.proto\";";
    let mut protoc = Command::new("protoc");
    protoc.arg("--descriptor_set_out=/dev/null").arg("-I").arg(std::env::temp_dir()).arg(&source);
    let works =
        std::fs::write(&source, text).is_ok() && protoc.output().is_ok_and(|output| output.status.success());
    drop(std::fs::remove_file(source));
    works
}

fn is_installed(subcommand: &str) -> bool {
    let output = Command::new(env!("CARGO")).args([subcommand, "--version"]).output();
    output.is_ok_and(|output| output.status.success())
}
