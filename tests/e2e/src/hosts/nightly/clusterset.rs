//! Runs examples/clusterset.yaml on three clusters with 40 ms of latency between them. Covers a temporary
//! partition of one cluster and a hub outage.

use std::{
    collections::BTreeSet,
    fs,
    time::{Duration, Instant},
};

use anyhow::{Context, ensure};
use harness::{
    build_hello, kontiki,
    process::{Signal, signal},
    require, wait_for, wait_for_value,
};
use serde_json::{Value, json};

use crate::hosts::{IMAGE, network::Network};

/// The name and host number of each cluster. The first is the hub.
const CLUSTERS: [(&str, u8); 3] = [("a", 1), ("b", 2), ("c", 3)];
/// The one-way delay per link. A round trip crosses four links.
const DELAY: Duration = Duration::from_millis(10);
const FAILOVER_MAX: Duration = Duration::from_secs(60);
const ERRORS_SECONDS_MAX: f64 = 10.0;
/// An observation period longer than the hub needs to declare a member cluster failed and to fail over.
const QUIET: Duration = Duration::from_secs(35);
/// Much longer than a member cluster needs to react to a change in its Work objects.
const WITHOUT_WORK: Duration = Duration::from_secs(5);
/// Prints a line per request: its start and end time in seconds, and the responding pod or `error`.
const CLIENT: &str = r#"exec 2>/dev/null; trap exit TERM; while sleep 0.2; do
    read begin _ </proc/uptime
    pod=$(timeout 1 wget -qO- http://web.shop.svc.clusterset.local/ | sed -n 's/^hostname: //p')
    read end _ </proc/uptime
    echo "$begin $end ${pod:-error}"
done"#;

/// A parsed line of the client's log.
#[derive(Debug)]
struct Request {
    begin: f64,
    end: f64,
    pod: Option<String>,
}

#[test]
fn an_application_outlives_a_cluster_and_the_hub() -> anyhow::Result<()> {
    require!(Root, Kubectl, WireGuard);
    let network = Network::with_delay(&CLUSTERS, DELAY)?;
    let story = [
        clusters_join,
        a_service_spans_all_clusters,
        a_cluster_is_cut_off_and_returns,
        the_hub_is_killed,
        only_an_order_deletes,
    ];
    story.into_iter().try_for_each(|step| step(&network)).inspect_err(|_| network.show_logs())?;
    ensure!(network.cables.iter().all(|cable| cable.greetings() == 0), "responses were sent unencrypted");
    Ok(())
}

fn clusters_join(network: &Network) -> anyhow::Result<()> {
    let image = build_hello(&kontiki()?, &network.path("images"), 1)?;
    for (name, number) in CLUSTERS {
        network.run(name, &format!("up --cluster-cidr 10.20{number}.0.0/16 --image {}", image.display()))?;
        let kubeconfig = fs::read_to_string(network.path(name).join("kubeconfig"))?;
        let kubeconfig = kubeconfig.replace("127.0.0.1", &format!("192.0.2.{number}"));
        fs::write(network.path(&format!("{name}.kubeconfig")), kubeconfig)?;
    }
    network.run("a", "clusterset init --name a")?;
    for name in ["b", "c"] {
        let token = network.run("a", "clusterset token")?;
        network.run(name, &format!("clusterset join 192.0.2.1 --token {token} --name {name}"))?;
    }
    Ok(())
}

fn a_service_spans_all_clusters(network: &Network) -> anyhow::Result<()> {
    let apply = format!("apply -f {}", crate::source("../../examples/clusterset.yaml").display());
    wait_for("the example is applied", || kubectl(network, "a", &apply))?;
    wait_for_shares(network, &[("a", 2), ("b", 2), ("c", 2)])?;
    wait_for_value("the hub shows the sum", "6", || {
        kubectl(network, "a", "get deployment web -o jsonpath={.status.readyReplicas}")
    })?;
    let container = json!({"name": "client", "image": IMAGE, "command": ["sh", "-c", CLIENT]});
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "client"}, "spec": {"containers": [container]}});
    let file = network.path("client.json");
    fs::write(&file, pod.to_string())?;
    for (name, _) in CLUSTERS {
        kubectl(network, name, &format!("create -f {}", file.display()))?;
    }
    CLUSTERS.into_iter().try_for_each(|(name, _)| wait_for_responses_from_all(network, name))
}

