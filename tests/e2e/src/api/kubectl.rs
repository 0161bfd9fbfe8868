//! kubectl and security tests against a control plane without nodes.

use crate::api::{attacks, expect_error, past};
use anyhow::ensure;
use harness::{Cluster, Shared, require, share, wait_for, wait_for_value};

const KUBECTL: [Shared<'static, Cluster>; 3] = [
    ("what is there is found", kubectl_finds_everything_where_it_expects_it),
    ("bad input", bad_input_gets_the_upstream_errors),
    ("server-side apply", server_side_apply_tells_who_owns_a_field),
];

#[test]
fn kubectl_works_and_attacks_are_rejected() -> anyhow::Result<()> {
    require!(Kubectl);
    share(&Cluster::up(1, 0)?, &[&KUBECTL[..], &past::ON_SERVERS, &attacks::ON_SERVERS].concat())
}

#[test]
fn simulated_nodes_run_workloads_and_audit_records_are_logged_on_request() -> anyhow::Result<()> {
    require!(Kubectl);
    let cluster = Cluster::up_with(1, 0, &["--simulated-nodes", "3"])?;
    workloads_run_on_simulated_nodes(&cluster)?;
    audit_records_are_logged_only_when_enabled(&cluster)
}

fn workloads_run_on_simulated_nodes(cluster: &Cluster) -> anyhow::Result<()> {
    ensure!(cluster.status()?["simulated"]["ready"] == 3);
    cluster.kubectl(&["create", "deployment", "web", "--image=web", "--replicas=6"])?;
    cluster.kubectl(&["create", "job", "once", "--image=once"])?;
    cluster.kubectl(&["rollout", "status", "deployment/web", "--timeout=120s"])?;
    cluster.kubectl(&["wait", "--for=condition=Complete", "job/once", "--timeout=120s"])?;
    expect_error(cluster.kubectl(&["logs", "job/once"]), "the node is simulated")
}

