//! `kontiki logs` on two nodes with real containers: logs of deleted pods, authorization, and an unreachable
//! node.

use std::process::Command;

use crate::api::attacks::pods::IMAGE;
use anyhow::{Context, ensure};
use harness::{Cluster, kontiki, require, wait_for};
use serde_json::json;

/// Runs `kontiki logs`. Returns whether it succeeded, its stdout and its stderr.
fn logs(cluster: &Cluster, arguments: &[&str]) -> anyhow::Result<(bool, String, String)> {
    let kubeconfig = cluster.data_dir().join("kubeconfig");
    let output =
        Command::new(kontiki()?).arg("logs").args(arguments).env("KUBECONFIG", kubeconfig).output()?;
    Ok((output.status.success(), String::from_utf8(output.stdout)?, String::from_utf8(output.stderr)?))
}

#[test]
fn logs_of_deleted_pods_are_found() -> anyhow::Result<()> {
    require!(Root, Kubectl);
    let cluster = Cluster::up(1, 2)?;
    let script =
        r"trap 'echo timeout at last; exit' TERM; printf 'ready \033[2J\n'; while :; do sleep 0.1; done";
    let pod = json!({
        "metadata": {"labels": {"app": "web"}},
        "spec": {"containers": [{"name": "web", "image": IMAGE, "command": ["sh", "-c", script]}]},
    });
    let set = json!({
        "apiVersion": "apps/v1", "kind": "DaemonSet", "metadata": {"name": "web"},
        "spec": {"selector": {"matchLabels": {"app": "web"}}, "template": pod},
    });
    cluster.apply(set)?;
    wait_for("both pods have spoken, and cannot clear the terminal", || {
        let found = logs(&cluster, &["ds/web", "-o", "plain"])?;
        ensure!(found.0 && found.1 == "ready \\u001b[2J\n".repeat(2), "{found:?}");
        Ok(())
    })?;
    for (subject, is_success, message) in [
        ("ds/web", true, "no log lines of ds/web match"),
        ("rollout/web", true, "no log lines of rollout/web match"),
        ("deploy/web", false, "deploy/web does not exist in namespace default"),
        ("web", false, "web does not exist in namespace default"),
    ] {
        let found = logs(&cluster, &[subject, "--grep", "absent"])?;
        ensure!(found.0 == is_success && found.1.is_empty() && found.2.contains(message), "{found:?}");
    }

    cluster.kubectl(&["delete", "daemonset", "web", "--cascade=foreground"])?;
    let last_words = ["daemonset/web", "--since", "2h", "--grep", "timeout", "-o", "plain"];
    let found = logs(&cluster, &last_words)?;
    ensure!(found.0 && found.1 == "timeout at last\n".repeat(2), "{found:?}");

    let as_reader =
        |query: &str| cluster.kubectl(&["--as=reader", "get", "--raw", &format!("/kontiki/v1/logs?{query}")]);
    let is_forbidden = |query: &str| as_reader(query).is_err_and(|why| why.to_string().contains("Forbidden"));
    ensure!(is_forbidden("namespace=default"));
    cluster.kubectl(&["create", "role", "reader", "--verb=get", "--resource=pods/log"])?;
    cluster.kubectl(&["create", "rolebinding", "reader", "--role=reader", "--user=reader"])?;
    let read = wait_for("the reader may read", || as_reader("namespace=default"))?;
    ensure!(read.contains("timeout at last"), "{read}");
    ensure!(is_forbidden("namespace=kube-system") && is_forbidden("grep=timeout"));
    ensure!(is_forbidden("grep=("), "the pattern was compiled before authorization");
    ensure!(as_reader("namespace=default&grep=(").is_err_and(|why| why.to_string().contains("invalid grep")));

    let node = cluster.status()?["agents"][0]["name"].as_str().context("there is no agent")?.to_owned();
    cluster.kill(&node)?;
    wait_for("the node that is down is named", || {
        let found = logs(&cluster, &last_words)?;
        ensure!(!found.0 && found.1 == "timeout at last\n" && found.2.contains(&node), "{found:?}");
        Ok(())
    })?;
    cluster.again()?;
    wait_for("its lines are back", || {
        let found = logs(&cluster, &last_words)?;
        ensure!(found.0 && found.1 == "timeout at last\n".repeat(2), "{found:?}");
        Ok(())
    })
}
