//! Builds tests as the current user, but runs them as root so that they can create containers and network
//! namespaces.

use std::fs::{self, File};
use std::process::{Command, Stdio};

use anyhow::{Context, ensure};

use crate::cargo::{self, target_directory};
use crate::machine::{find, is_root};
use crate::summary::Summary;
use crate::verify::WORKSPACE;

/// Runs the tests that match both a profile from `.config/nextest.toml` and a filter.
/// Returns whether they passed.
pub fn run(
    profile: &str,
    filter: &str,
    variables: &[(&str, &str)],
    summary: &mut Summary,
) -> anyhow::Result<bool> {
    let nextest = find("cargo-nextest").context("cargo-nextest is missing: `make test` installs it")?;
    // Create the directory and its files as the current user, so that deleting them does not require root.
    let directory = target_directory()?.join("nextest").join(profile);
    fs::create_dir_all(&directory)?;
    let [binaries, metadata, events, skips] =
        ["binaries.json", "metadata.json", "events.json", "skips.txt"].map(|name| directory.join(name));

    fs::write(&binaries, build_tests()?)?;
    fs::write(&metadata, build("metadata --format-version 1 --all-features")?)?;

    File::create(&skips)?;
    let mut tests = privileged_env()?;
    tests.arg(nextest).args(["nextest", "run", "--profile", profile, "--message-format", "libtest-json"]);
    tests.arg("--binaries-metadata").arg(binaries).arg("--cargo-metadata").arg(metadata);
    tests.args(["--filterset", filter]).envs(variables.iter().copied());
    tests.env("NEXTEST_EXPERIMENTAL_LIBTEST_JSON", "1").env("KONTIKI_SKIPS", &skips);
    // The tests start kubectl many times, and by default it collects garbage repeatedly during startup.
    tests.env("GOGC", "400");
    let status = tests.stdout(File::create(&events)?).status().context("running nextest")?;
    *summary = Summary::from_nextest(&fs::read_to_string(events)?, &fs::read_to_string(skips)?);
    Ok(status.success())
}

/// Builds the tests and binaries. Returns nextest's list of the test binaries, as JSON.
pub fn build_tests() -> anyhow::Result<Vec<u8>> {
    build(&format!("build --profile quick {WORKSPACE} --bins --examples --tests --keep-going"))?;
    let list = "nextest list --cargo-quiet --list-type binaries-only --message-format json";
    build(&format!("{list} --cargo-profile quick {WORKSPACE} --tests"))
}

/// Runs cargo. Returns its standard output.
fn build(arguments: &str) -> anyhow::Result<Vec<u8>> {
    let mut cargo = cargo::command()?;
    cargo.args(arguments.split(' ')).stderr(Stdio::inherit());
    let output = cargo.output().context("running cargo")?;
    ensure!(output.status.success(), "cargo {arguments} failed");
    Ok(output.stdout)
}

/// Returns an `env` command that runs as root if sudo permits. Otherwise, tests that require root report
/// themselves as skipped.
pub fn privileged_env() -> anyhow::Result<Command> {
    let sudo = || {
        let mut sudo = Command::new("sudo");
        sudo.args(["--preserve-env", "--prompt", "The tests start containers. Password for %p: ", "env"]);
        sudo
    };
    if is_root() || !sudo().arg("true").status().is_ok_and(|status| status.success()) {
        return Ok(Command::new("env"));
    }
    let mut env = sudo();
    // Restore PATH, which sudo resets. Override HOME so that tools do not leave root-owned caches in the
    // user's home directory.
    env.arg(format!("PATH={}", std::env::var("PATH")?)).args(["HOME=/root", "PYTHONDONTWRITEBYTECODE=1"]);
    Ok(env)
}