fn a_cluster_is_cut_off_and_returns(network: &Network) -> anyhow::Result<()> {
    let (pods_before, seen) = (ready_pods(network, "c")?, requests(network, "b")?.len());
    network.plug("c", false)?;
    let cut = Instant::now();
    wait_for_shares(network, &[("a", 3), ("b", 3)])?;
    let failover = cut.elapsed();
    ensure!(failover <= FAILOVER_MAX, "the share of c ran elsewhere only after {failover:?}");

    network.plug("c", true)?;
    wait_for_shares(network, &[("a", 2), ("b", 2), ("c", 2)])?;
    ensure!(ready_pods(network, "c")? == pods_before, "c has lost pods because it was out of reach");
    wait_for_responses_from_all(network, "b")?;

    let errors = errors(network, "b", seen)?;
    let seconds = errors.first().zip(errors.last()).map_or(0.0, |(first, last)| last.end - first.begin);
    eprintln!("failed over in {failover:?}; the client saw {} errors within {seconds:.1} s", errors.len());
    ensure!(seconds <= ERRORS_SECONDS_MAX, "errors for {seconds:.1} s: {errors:?}");
    Ok(())
}

fn the_hub_is_killed(network: &Network) -> anyhow::Result<()> {
    wait_for_responses_from_all(network, "c")?;
    let state = |name: &str| -> anyhow::Result<_> {
        let objects = "get deployments,services,serviceimports,endpointslices -o jsonpath={.items[*].metadata['uid','generation']}";
        Ok((ready_pods(network, name)?, kubectl(network, name, objects)?))
    };
    let members = || -> anyhow::Result<_> { Ok([state("b")?, state("c")?]) };
    let (before, of_hub) = (members()?, ready_pods(network, "a")?);
    let seen = [("b", requests(network, "b")?.len()), ("c", requests(network, "c")?.len())];
    let nothing_changes = || {
        let begin = Instant::now();
        while begin.elapsed() < QUIET {
            let now = members()?;
            ensure!(now == before, "{before:?} became {now:?}");
            std::thread::sleep(Duration::from_secs(2));
        }
        seen.into_iter().try_for_each(|(name, seen)| {
            let errors = errors(network, name, seen)?;
            ensure!(errors.is_empty(), "the client in {name} saw {errors:?}");
            Ok(())
        })
    };

    let status: Value = serde_json::from_str(&network.run("a", "status -o json")?)?;
    signal(serde_json::from_value(status["servers"][0]["pid"].clone())?, Signal::KILL)?;
    nothing_changes().context("without the hub")?;
    network.run("a", "up")?;
    nothing_changes().context("after the hub has returned")?;
    ensure!(ready_pods(network, "a")? == of_hub, "the hub's own pods have changed");
    Ok(())
}

