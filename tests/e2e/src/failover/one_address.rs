//! The servers of a local cluster share a port, so the kubeconfig keeps working when any of them fails.

use std::{net::TcpStream, time::Instant};

use anyhow::{Context, ensure};
use harness::{Cluster, require, wait_for, wait_until};
use serde_json::json;

/// Number of test connections. With one of three servers dead, the probability that all of them avoid that
/// server by chance is about 1 in 3,000.
const CONNECTIONS: usize = 20;

#[test]
fn the_kubeconfig_works_whichever_server_is_dead_and_never_leads_to_one_without_a_majority()
-> anyhow::Result<()> {
    require!(Kubectl);
    let cluster = Cluster::up(3, 0)?;
    let url = cluster.status()?["url"].as_str().context("no URL")?.to_owned();
    let connect = || TcpStream::connect(url.trim_start_matches("https://"));
    let names = ["server-1", "server-2", "server-3"];
    for dead in names {
        cluster.kill(dead)?;
        let killed = Instant::now();
        let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": dead}}).to_string();
        wait_for("the kubeconfig works", || {
            cluster.kubectl_with(&["apply", "--server-side", "-f", "-"], &object)
        })?;
        eprintln!("the kubeconfig worked {:?} after {dead} was killed", killed.elapsed());
        let living: Vec<&str> = names.into_iter().filter(|name| *name != dead).collect();
        wait_for("the status lists the serving servers", || {
            let status = cluster.status()?;
            ensure!(status["answering"] == json!(living), "{status}");
            Ok(())
        })?;
        (0..CONNECTIONS).try_for_each(|_| connect().map(drop))?;
        cluster.again()?;
    }

    cluster.kill("server-1")?;
    cluster.kill("server-2")?;
    wait_until("the server that is alone leaves the port", || Ok(connect().is_err()))?;
    cluster.kubectl_at("kontiki-server-3", &["get", "--raw", "/livez"], None)?;
    cluster.again()?;
    wait_for("all answer again", || {
        let status = cluster.status()?;
        ensure!(status["answering"] == json!(names), "{status}");
        Ok(())
    })
}
