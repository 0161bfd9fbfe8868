//! Compatibility with third-party clients. `clients/` has a test script for each.

use std::process::Command;

use anyhow::{Context, ensure};
use harness::{Cluster, peer, process::output, program, require, share, wait_for};

use crate::source;

/// Runs a command with `KUBECONFIG` set. Returns its stdout, or an error with its stderr.
fn run(cluster: &Cluster, command: &mut Command) -> anyhow::Result<String> {
    let home = cluster.data_dir();
    output(command.env("KUBECONFIG", home.join("kubeconfig")).env("HOME", &home))
}

fn python(cluster: &Cluster) -> anyhow::Result<()> {
    require!(Peer("python"));
    let packages = peer("python").context("it was there")?;
    run(cluster, Command::new("python3").arg(source("clients/tour.py")).env("PYTHONPATH", packages))?;
    Ok(())
}

fn javascript(cluster: &Cluster) -> anyhow::Result<()> {
    require!(Peer("node"));
    let packages = peer("node/node_modules").context("it was there")?;
    run(cluster, Command::new("node").arg(source("clients/tour.mjs")).env("NODE_PATH", packages))?;
    Ok(())
}

fn go(cluster: &Cluster) -> anyhow::Result<()> {
    require!(Peer("go"));
    let packages = peer("go").context("it was there")?;
    let mut go = Command::new(packages.join("lib/go/bin/go"));
    // Without optimization, client-go compiles in half the time. Later runs use the build cache.
    go.args(["run", "-gcflags=all=-N -l -dwarf=false"]).arg(source("clients/tour.go"));
    go.env("GOPATH", packages.join("share/gocode"))
        .env("GOCACHE", packages.join("cache"))
        .env_remove("GOROOT");
    run(cluster, go.envs([("GO111MODULE", "off"), ("CGO_ENABLED", "0"), ("GOFLAGS", "")]))?;
    Ok(())
}

#[test]
fn helm_installs_changes_and_removes_a_chart() -> anyhow::Result<()> {
    require!(Root, Kubectl, Program("helm"));
    let (cluster, program) = (&Cluster::up(1, 1)?, program("helm").context("helm is not installed")?);
    let helm = |arguments: &[&str]| {
        run(
            cluster,
            Command::new(&program)
                .args(arguments)
                .args(["--namespace", "helm"])
                .current_dir(source("clients")),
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

    // A failing hook aborts the upgrade, and the previous release keeps running.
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

mod nightly {
    use super::*;

    #[test]
    fn client_libraries_complete_their_tours() -> anyhow::Result<()> {
        require!(Root, Kubectl);
        share(
            &Cluster::up(1, 1)?,
            &[("the Python client", python), ("the JavaScript client", javascript), ("client-go", go)],
        )
    }
}
