//! Runs the embedding examples, which verify their own behavior.

use std::{
    io::{BufRead as _, BufReader},
    process::{Command, Stdio},
};

use anyhow::{Context, ensure};
use harness::{
    isolate, kontiki,
    process::{binary, output},
    program, skip,
};
use rustix::process::{Pid, Signal, kill_process};

fn check(name: &str, expect: &str) -> anyhow::Result<()> {
    isolate()?;
    let printed = output(&mut Command::new(binary(&format!("examples/{name}"))?))?;
    ensure!(printed.contains(expect), "{printed}");
    Ok(())
}

#[test]
fn a_store_of_three_members_is_embedded_and_watched() -> anyhow::Result<()> {
    check("embedded_store", "saw fruit/plum = blue")
}

#[test]
fn a_job_queue_finishes_its_jobs_although_a_replica_crashes() -> anyhow::Result<()> {
    check("job_queue", "all 9 jobs are done")
}

#[test]
fn an_embedded_control_plane_creates_pods() -> anyhow::Result<()> {
    check("embedded_control_plane", "one ReplicaSet and three Pods")
}

#[test]
fn an_operator_reconciles_its_own_kind() -> anyhow::Result<()> {
    check("operator", "deleted with its Greeting")
}

#[test]
fn an_admission_plugin_changes_and_refuses() -> anyhow::Result<()> {
    check("admission_plugin", "remove the label protected first")
}

#[test]
fn a_scheduler_plugin_places_pods() -> anyhow::Result<()> {
    check("scheduler_plugin", "on the cheapest node")
}

#[test]
fn an_ephemeral_cluster_prints_its_kubeconfig_and_leaves_nothing() -> anyhow::Result<()> {
    isolate()?;
    let dir = tempfile::tempdir()?;
    let mut command = Command::new(kontiki()?);
    command.args(["up", "--ephemeral", "--simulated-nodes", "1", "--kubeconfig", "config"]);
    command.current_dir(dir.path()).env("TMPDIR", dir.path()).env("HOME", dir.path()).stdout(Stdio::piped());
    let mut child = command.spawn()?;
    let mut line = String::new();
    let read = BufReader::new(child.stdout.take().context("its output is piped")?).read_line(&mut line);
    let file = std::fs::read_to_string(dir.path().join("config"));
    // The kubeconfig file is in use, so a second cluster must not overwrite it.
    let second = file.is_ok().then(|| command.stderr(Stdio::piped()).output());
    kill_process(Pid::from_child(&child), Signal::TERM)?;
    ensure!(child.wait()?.success());
    read?;
    ensure!(serde_json::from_str::<serde_json::Value>(&line)?["kind"] == "Config");
    ensure!(file? == line);
    ensure!(String::from_utf8_lossy(&second.context("no file")??.stderr).contains("is not an empty file"));
    ensure!(std::fs::read_dir(dir.path())?.count() == 0, "something is left behind");
    Ok(())
}

mod nightly {
    use super::*;

    #[test]
    fn a_plugin_in_python_works_over_grpc() -> anyhow::Result<()> {
        // Debian's packages are installed for the system Python, which may not be first in PATH.
        let python = || Command::new("/usr/bin/python3");
        let imports = output(python().args(["-c", "import grpc, google.protobuf"]));
        if imports.is_err() || program("protoc").is_none() {
            skip("python3-grpcio, python3-protobuf or protoc");
            return Ok(());
        }
        isolate()?;
        let printed = output(python().arg(crate::source("../../examples/python_plugin.py")).arg(kontiki()?))?;
        ensure!(printed.contains("counted 2 keys"), "{printed}");
        Ok(())
    }
}
