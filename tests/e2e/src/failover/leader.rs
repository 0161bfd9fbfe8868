//! Tests that kill or pause the leader.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use harness::{Cluster, require, wait_for, wait_for_value};
use jiff::Timestamp;

const HELLO: &str = include_str!("../../../../examples/hello.yaml");

#[test]
fn a_killed_leader_stops_no_rollout_and_no_container() -> anyhow::Result<()> {
    require!(Root, Kubectl);
    let cluster = Cluster::up(3, 2)?;
    cluster.apply(HELLO)?;
    cluster.kubectl(&["-n", "hello", "rollout", "status", "deployment/hello", "--timeout=120s"])?;
    cluster.apply(WITNESS)?;
    wait_for("the witness runs", || {
        let pod = cluster.get(&["pod", "witness"])?;
        ensure!(pod["status"]["phase"] == "Running", "{}", pod["status"]);
        Ok(())
    })?;
    let container = cluster.get(&["pod", "witness"])?["status"]["containerStatuses"][0].clone();

    let leader = wait_for("a server leads", || cluster.leader())?;
    let survivor = if leader == "server-1" { "kontiki-server-2" } else { "kontiki-server-1" };
    let at = |arguments: &[&str]| cluster.kubectl_at(survivor, arguments, None);
    at(&["create", "configmap", "acknowledged", "--from-literal=before=kill"])?;
    at(&["-n", "hello", "set", "image", "deployment/hello", "web=docker.io/library/kontiki-hello:2"])?;
    cluster.kill(&leader)?;
    let killed = Instant::now();
    // Use `apply` so that retries are idempotent. An attempt that timed out may still be committed, and then
    // every later `create` would fail.
    let after =
        r#"{"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "after"}, "data": {"a": "b"}}"#;
    wait_for("a survivor takes writes", || {
        cluster.kubectl_at(survivor, &["apply", "--server-side", "-f", "-"], Some(after))
    })?;
    eprintln!("writes resumed {:?} after the kill", killed.elapsed());
    ensure!(at(&["get", "configmap", "acknowledged", "-o", "jsonpath={.data.before}"])? == "kill");
    at(&["-n", "hello", "rollout", "status", "deployment/hello", "--timeout=120s"])?;
    eprintln!("the rollout finished {:?} after the kill", killed.elapsed());
    let images = at(&["-n", "hello", "get", "pods", "-o", "jsonpath={.items[*].spec.containers[0].image}"])?;
    ensure!(images.split(' ').filter(|image| image.ends_with("kontiki-hello:2")).count() >= 3, "{images}");

    cluster.again()?;
    wait_for("the killed server is back", || {
        let status = cluster.status()?;
        let servers = status["servers"].as_array().cloned().unwrap_or_default();
        ensure!(servers.iter().all(|server| server["ready"] == true), "{status}");
        Ok(())
    })?;
    let back = format!("kontiki-{leader}");
    ensure!(cluster.kubectl_at(&back, &["get", "configmap", "after", "-o", "name"], None)?.contains("after"));
    let now = cluster.get(&["pod", "witness"])?["status"]["containerStatuses"][0].clone();
    let same = now["containerID"] == container["containerID"] && now["restartCount"] == 0;
    ensure!(same, "{now}\n{}", last_words(&cluster));
    Ok(())
}

#[test]
fn a_paused_server_keeps_its_terms_and_a_killed_one_is_replaced_before_its_lease_expires()
-> anyhow::Result<()> {
    require!(Root, Kubectl);
    let cluster = Cluster::up(3, 0)?;
    let before = terms(&cluster)?;
    // Pause the server long enough for the store to elect another Raft leader.
    pause(&cluster, &before[0].server, Duration::from_secs(3))?;
    expect_same_terms(&cluster, &before)?;

    let old = wait_for("the Lease is held", || term(&cluster, LEASES[0]))?;
    cluster.kill(&old.server)?;
    let killed = Timestamp::now();
    let new = wait_for("another server leads", || {
        let new = term(&cluster, LEASES[0])?;
        ensure!(new.server != old.server, "{new:?}");
        Ok(new)
    })?;
    let delay = Duration::try_from(new.acquired.duration_since(killed)).unwrap_or_default();
    ensure!(delay < Duration::from_secs(7), "the takeover waited {delay:?} for the Lease to expire");
    let started = Instant::now();
    expect_controllers_work(&cluster, "after-kill")?;
    ensure!(started.elapsed() < Duration::from_secs(20), "the new leader waited for a periodic bookmark");
    Ok(())
}

#[test]
fn a_lone_server_keeps_its_terms_through_a_pause_longer_than_its_leases() -> anyhow::Result<()> {
    require!(Root, Kubectl);
    let cluster = Cluster::up(1, 0)?;
    let before = terms(&cluster)?;
    pause(&cluster, "server-1", Duration::from_secs(12))?;
    expect_same_terms(&cluster, &before)
}

