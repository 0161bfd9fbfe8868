//! An interrupted join completes when the same command runs again.

use anyhow::ensure;
use harness::process::run;
use http::Method;

use crate::crashes::{
    fixture::{FIRST, FIRST_DIR, Fixture, SECOND, SECOND_DIR, administrator},
    round::at_every_step,
    steps::Scope,
};

#[test]
fn a_joining_server_crashes() -> anyhow::Result<()> {
    // The second server's log only repeats that of the first.
    a_server_joins(Scope { victims: &[SECOND], ignored: &["second commit", "/registry/", FIRST_DIR] })
}

#[test]
fn both_servers_crash_after_each_membership_change() -> anyhow::Result<()> {
    a_server_joins(Scope { victims: &[FIRST, SECOND], ignored: &["second commit", "/registry/", "/var/"] })
}

fn a_server_joins(scope: Scope) -> anyhow::Result<()> {
    let Some(fixture) = &Fixture::with_server()? else { return Ok(()) };
    let flags = fixture.join_flags(true)?;
    at_every_step(fixture, scope, |round| {
        round.interrupt(|_| {
            fixture.start_server()?;
            fixture.join_server(&flags)
        })?;
        run(&format!("diff -rq {FIRST_DIR}/pki {SECOND_DIR}/pki"))?;
        round.check_files(&format!("{SECOND_DIR} -type f"))?;
        let member = apiserver::membership::path(SECOND, None);
        fixture.wait_for("the server is removed", || {
            fixture.request(&administrator()?, Method::DELETE, FIRST, &member)
        })?;
        fixture.erase_second()?;
        fixture.check_members(&[FIRST])
    })
}

#[test]
fn a_joining_node_crashes() -> anyhow::Result<()> {
    let Some(fixture) = &Fixture::with_server()? else { return Ok(()) };
    let flags = fixture.join_flags(false)?;
    // Every start of an agent creates the missing cgroups and directories for pods.
    let ignored = &[FIRST_DIR, "/sys/", "mkdir /var/lib/second/agent/", "mkdir /var/lib/second/runtime/"];
    at_every_step(fixture, Scope { victims: &[SECOND], ignored }, |round| {
        let name = format!("node-{}", round.number);
        round.interrupt(|_| fixture.join_node(&name, &flags))?;
        let nodes = fixture.get(FIRST, "/api/v1/nodes")?;
        ensure!(nodes["items"].as_array().map(Vec::len) == Some(1), "{nodes}");
        round.check_files(&format!("{SECOND_DIR} -type f"))?;
        fixture.erase_second()?;
        fixture.request(&administrator()?, Method::DELETE, FIRST, &format!("/api/v1/nodes/{name}"))?;
        fixture.wait_for("the garbage collector has finished", || {
            let dependents = fixture.get(FIRST, "/apis/storage.k8s.io/v1/csinodes")?;
            ensure!(dependents["items"][0].is_null(), "{dependents}");
            Ok(())
        })
    })
}