fn audit_records_are_logged_only_when_enabled(cluster: &Cluster) -> anyhow::Result<()> {
    let log = || std::fs::read_to_string(cluster.data_dir().join("servers/server-1/log"));
    cluster.kubectl(&["create", "configmap", "unseen"])?;
    ensure!(!log()?.contains("configmaps"), "{}", log()?);

    cluster.kill("server-1")?;
    wait_for("the server runs again, with another filter", || {
        harness::process::output(cluster.command(&["up"]).env("RUST_LOG", "info,audit=info"))
    })?;
    cluster.kubectl(&["delete", "configmap", "unseen"])?;
    wait_for("the record is in the log", || {
        let log = log()?;
        ensure!(log.contains(r#"verb="delete" uri="/api/v1/namespaces/default/configmaps/unseen"#), "{log}");
        Ok(())
    })
}

fn kubectl_finds_everything_where_it_expects_it(cluster: &Cluster) -> anyhow::Result<()> {
    let contains = |line: &str, expect: &[&str]| -> anyhow::Result<()> {
        let text = cluster.kubectl_line(line)?;
        expect.iter().try_for_each(|part| {
            ensure!(text.contains(part), "kubectl {line} says no {part:?}:\n{text}");
            Ok(())
        })
    };
    contains("version", &["Server Version: v1.37"])?;
    contains(
        "api-resources",
        &["deployments", "deploy", "apps/v1", "networkpolicies", "customresourcedefinitions"],
    )?;
    contains("get namespaces", &["default", "kube-system", "kube-public", "kube-node-lease", "Active"])?;
    contains("get service kubernetes", &["ClusterIP", "443/TCP"])?;
    contains("explain deployment.spec.strategy", &["rollingUpdate", "FIELDS"])?;
    contains("auth can-i create pods", &["yes"])?;
    contains("create deployment web --image=x --replicas=2", &["deployment.apps/web created"])?;
    wait_for("pods exist", || {
        let pods = cluster.get(&["pods", "-l", "app=web"])?;
        ensure!(pods["items"].as_array().is_some_and(|items| items.len() == 2), "{pods}");
        Ok(())
    })?;
    contains("get pods --field-selector status.phase=Pending", &["Pending"])?;
    contains("scale deployment/web --replicas=1", &["scaled"])?;
    contains("label deployment/web tier=front", &["labeled"])?;
    contains("get deploy -l tier=front", &["web"])?;
    contains("annotate deploy/web a=b", &["annotated"])?;
    contains("get all", &["pod/web-", "deployment.apps/web", "replicaset.apps/web-", "service/kubernetes"])?;
    contains("delete deployment web --wait", &["deleted"])?;
    wait_for_value("the pods are collected", "", || {
        cluster.kubectl(&["get", "pods,rs", "-l", "app=web", "-o", "name"])
    })
}

fn bad_input_gets_the_upstream_errors(cluster: &Cluster) -> anyhow::Result<()> {
    let refused = |arguments: &[&str], input: &str, expect: &str| {
        expect_error(cluster.kubectl_with(arguments, input), expect)
    };
    let apply = ["apply", "-f", "-"];
    let config = |name: &str, more: &str| {
        format!("apiVersion: v1\nkind: ConfigMap\nmetadata:\n  name: {name}\n{more}")
    };
    refused(
        &apply,
        "apiVersion: v1\nkind: Nonsense\nmetadata:\n  name: x\n",
        "no matches for kind \"Nonsense\"",
    )?;
    refused(&apply, "kind: [", "error")?;
    refused(&apply, &config("a", "dato: {}\n"), "unknown field \"dato\"")?;
    refused(&apply, &config("Bad_Name", "data: {}\n"), "a lowercase RFC 1123 subdomain must consist of")?;
    refused(&["get", "pod", "nope"], "", "pods \"nope\" not found")?;
    refused(&["-n", "nowhere", "create", "configmap", "x"], "", "namespaces \"nowhere\" not found")?;
    cluster.kubectl(&["create", "deployment", "web", "--image=x"])?;
    let selector = r#"{"spec":{"selector":{"matchLabels":{"app":"other"}}}}"#;
    refused(&["patch", "deployment", "web", "-p", selector], "", "field is immutable")?;
    cluster.kubectl_with(&apply, &config("stale", "data: {a: b}\n"))?;
    let stale = cluster.kubectl(&["get", "configmap", "stale", "-o", "json"])?;
    cluster.kubectl(&["patch", "configmap", "stale", "-p", r#"{"data":{"a":"c"}}"#])?;
    refused(&["replace", "-f", "-"], &stale, "the object has been modified")?;
    let large = config("large", &format!("data:\n  a: {}\n", "x".repeat(3 * 1024 * 1024 + 1)));
    refused(&["create", "-f", "-"], &large, "too large")?;
    ensure!(cluster.get(&["configmap", "stale"])?["data"]["a"] == "c", "the last good write is there");
    Ok(())
}

fn server_side_apply_tells_who_owns_a_field(cluster: &Cluster) -> anyhow::Result<()> {
    let config = |value: &str| {
        format!("apiVersion: v1\nkind: ConfigMap\nmetadata:\n  name: shared\ndata:\n  a: \"{value}\"\n")
    };
    let apply = |manager: &str, value: &str, force: &str| {
        let manager = format!("--field-manager={manager}");
        cluster.kubectl_with(&["apply", "--server-side", &manager, force, "-f", "-"], &config(value))
    };
    apply("one", "1", "--force-conflicts=false")?;
    expect_error(apply("two", "2", "--force-conflicts=false"), "conflict with \"one\": .data.a")?;
    apply("two", "2", "--force-conflicts=true")?;
    ensure!(cluster.get(&["configmap", "shared"])?["data"]["a"] == "2");
    let same =
        cluster.kubectl_with(&["diff", "--server-side", "--field-manager=two", "-f", "-"], &config("2"))?;
    ensure!(same.is_empty(), "{same}");
    Ok(())
}
