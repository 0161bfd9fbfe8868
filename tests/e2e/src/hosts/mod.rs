//! Three servers and three nodes on separate hosts join with only an address and a token, as
//! docs/operations.md describes.

mod cable;
pub mod network;
mod outages;

mod nightly {
    mod clusterset;
}

use std::{fs, time::Instant};

use anyhow::{Context, ensure};
use harness::{build_hello, kontiki, require, wait_for, wait_for_value, wait_until};
use serde_json::json;

use self::network::{Network, processes_named};

const SERVERS: [(&str, u8); 3] = [("s1", 1), ("s2", 2), ("s3", 3)];
const NODES: [(&str, u8); 3] = [("n1", 11), ("n2", 12), ("n3", 13)];
const VIRTUAL_IP: &str = "192.0.2.100";
const IMAGE: &str = "docker.io/library/kontiki-hello:1";

#[test]
fn machines_join_with_one_line_outlive_any_server_and_leave_with_one_line() -> anyhow::Result<()> {
    require!(Root, Kubectl);
    let mut network = Network::new(&[SERVERS, NODES].concat())?;
    let story = [
        servers_join,
        nodes_join,
        outages::an_agent_is_killed_and_no_query_fails,
        outages::a_node_is_unplugged_and_leaves_the_endpoints,
        a_server_is_killed,
        a_server_is_cut_off,
        machines_leave,
    ];
    story.into_iter().try_for_each(|step| step(&mut network)).inspect_err(|_| network.show_logs())
}

fn servers_join(network: &mut Network) -> anyhow::Result<()> {
    network.start("s1", &format!("server --name s1 --advertise 192.0.2.1 --virtual-ip {VIRTUAL_IP}"))?;
    let token = wait_for("the first server serves", || network.run("s1", "token create --server"))?;
    for name in ["s2", "s3"] {
        network.start(name, &format!("server --name {name} --join {VIRTUAL_IP} --token {token}"))?;
    }
    let kubeconfig = network.run("s1", &format!("kubeconfig --api-server https://{VIRTUAL_IP}:6443"))?;
    fs::write(network.path("kubeconfig"), kubeconfig)?;
    wait_for_servers(network, &["s1", "s2", "s3"])
}

/// Joins the nodes through the first server only, which is killed later.
fn nodes_join(network: &mut Network) -> anyhow::Result<()> {
    let token = wait_for("a server that has joined makes a token", || network.run("s3", "token create"))?;
    let images = network.path("images");
    build_hello(&kontiki()?, &images, 1)?;
    for (name, _) in NODES {
        // The nodes share the host's cgroups and its disk, which may be nearly full.
        let instance = format!("test-{}-{name}", std::process::id());
        let config = json!({"instance": instance, "imageDirs": [images], "evictionHard": {}});
        let file = network.path(&format!("{name}.json"));
        fs::write(&file, config.to_string())?;
        network.start(
            name,
            &format!("agent --config {} --name {name} --join 192.0.2.1 --token {token}", file.display()),
        )?;
    }
    wait_for("the nodes are ready", || {
        network.kubectl("wait --for=condition=Ready --timeout=5s node/n1 node/n2 node/n3")
    })?;
    wait_for("the token is revoked", || network.run("s2", &format!("token delete {token}")))?;
    run_pod(network, "before")?;
    let thief =
        network.kubectl(&format!("expose pod before --port 6443 --external-ip {VIRTUAL_IP} --selector a=b"));
    ensure!(
        format!("{thief:?}").contains("the API server listens on port"),
        "a Service takes the address: {thief:?}"
    );
    Ok(())
}

fn a_server_is_killed(network: &mut Network) -> anyhow::Result<()> {
    wait_for_voters(network, 3)?;
    network.kill("s1")?;
    time_a_write(network, "s1 was killed")?;
    wait_for_servers(network, &["s2", "s3"])?;
    // A node restarts without a token, and without the server that it joined through.
    network.kill("n1")?;
    network.start("n1", &format!("agent --config {}", network.path("n1.json").display()))?;
    run_pod(network, "after")?;
    // Connect ten times. If the dead server were still one of the Service's three endpoints, all ten
    // connections would avoid it only once in sixty runs.
    wait_for("a pod reaches the API", || {
        (0..10).try_for_each(|_| {
            network.kubectl("exec after -- busybox nc -w 2 10.96.0.1 443 -e true").map(drop)
        })
    })?;
    network.start("s1", &format!("server --name s1 --advertise 192.0.2.1 --virtual-ip {VIRTUAL_IP}"))?;
    wait_for_servers(network, &["s1", "s2", "s3"])
}

