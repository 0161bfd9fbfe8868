//! Other people's clients do what their users do with them: `clients/` has a tour for each.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, ensure};
use harness::{Cluster, Need, missing, peer, program, share, wait_for};

/// Where the tours are.
fn tours() -> PathBuf {
    Path::new(&std::env::var_os("CARGO_MANIFEST_DIR").unwrap_or_default()).join("clients")
}

#[test]
fn other_clients_are_at_home() -> anyhow::Result<()> {
    if missing(&[Need::Root, Need::Kubectl]) {
        return Ok(());
    }
    share(
        &Cluster::up(1, 1)?,
        &[
            ("the Python client", python),
            ("the JavaScript client", javascript),
            ("client-go", go),
            ("a chart is installed, changed and removed by Helm", helm),
        ],
    )
}

/// Runs a program that finds the cluster as its users' programs do; what it printed, or an error with what it complained about.
fn run(cluster: &Cluster, command: &mut Command) -> anyhow::Result<String> {
    let home = cluster.data_dir();
    let output = command.env("KUBECONFIG", home.join("kubeconfig")).env("HOME", &home).output()?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    ensure!(output.status.success(), "{command:?}: {}{}", text(&output.stderr), text(&output.stdout));
    Ok(text(&output.stdout))
}

fn python(cluster: &Cluster) -> anyhow::Result<()> {
    if missing(&[Need::Peer("python")]) {
        return Ok(());
    }
    let packages = peer("python").context("it was there")?;
    run(cluster, Command::new("python3").arg(tours().join("tour.py")).env("PYTHONPATH", packages))?;
    Ok(())
}

fn javascript(cluster: &Cluster) -> anyhow::Result<()> {
    if missing(&[Need::Peer("node")]) {
        return Ok(());
    }
    let packages = peer("node/node_modules").context("it was there")?;
    run(cluster, Command::new("node").arg(tours().join("tour.mjs")).env("NODE_PATH", packages))?;
    Ok(())
}

fn go(cluster: &Cluster) -> anyhow::Result<()> {
    if missing(&[Need::Peer("go")]) {
        return Ok(());
    }
    let packages = peer("go").context("it was there")?;
    let mut go = Command::new(packages.join("lib/go/bin/go"));
    // Without optimisation client-go compiles in half the time. The cache spares later runs all of it.
    go.args(["run", "-gcflags=all=-N -l -dwarf=false"]).arg(tours().join("tour.go"));
    go.env("GOPATH", packages.join("share/gocode"))
        .env("GOCACHE", packages.join("cache"))
        .env_remove("GOROOT");
    run(cluster, go.envs([("GO111MODULE", "off"), ("CGO_ENABLED", "0"), ("GOFLAGS", "")]))?;
    Ok(())
}

fn helm(cluster: &Cluster) -> anyhow::Result<()> {
    let Some(program) = program("helm") else {
        harness::skip("helm");
        return Ok(());
    };
    let helm = |arguments: &[&str]| {
        run(
            cluster,
            Command::new(&program).args(arguments).args(["--namespace", "helm"]).current_dir(tours()),
        )
    };
    let greeting = || -> anyhow::Result<String> {
        cluster.kubectl(&["-n", "helm", "get", "configmap", "site", "-o", "jsonpath={.data.greeting}"])
    };
    helm(&["install", "site", "chart", "--create-namespace", "--wait", "--timeout=120s"])?;
    ensure!(greeting()? == "Hello");
    ensure!(helm(&["test", "site", "--timeout=120s"])?.contains("Succeeded"));
    helm(&["upgrade", "site", "chart", "--set", "greeting=Welcome,replicas=2", "--wait", "--timeout=120s"])?;
    ensure!(greeting()? == "Welcome");

    // A hook that fails ends the upgrade, and what ran goes on running.
    let refused = helm(&["upgrade", "site", "chart", "--set", "greeting=refuse", "--timeout=120s"]);
    ensure!(refused.is_err() && greeting()? == "Welcome");
    helm(&["rollback", "site", "1", "--wait", "--timeout=120s"])?;
    ensure!(greeting()? == "Hello");
    let history = helm(&["history", "site"])?;
    ensure!(history.contains("failed") && history.contains("Rollback to 1"), "{history}");

    helm(&["uninstall", "site", "--wait", "--timeout=120s"])?;
    wait_for("nothing of the release is left but what its hooks made", || {
        let kinds = "deployments,replicasets,secrets,pages.site.example.com";
        let left = cluster.kubectl(&["-n", "helm", "get", kinds, "-o", "name"])?;
        ensure!(left.trim().is_empty(), "{left}");
        Ok(())
    })
}
