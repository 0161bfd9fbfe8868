//! An interrupted restore can be repeated, and the first start on its result can be interrupted too.

use std::fs;

use anyhow::ensure;
use harness::{Bridge, process::run};
use k8s_openapi::api::core::v1::Node;
use serde_json::json;

use crate::crashes::{
    fixture::{BINARY, FIRST, FIRST_DIR, Fixture, INSTALLED, SECOND, bind, copy},
    round::at_every_step,
    steps::Scope,
};

/// Every start of a server writes `tls`, which the join tests interrupt.
const SCOPE: Scope = Scope { victims: &[FIRST], ignored: &["/tls"] };
const UNIT: &str = "/etc/systemd/system/kontiki.service";

#[test]
fn a_restore_from_a_backup_crashes() -> anyhow::Result<()> {
    let Some(fixture) = &Fixture::with_server()? else { return Ok(()) };
    for name in [FIRST, SECOND] {
        fixture.create::<Node>(json!({"metadata": {"name": name}}))?;
    }
    fixture.run(&format!("backup now --data-dir {FIRST_DIR}"))?;
    fixture.kill(&[FIRST]);
    copy(FIRST_DIR, "/run/lost")?;
    // This saves a copy of the binary in each round. The upgrade tests interrupt that step.
    bind(BINARY.as_ref(), INSTALLED)?;
    let line = format!(
        "restore /run/lost/backups --key-file /run/lost/pki/backup.key --no-start --name {FIRST} --advertise {}",
        Bridge::GATEWAY
    );
    let installed = format!("{FIRST_DIR} /var/lib/kontiki-agent /etc/kontiki {UNIT}");
    at_every_step(fixture, SCOPE, |round| {
        fixture.kill(&[FIRST]);
        run(&format!("rm -rf {installed}"))?;
        round.interrupt(|is_repeat| {
            restore(fixture, &line, is_repeat.then_some("a restore overwrites nothing"))?;
            fixture.start(FIRST, "server --supervised")?;
            fixture.check_data(FIRST)
        })?;
        fixture.check_members(&[FIRST])?;
        run(&format!("diff -rq /run/lost/pki {FIRST_DIR}/pki"))?;
        round.check_files(&installed)?;
        // The Node of the lost machine would prevent this one from joining under the same name.
        let nodes = fixture.get(FIRST, "/api/v1/nodes")?;
        ensure!(nodes["items"][0]["metadata"]["name"] == SECOND, "the replaced Node remains: {nodes}");
        Ok(())
    })
}

#[test]
fn a_restore_from_a_survivor_crashes() -> anyhow::Result<()> {
    let Some(fixture) = &Fixture::with_server()? else { return Ok(()) };
    fixture.join_server(&fixture.join_flags(true)?)?;
    fixture.wait_for("the survivor has recorded its peer", || {
        ensure!(fs::read_to_string(format!("{FIRST_DIR}/store/others.json"))?.contains("https"));
        Ok(())
    })?;
    fixture.kill(&[FIRST, SECOND]);
    copy(FIRST_DIR, "/run/survivor")?;
    let line = format!("restore --from-survivor --data-dir {FIRST_DIR}");
    at_every_step(fixture, SCOPE, |round| {
        fixture.kill(&[FIRST]);
        copy("/run/survivor", FIRST_DIR)?;
        round.interrupt(|is_repeat| {
            restore(fixture, &line, is_repeat.then_some("the cluster's only server"))?;
            fixture.start_server()?;
            fixture.check_data(FIRST)
        })?;
        fixture.check_members(&[FIRST])?;
        round.check_files(FIRST_DIR)
    })
}

/// Runs a restore. It may fail with `refusal`, if the interrupted command had already completed its work.
fn restore(fixture: &Fixture, line: &str, refusal: Option<&str>) -> anyhow::Result<()> {
    match fixture.run(line) {
        Err(error) if refusal.is_none_or(|text| !error.to_string().contains(text)) => Err(error),
        Ok(_) | Err(_) => Ok(()),
    }
}
