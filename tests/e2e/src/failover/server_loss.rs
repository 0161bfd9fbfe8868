//! Killed, hung and isolated servers: acknowledged writes survive, and a server without quorum reports it.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use harness::{
    Cluster, Frozen,
    process::{Signal, kill, signal},
    require, wait_for, wait_for_value,
};

/// Maximum time for a request to fail without quorum.
const REFUSAL: Duration = Duration::from_secs(20);

/// Returns each server's name (also its kubeconfig context) and PID, with the leader first.
fn servers(cluster: &Cluster) -> anyhow::Result<Vec<(String, u32)>> {
    let servers = wait_for("a server leads", || {
        let status = cluster.status()?;
        let mut servers = status["servers"].as_array().cloned().unwrap_or_default();
        servers.sort_by_key(|server| server["leader"] != true);
        ensure!(servers[0]["leader"] == true, "no leader: {status}");
        Ok(servers)
    })?;
    let one = |server: &serde_json::Value| {
        let name = server["name"].as_str().context("no name")?;
        let context = format!("kontiki-{name}");
        Ok((context, server["pid"].as_u64().context("does not run")?.try_into()?))
    };
    servers.iter().map(one).collect()
}

/// Builds a manifest of numbered ConfigMaps, so that one kubectl call performs many writes.
fn batch(numbers: std::ops::Range<usize>) -> String {
    let one = |n| format!("---\napiVersion: v1\nkind: ConfigMap\nmetadata:\n  name: written-{n}\n");
    numbers.map(one).collect()
}

fn count(cluster: &Cluster, context: &str) -> anyhow::Result<usize> {
    let names = cluster.kubectl_at(context, &["get", "configmaps", "-o", "name"], None)?;
    Ok(names.lines().filter(|name| name.starts_with("configmap/written-")).count())
}

#[test]
fn killing_all_servers_at_once_loses_nothing_acknowledged() -> anyhow::Result<()> {
    require!(Kubectl);
    let cluster = Cluster::up(3, 0)?;
    let created = cluster.kubectl_with(&["create", "-f", "-"], &batch(0..200))?;
    ensure!(created.lines().count() == 200, "{created}");
    let pids: Vec<u32> = servers(&cluster)?.into_iter().map(|(_, pid)| pid).collect();
    kill(&pids)?;
    let killed = Instant::now();
    cluster.again()?;
    eprintln!("serving again {:?} after the kill", killed.elapsed());
    for (context, _) in servers(&cluster)? {
        let has = count(&cluster, &context)?;
        ensure!(has == 200, "{context} has {has} of 200");
    }
    Ok(())
}

#[test]
fn a_killed_follower_fails_no_write() -> anyhow::Result<()> {
    require!(Kubectl);
    let cluster = Cluster::up(3, 0)?;
    let all = servers(&cluster)?;
    let (leader, follower) = (&all[0].0, all[1].1);
    cluster.kubectl_at(leader, &["create", "-f", "-"], Some(&batch(0..20)))?;
    signal(follower, Signal::KILL)?;
    cluster.kubectl_at(leader, &["create", "-f", "-"], Some(&batch(20..60)))?;
    cluster.again()?;
    wait_for_value("the killed follower has caught up", 60, || count(&cluster, &all[1].0))
}

#[test]
fn a_leader_that_hangs_is_replaced_and_does_no_harm_when_it_wakes() -> anyhow::Result<()> {
    require!(Kubectl);
    let cluster = Cluster::up(3, 0)?;
    let all = servers(&cluster)?;
    let survivor = all[1].0.as_str();
    cluster.kubectl_at(survivor, &["create", "-f", "-"], Some(&batch(0..10)))?;
    let hung = Frozen::new(vec![all[0].1])?;
    let begin = Instant::now();
    wait_for("the others take writes", || {
        cluster.kubectl_at(survivor, &["apply", "-f", "-"], Some(&batch(10..20)))
    })?;
    eprintln!("writes resumed {:?} after the leader hung", begin.elapsed());
    // Only the controllers create a namespace's default service account, so this shows that they are running.
    cluster.kubectl_at(survivor, &["create", "namespace", "meanwhile"], None)?;
    let account = ["-n", "meanwhile", "get", "serviceaccount", "default"];
    wait_for("the controllers work elsewhere", || cluster.kubectl_at(survivor, &account, None))?;
    drop(hung);
    wait_for_value("the woken server has what it missed", 20, || count(&cluster, &all[0].0))?;
    cluster.kubectl_at(&all[0].0, &["create", "-f", "-"], Some(&batch(20..30)))?;
    ensure!(count(&cluster, survivor)? == 30);
    Ok(())
}

#[test]
fn without_a_majority_a_server_is_not_ready_and_writes_fail_in_time() -> anyhow::Result<()> {
    require!(Kubectl);
    let cluster = Cluster::up(3, 0)?;
    let all = servers(&cluster)?;
    let alone = all[0].0.as_str();
    cluster.kubectl_at(alone, &["create", "-f", "-"], Some(&batch(0..10)))?;
    let hung = Frozen::new(vec![all[1].1, all[2].1])?;
    let begin = Instant::now();
    let refusal = cluster.kubectl_at(alone, &["create", "configmap", "alone"], None);
    let after = begin.elapsed();
    eprintln!("refused after {after:?}: {refusal:?}");
    ensure!(refusal.is_err() && after < REFUSAL, "{refusal:?} after {after:?}");
    ensure!(cluster.kubectl_at(alone, &["get", "--raw", "/livez"], None).is_ok(), "it is alive all the same");
    wait_for("the server says that it is not ready", || {
        let ready = cluster.kubectl_at(alone, &["get", "--raw", "/readyz"], None);
        ensure!(ready.is_err(), "it says {ready:?}");
        Ok(())
    })?;
    drop(hung);
    wait_for("writes work again", || cluster.kubectl_at(alone, &["apply", "-f", "-"], Some(&batch(10..20))))?;
    ensure!(count(&cluster, alone)? == 20);
    Ok(())
}