fn only_an_order_deletes(network: &Network) -> anyhow::Result<()> {
    let state = || -> anyhow::Result<_> {
        let objects = "get deployment/web service/web -o jsonpath={.items[*].metadata.uid}";
        Ok((ready_pods(network, "b")?, kubectl(network, "b", objects)?))
    };
    let before = state()?;
    // The hub cluster recreates a deleted Work object immediately, so block that with a ResourceQuota.
    let quota = "-n clusterset-b create quota no-works --hard count/works.multicluster.kontiki.io=0";
    kubectl(network, "a", quota)?;
    wait_for("the quota is in force", || {
        let used = kubectl(network, "a", "-n clusterset-b get quota no-works -o jsonpath={.status.used}")?;
        used.contains("works").then_some(()).context(used)
    })?;
    kubectl(network, "a", "-n clusterset-b delete work shop.web")?;
    std::thread::sleep(WITHOUT_WORK);
    let works = kubectl(network, "a", "-n clusterset-b get works -o name")?;
    ensure!(!works.contains("shop.web"), "the Work has returned too early to show anything");
    kubectl(network, "a", "-n clusterset-b delete quota no-works")?;
    let work = "-n clusterset-b get work shop.web -o jsonpath={.status.deployments[0].readyReplicas}";
    wait_for_value("b has applied the new Work", "2", || kubectl(network, "a", work))?;
    let after = state()?;
    ensure!(after == before, "without its Work, {before:?} became {after:?}");

    kubectl(network, "a", "delete placement web --wait=false")?;
    wait_for_shares(network, &[("a", 6), ("b", 0), ("c", 0)])?;
    wait_for("the Placement, its Works and its objects are gone", || {
        let placed = "get deployments,services,serviceexports -l multicluster.kontiki.io/placed -o json";
        for (cluster, list) in [("a", "get placements,works -A -o json"), ("b", placed), ("c", placed)] {
            let left: Value = serde_json::from_str(&kubectl(network, cluster, list)?)?;
            ensure!(left["items"] == json!([]), "{cluster} has {left}");
        }
        Ok(())
    })
}

fn kubectl(network: &Network, cluster: &str, arguments: &str) -> anyhow::Result<String> {
    let kubeconfig = network.path(&format!("{cluster}.kubeconfig"));
    network.kubectl(&format!("--kubeconfig {} -n shop {arguments}", kubeconfig.display()))
}

/// The names of the application's pods that are ready and not being deleted.
fn ready_pods(network: &Network, cluster: &str) -> anyhow::Result<BTreeSet<String>> {
    let list: Value = serde_json::from_str(&kubectl(network, cluster, "get pods -l app=web -o json")?)?;
    let is_ready = |pod: &&Value| {
        pod["status"]["containerStatuses"][0]["ready"] == true
            && pod["metadata"]["deletionTimestamp"].is_null()
    };
    let pods = list["items"].as_array().into_iter().flatten().filter(is_ready);
    Ok(pods.filter_map(|pod| pod["metadata"]["name"].as_str()).map(str::to_owned).collect())
}

fn wait_for_shares(network: &Network, shares: &[(&str, usize)]) -> anyhow::Result<()> {
    wait_for(&format!("the ready pods are {shares:?}"), || {
        shares.iter().try_for_each(|(cluster, share)| {
            let pods = ready_pods(network, cluster)?;
            ensure!(pods.len() == *share, "{cluster} has {pods:?}");
            Ok(())
        })
    })
}

/// Waits until the client in a cluster has received new responses from every pod of every cluster.
fn wait_for_responses_from_all(network: &Network, client: &str) -> anyhow::Result<()> {
    let seen = wait_for("the client runs", || requests(network, client))?.len();
    let mut pods = BTreeSet::new();
    for (name, _) in CLUSTERS {
        pods.extend(ready_pods(network, name)?);
    }
    wait_for(&format!("the client in {client} has answers from all"), || {
        let responders =
            requests(network, client)?.into_iter().skip(seen).filter_map(|request| request.pod).collect();
        ensure!(pods.is_subset(&responders), "{responders:?} of {pods:?}");
        Ok(())
    })
}

/// Returns the failed requests from a cluster's client, skipping the first `seen` requests.
fn errors(network: &Network, cluster: &str, seen: usize) -> anyhow::Result<Vec<Request>> {
    let requests = requests(network, cluster)?;
    ensure!(requests.len() > seen, "the client in {cluster} has stopped");
    Ok(requests.into_iter().skip(seen).filter(|request| request.pod.is_none()).collect())
}

fn requests(network: &Network, cluster: &str) -> anyhow::Result<Vec<Request>> {
    let parse = |line: &str| {
        let words: Vec<&str> = line.split(' ').collect();
        let [begin, end, pod] = words[..] else { anyhow::bail!("the client says {line:?}") };
        Ok(Request {
            begin: begin.parse()?,
            end: end.parse()?,
            pod: (pod != "error").then(|| pod.to_owned()),
        })
    };
    kubectl(network, cluster, "logs client")?.lines().map(parse).collect()
}