const LEASES: [&str; 2] = ["kube-controller-manager", "kube-scheduler"];

#[derive(Debug)]
struct Term {
    server: String,
    acquired: Timestamp,
    renewed: Timestamp,
}

fn terms(cluster: &Cluster) -> anyhow::Result<Vec<Term>> {
    wait_for("both Leases are held", || LEASES.iter().map(|lease| term(cluster, lease)).collect())
}

fn term(cluster: &Cluster, lease: &str) -> anyhow::Result<Term> {
    let lease = cluster.get(&["-n", "kube-system", "lease", lease])?;
    let field = |name: &str| lease["spec"][name].as_str().with_context(|| format!("no {name}: {lease}"));
    let (server, _) = field("holderIdentity")?.split_once('_').context("the Lease has no holder")?;
    Ok(Term {
        server: server.to_owned(),
        acquired: field("acquireTime")?.parse()?,
        renewed: field("renewTime")?.parse()?,
    })
}

fn pause(cluster: &Cluster, server: &str, time: Duration) -> anyhow::Result<()> {
    let _frozen = cluster.freeze(&[server])?;
    std::thread::sleep(time);
    Ok(())
}

fn expect_same_terms(cluster: &Cluster, before: &[Term]) -> anyhow::Result<()> {
    let resumed = Timestamp::now();
    for (lease, before) in LEASES.iter().zip(before) {
        let after = wait_for("the Lease is renewed", || {
            let after = term(cluster, lease)?;
            ensure!(after.renewed > resumed, "{after:?}");
            Ok(after)
        })?;
        ensure!(after.acquired == before.acquired, "{lease}: {before:?} became {after:?}");
    }
    expect_controllers_work(cluster, "after-pause")
}

fn expect_controllers_work(cluster: &Cluster, namespace: &str) -> anyhow::Result<()> {
    let manifest = format!("{{apiVersion: v1, kind: Namespace, metadata: {{name: {namespace}}}}}");
    wait_for("the namespace is created", || cluster.apply(format!("---\n{manifest}")))?;
    wait_for("it gets its service account", || cluster.get(&["-n", namespace, "serviceaccount", "default"]))
        .map(drop)
}

#[test]
fn c7_a_server_without_its_peers_ends_its_watches_and_a_node_leaves_a_frozen_one() -> anyhow::Result<()> {
    require!(Root, Kubectl);
    let cluster = Cluster::up(3, 1)?;
    let at =
        |server: &str, arguments: &[&str]| cluster.kubectl_at(&format!("kontiki-{server}"), arguments, None);
    let version =
        at("server-1", &["get", "namespace", "default", "-o", "jsonpath={.metadata.resourceVersion}"])?;
    let watch = format!("/api/v1/namespaces?watch=1&allowWatchBookmarks=1&resourceVersion={version}");

    let (frozen, started) = (cluster.freeze(&["server-2", "server-3"])?, Instant::now());
    // A server that lost its quorum must end the watch well before its one-minute timeout. On a very busy
    // machine, the watch may arrive late enough to be rejected instead.
    match at("server-1", &["get", "--raw", &watch]) {
        Ok(events) => {
            ensure!(events.lines().last().is_some_and(|last| last.contains("BOOKMARK")), "{events}")
        }
        Err(refusal) => ensure!(refusal.to_string().contains("cut off"), "{refusal}"),
    }
    ensure!(started.elapsed() < Duration::from_secs(45), "the watch lasted {:?}", started.elapsed());
    ensure!(at("server-1", &["get", "--raw", "/readyz"]).is_err());
    at("server-1", &["get", "--raw", "/livez"])?;
    drop(frozen);

    // Freeze each server in turn, because the node's watches may be on any of them.
    for (victim, survivor) in [("server-1", "server-2"), ("server-2", "server-3"), ("server-3", "server-1")] {
        for server in [victim, survivor] {
            wait_for("the server is ready again", || at(server, &["get", "--raw", "/readyz"]))?;
        }
        let _frozen = cluster.freeze(&[victim])?;
        let pod = WITNESS.replace("witness", victim);
        wait_for("a pod is created", || {
            cluster.kubectl_at(&format!("kontiki-{survivor}"), &["apply", "-f", "-"], Some(&pod))
        })?;
        wait_for_value("it runs", "Running", || {
            at(survivor, &["get", "pod", victim, "-o", "jsonpath={.status.phase}"])
        })?;
    }
    Ok(())
}

/// Returns the previous and current logs of the `witness` pod.
fn last_words(cluster: &Cluster) -> String {
    let printed =
        [&["logs", "witness", "--previous"][..], &["logs", "witness"]].map(|words| cluster.kubectl(words));
    printed.map(|printed| printed.unwrap_or_else(|error| format!("{error:#}"))).join("\n")
}

const WITNESS: &str = "
apiVersion: v1
kind: Pod
metadata: {name: witness}
spec:
  containers:
  - {name: web, image: 'docker.io/library/kontiki-hello:1'}
";