fn a_server_is_cut_off(network: &mut Network) -> anyhow::Result<()> {
    let has_it = |name: &str| network.ip(name, "-br addr").is_ok_and(|all| all.contains(VIRTUAL_IP));
    let holder = wait_for("one server has the address", || {
        let holders: Vec<&str> = SERVERS.iter().map(|(name, _)| *name).filter(|name| has_it(name)).collect();
        ensure!(holders.len() == 1, "{holders:?}");
        Ok(holders[0])
    })?;
    network.plug(holder, false)?;
    time_a_write(network, &format!("{holder} was cut off"))?;
    wait_until("the server that is alone gives the address up", || Ok(!has_it(holder)))?;
    network.plug(holder, true)?;
    wait_for_servers(network, &["s1", "s2", "s3"])
}

fn machines_leave(network: &mut Network) -> anyhow::Result<()> {
    network.run("n1", "leave")?;
    wait_for("the agent has ended", || network.has_ended("n1"))?;
    let nodes = wait_for("the nodes are listed", || network.kubectl("get nodes -o name"))?;
    ensure!(nodes == "node/n2\nnode/n3", "{nodes}");
    let links = network.ip("n1", "-br link")?;
    ensure!(!links.contains("kv"), "a pod is left: {links}");
    ensure!(processes_named("n1", "kontiki-dns")?.is_empty(), "cluster DNS is left");

    wait_for_voters(network, 3)?;
    // Retry: the request fails while the store has no leader, and the response may be lost when the server
    // exits.
    wait_for("the server leaves", || {
        network.run("s1", "leave").map(drop).or_else(|why| network.has_ended("s1").context(why))
    })?;
    wait_for("the server has ended", || network.has_ended("s1"))?;
    wait_for_voters(network, 2)?;
    // A server that has joined restarts without a token.
    network.kill("s2")?;
    network.start("s2", "server")?;
    time_a_write(network, "one of two servers was started again")?;
    wait_for_servers(network, &["s2", "s3"])
}

/// Runs a pod on n1 and reads its log, which requires that the server trusts the node's certificate.
fn run_pod(network: &Network, name: &str) -> anyhow::Result<()> {
    let spec = json!({"nodeName": "n1", "containers": [{"name": "web", "image": IMAGE}]});
    let file = network.path("pod.json");
    fs::write(
        &file,
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}).to_string(),
    )?;
    wait_for("the pod is created", || {
        network.kubectl(&format!("apply --server-side -f {}", file.display()))
    })?;
    wait_for("the pod runs", || {
        network.kubectl(&format!("wait --for=condition=Ready --timeout=5s pod/{name}"))
    })?;
    wait_for("its log is read", || network.kubectl(&format!("logs {name}"))).map(drop)
}

fn time_a_write(network: &Network, after: &str) -> anyhow::Result<()> {
    let begin = Instant::now();
    let write = format!("annotate --overwrite namespace default after={}", after.replace(' ', "-"));
    wait_for("the virtual address takes a write", || network.kubectl(&write))?;
    eprintln!("the virtual address took a write {:?} after {after}", begin.elapsed());
    Ok(())
}

/// Waits until the endpoints of the `kubernetes` Service are exactly these servers.
fn wait_for_servers(network: &Network, names: &[&str]) -> anyhow::Result<()> {
    let named = SERVERS.iter().filter(|(name, _)| names.contains(name));
    let addresses: Vec<String> = named.map(|(_, host)| format!("192.0.2.{host}")).collect();
    wait_for_value(&format!("the servers are {names:?}"), addresses.join(" "), || {
        network.kubectl("get endpointslice kubernetes -o jsonpath={.endpoints[*].addresses[0]}")
    })
}

/// Waits for `count` voters. A joining server is a learner until it has caught up.
pub fn wait_for_voters(network: &Network, count: usize) -> anyhow::Result<()> {
    wait_for(&format!("{count} servers vote"), || {
        let listed: serde_json::Value =
            serde_json::from_str(&network.kubectl("get --raw /kontiki/servers")?)?;
        let servers = listed["servers"].as_array().context("no list")?;
        ensure!(servers.len() == count && servers.iter().all(|server| server["votes"] == true), "{listed}");
        Ok(())
    })
}
