//! The examples of embedding do what their comments say. They check that themselves, and fail if it is not so.

use std::{
    io::{BufRead as _, BufReader},
    process::{Command, Stdio},
};

use anyhow::{Context, ensure};
use harness::kontiki;
use rustix::process::{Pid, Signal, kill_process};

fn run(name: &str) -> anyhow::Result<String> {
    let program = kontiki()?.with_file_name("examples").join(name);
    ensure!(
        program.exists(),
        "{} is missing: build it first with `cargo build --release --examples`",
        program.display()
    );
    let output = Command::new(&program).output().with_context(|| format!("running {}", program.display()))?;
    let said = String::from_utf8_lossy(&output.stdout).into_owned();
    ensure!(output.status.success(), "{name}: {said}{}", String::from_utf8_lossy(&output.stderr));
    Ok(said)
}

#[test]
fn a_store_of_three_members_is_embedded_and_watched() -> anyhow::Result<()> {
    let said = run("embedded_store")?;
    ensure!(said.contains("saw fruit/plum = blue"), "{said}");
    Ok(())
}

#[test]
fn a_control_plane_is_embedded_and_makes_pods() -> anyhow::Result<()> {
    let said = run("embedded_control_plane")?;
    ensure!(said.contains("one ReplicaSet and three Pods"), "{said}");
    Ok(())
}

#[test]
fn an_ephemeral_cluster_prints_its_kubeconfig_and_leaves_nothing() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let mut command = Command::new(kontiki()?);
    command.args(["up", "--ephemeral", "--simulated-nodes", "1", "--kubeconfig", "config"]);
    command.current_dir(dir.path()).env("TMPDIR", dir.path()).env("HOME", dir.path()).stdout(Stdio::piped());
    let mut child = command.spawn()?;
    let mut line = String::new();
    let read = BufReader::new(child.stdout.take().context("its output is piped")?).read_line(&mut line);
    let file = std::fs::read_to_string(dir.path().join("config"));
    // The file is in use, and a second cluster must not take it.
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
