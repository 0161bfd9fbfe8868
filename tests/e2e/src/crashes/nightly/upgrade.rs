//! A server that crashes with its supervisor during an upgrade ends up with the requested binary.
//!
//! Each release is a script that records its name and executes the binary under test. Copying and hashing
//! the real binary would take most of the time.

use std::fs;

use anyhow::{bail, ensure};
use harness::{Bridge, process::run};
use operations::upgrade::{DIRECTORY, is_finalized};

use crate::crashes::{
    fixture::{BINARY, FIRST, FIRST_DIR, Fixture, INSTALLED, copy},
    round::{Round, at_every_step},
    steps::Scope,
};

const OLD: &str = "/run/old";
const NEW: &str = "/run/new";
/// Contains the path of the release that last started a server.
const STARTED: &str = "/run/started";
/// Every start of a server writes `tls`, which the join tests interrupt.
const SCOPE: Scope = Scope { victims: &[FIRST], ignored: &["/tls"] };

#[test]
fn a_server_crashes_during_an_upgrade() -> anyhow::Result<()> {
    let Some(fixture) = &Fixture::new()? else { return Ok(()) };
    install(fixture)?;
    from_this_state(fixture, |round| {
        round.interrupt(|_| upgrade(fixture))?;
        ensure!(!is_finalized(), "new data formats are enabled while a rollback is possible");
        check(fixture, round, NEW, OLD)
    })
}

#[test]
fn a_server_crashes_during_a_finalization() -> anyhow::Result<()> {
    conclude("--finalize", NEW)
}

#[test]
fn a_server_crashes_during_a_rollback() -> anyhow::Result<()> {
    conclude("--rollback", OLD)
}

fn conclude(flag: &str, release: &str) -> anyhow::Result<()> {
    let Some(fixture) = &Fixture::new()? else { return Ok(()) };
    install(fixture)?;
    upgrade(fixture)?;
    from_this_state(fixture, |round| {
        round.interrupt(|_| {
            start(fixture)?;
            // A resumed rollback restarts the server, so the command may be unable to connect.
            fixture.wait_for("the command succeeds", || fixture.run(&format!("upgrade {flag}")))?;
            fixture.wait_for("the upgrade is over", || {
                ensure!(is_finalized());
                Ok(())
            })
        })?;
        check(fixture, round, release, release)
    })
}

fn install(fixture: &Fixture) -> anyhow::Result<()> {
    for release in [OLD, NEW] {
        let record = format!("[ $1 != server ] || printf {release} >{STARTED}");
        fs::write(release, format!("#!/bin/sh\n{record}\nexec {BINARY} \"$@\"\n"))?;
    }
    let key = fixture.run("release keygen /run/release.key")?;
    fixture.run(&format!("release sign {NEW} --secret-key /run/release.key"))?;
    run(&format!("install {OLD} {INSTALLED}"))?;
    run("mkdir -m 755 /etc/kontiki /etc/kontiki/manifests")?;
    let config =
        format!("name: {FIRST}\nno-node: true\nadvertise: {}\nupgrade-key: {key}\n", Bridge::GATEWAY);
    fs::write("/etc/kontiki/config.yaml", config)?;
    fixture.run("init")?;
    fixture.start(FIRST, "run")?;
    fixture.store_data()
}

/// Starts every round with the files that the machine has now.
fn from_this_state(
    fixture: &Fixture,
    scenario: impl Fn(&mut Round<'_>) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    fixture.kill(&[FIRST]);
    copy("/var/lib", "/run/saved")?;
    at_every_step(fixture, SCOPE, |round| {
        fixture.kill(&[FIRST]);
        run(&format!("rm -rf {FIRST_DIR} {DIRECTORY}"))?;
        run("cp -a /run/saved/. /var/lib")?;
        run(&format!("install {OLD} {INSTALLED}"))?;
        start(fixture)?;
        scenario(round)
    })
}

fn start(fixture: &Fixture) -> anyhow::Result<()> {
    fixture.start(FIRST, "run")?;
    fixture.check_data(FIRST)
}

/// Waits for an upgrade in progress, and starts one if there is none.
fn upgrade(fixture: &Fixture) -> anyhow::Result<()> {
    start(fixture)?;
    let status = fixture.wait_for("no upgrade is in progress", || {
        let status = fixture.run("upgrade --status")?;
        match status.lines().next() {
            Some("There has been no upgrade." | "Phase: Upgraded" | "Phase: RolledBack") => Ok(status),
            _ => bail!("{status}"),
        }
    })?;
    ensure!(!status.starts_with("Phase: RolledBack"), "one crash has rolled the upgrade back: {status}");
    if !status.starts_with("Phase: Upgraded") {
        fixture.run(&format!("upgrade {NEW}"))?;
    }
    Ok(())
}

fn check(fixture: &Fixture, round: &mut Round<'_>, running: &str, installed: &str) -> anyhow::Result<()> {
    fixture.check_data(FIRST)?;
    ensure!(fs::read_to_string(STARTED)? == running, "the server does not run {running}");
    run(&format!("cmp {installed} {INSTALLED}"))?;
    fixture.run("backup verify")?;
    round.check_files(&format!("{FIRST_DIR} {DIRECTORY} /usr/local/bin"))
}
