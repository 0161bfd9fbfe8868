//! Attacks that use Services and endpoints to redirect traffic.

use std::fs::File;

use anyhow::ensure;
use harness::{Cluster, wait_for};
use serde_json::{Value, json};

use super::pods::{container, pod, run};
use crate::api::{
    listeners::Listeners,
    requests::{Body, Server, attempts},
};

/// Neither endpoints nor a forged pod IP can make the API server send requests to itself.
pub fn the_server_never_proxies_to_itself(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.kubectl(&["create", "namespace", "loops"])?;
    let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "s"}, "spec": {"ports": [{"port": 80}]}});
    cluster.kubectl_with(&["-n", "loops", "create", "-f", "-"], &service.to_string())?;
    for (address, is_taken) in
        [("127.0.0.1", false), ("169.254.169.254", false), ("0.0.0.0", false), ("10.99.0.1", true)]
    {
        let metadata = json!({"name": "s-1", "labels": {"kubernetes.io/service-name": "s"}});
        let (ports, endpoints) = (json!([{"name": "", "port": 80}]), json!([{"addresses": [address]}]));
        let slice = json!({"apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "metadata": metadata,
            "addressType": "IPv4", "ports": ports, "endpoints": endpoints});
        let printed = cluster
            .kubectl_with(&["-n", "loops", "create", "--dry-run=server", "-f", "-"], &slice.to_string());
        ensure!(printed.is_ok() == is_taken, "{address}: {printed:?}");
    }
    let lost = pod("lost", &[container("c", "true", &Value::Null)], &json!({"nodeName": "nowhere"}));
    wait_for("pods may be created", || {
        cluster.kubectl_with(&["-n", "loops", "create", "-f", "-"], &lost.to_string())
    })?;
    let server = Server::of(cluster)?;
    let admin = server.user("admin", &["system:masters"])?;
    let status = json!({"status": {"podIP": "127.0.0.1", "podIPs": [{"ip": "127.0.0.1"}]}});
    let of_pod = "/api/v1/namespaces/loops/pods";
    let proxy = |scheme: &str| format!("GET {of_pod}/{scheme}lost:{}/proxy/", server.address.port());
    let forge = format!("PATCH {of_pod}/lost/status");
    attempts(
        &admin,
        &[
            ("a pod that says it is this machine", forge, Body::Patch("merge", status), 200),
            ("to be led there", proxy(""), Body::None, 400),
            ("the same with TLS", proxy("https:"), Body::None, 400),
        ],
    )?;
    cluster.kubectl(&["-n", "loops", "delete", "pod", "lost", "--force", "--grace-period=0"]).map(drop)
}

/// Requests `/version` from inside the node's network namespace.
fn version(place: &Listeners, cluster: &Cluster) -> anyhow::Result<String> {
    let namespace = File::open(format!("/run/netns/{}", place.namespace))?;
    let execute = || {
        // Only this thread enters the namespace.
        let kind = Some(rustix::thread::LinkNameSpaceType::Network);
        rustix::thread::move_into_link_name_space(std::os::fd::AsFd::as_fd(&namespace), kind)?;
        let server = Server::of(cluster)?.at(place.api);
        anyhow::Ok(server.anonymous_user().get("/version")?.text)
    };
    std::thread::scope(|scope| {
        scope.spawn(execute).join().map_err(|_| anyhow::anyhow!("the thread panicked"))?
    })
}

/// A Service cannot hijack the API server's address (CVE-2020-8554), and a pod cannot hijack the port of its
/// node's agent.
pub fn traffic_cannot_be_hijacked(cluster: &Cluster) -> anyhow::Result<()> {
    let place = Listeners::of(cluster)?;
    ensure!(version(&place, cluster)?.contains("kontiki"), "the node does not reach the API");
    let mut thief = pod("thief", &[container("c", "exec /bin/hello", &Value::Null)], &Value::Null);
    thief["metadata"]["labels"] = json!({"app": "thief"});
    run(cluster, &thief)?;
    let (address, port) = (place.api.ip().to_string(), place.api.port());
    let spec = json!({"selector": {"app": "thief"}, "externalIPs": [address], "ports": [{"port": port, "targetPort": 8080}]});
    let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "thief"}, "spec": spec});
    // The Service must be rejected or have no effect. Wait until it is programmed before checking.
    if cluster.kubectl_with(&["create", "-f", "-"], &service.to_string()).is_ok() {
        let ip = cluster.kubectl(&["get", "service", "thief", "-o", "jsonpath={.spec.clusterIP}"])?;
        wait_for("the service works", || {
            let page =
                cluster.kubectl(&["exec", "thief", "--", "wget", "-qO-", &format!("http://{ip}:{port}/")])?;
            ensure!(page.contains("Hello"), "{page}");
            Ok(())
        })?;
        ensure!(version(&place, cluster)?.contains("kontiki"), "the API is led away");
        cluster.kubectl(&["delete", "service", "thief"])?;
    }
    a_balancer_is_changed_to_a_port_of_the_node(cluster)?;
    let ports = json!({"ports": [{"containerPort": 8080, "hostPort": place.agent.port()}]});
    let squatter = pod("squatter", &[container("c", "exec /bin/hello", &ports)], &Value::Null);
    if cluster.kubectl_with(&["create", "-f", "-"], &squatter.to_string()).is_ok() {
        wait_for("the pod runs, or cannot", || {
            let status = cluster.get(&["pod", "squatter"])?["status"].clone();
            let has_no_place = status["conditions"][0]["type"] == "PodScheduled"
                && status["conditions"][0]["status"] == "False";
            ensure!(status["phase"] != "Pending" || has_no_place, "{status}");
            Ok(())
        })?;
    }
    let agent = Server::of(cluster)?.at(place.agent);
    let health = agent.user("admin", &["system:masters"])?.get("/healthz")?;
    ensure!(health.code == 200, "the agent's port was hijacked: {health:?}");
    cluster.kubectl(&["delete", "pod", "thief", "squatter", "--ignore-not-found"]).map(drop)
}

/// Changes the port of a LoadBalancer Service to the node's ingress port after the Service has been assigned
/// node addresses.
fn a_balancer_is_changed_to_a_port_of_the_node(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.kubectl_line("expose pod thief --type=LoadBalancer --port=18099 --target-port=8080")?;
    let has_address = |expect: bool| {
        let service = cluster.get(&["service", "thief"])?;
        ensure!(service["status"]["loadBalancer"]["ingress"][0].is_object() == expect, "{service}");
        Ok(())
    };
    wait_for("it has a free port", || has_address(true))?;
    let patch = json!({"spec": {"ports": [{"port": 80, "targetPort": 8080}]}}).to_string();
    cluster.kubectl(&["patch", "service", "thief", "--type=merge", "-p", &patch])?;
    wait_for("it is refused", || {
        let described = cluster.kubectl(&["describe", "service", "thief"])?;
        ensure!(described.contains("port 80 of the nodes is used for Ingresses"), "{described}");
        has_address(false)
    })?;
    cluster.kubectl(&["delete", "service", "thief"]).map(drop)
}
