//! IPv6-only and dual-stack clusters with two nodes: pod addresses, Services, DNS and network policies.

use std::{
    io::{Read, Write},
    net::{IpAddr, SocketAddr, TcpStream},
    time::Duration,
};

use anyhow::{Context, ensure};
use harness::{
    Cluster,
    process::{Signal, signal},
    require, wait_for,
};
use serde_json::{Value, json};

/// Tests a dual-stack and an IPv6-only cluster one after the other, because clusters that start concurrently
/// would pick the same free CIDRs.
#[test]
fn a_cluster_has_both_families_or_ipv6_alone() -> anyhow::Result<()> {
    check("10.231.0.0/16,fd00:10:231::/56", &["IPv4", "IPv6"]).context("with both families")?;
    check("fd00:10:232::/56", &["IPv6"]).context("with IPv6 alone")
}

fn check(cluster_cidr: &str, families: &[&str]) -> anyhow::Result<()> {
    require!(Root, Kubectl, Ipv6);
    let cluster = Cluster::up_with(1, 2, &["--cluster-cidr", cluster_cidr])?;
    for (name, node) in [("web", "node-1"), ("friend", "node-2"), ("stranger", "node-2")] {
        let container = json!({"name": "c", "image": "docker.io/library/kontiki-hello:1",
            "ports": [{"name": "http", "containerPort": 8080}]});
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"app": name}},
            "spec": {"nodeName": node, "containers": [container]}});
        wait_for("the namespace takes pods", || cluster.apply(&pod))?;
    }
    cluster.apply(
        json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "web"}, "spec": {"type": "NodePort",
        "ipFamilyPolicy": "PreferDualStack", "selector": {"app": "web"}, "ports": [{"port": 80, "targetPort": "http", "nodePort": 30080}]}}),
    )?;
    cluster.kubectl(&["wait", "--for=condition=Ready", "pods", "--all", "--timeout=120s"])?;

    let addresses = |object: &str, path: &str| -> anyhow::Result<Vec<String>> {
        let found = cluster.kubectl(&["get", object, "-o", &format!("jsonpath={{{path}}}")])?;
        let found: Vec<String> = found.split_whitespace().map(str::to_owned).collect();
        let of: Vec<_> = found.iter().map(|ip| if ip.contains(':') { "IPv6" } else { "IPv4" }).collect();
        ensure!(of == families, "{path} of {object} is {found:?}");
        Ok(found)
    };
    let pod = addresses("pod/web", ".status.podIPs[*].ip")?;
    let service = addresses("service/web", ".spec.clusterIPs[*]")?;
    let node = addresses("node/node-2", r#".status.addresses[?(@.type=="InternalIP")].address"#)?;
    ensure!(addresses("pod/friend", ".status.hostIPs[*].ip")? == node);

    let exec = |pod: &str, command: &str| cluster.kubectl(&["exec", pod, "--", "sh", "-c", command]);
    let fetch = |pod: &str, host: &str, port: u16| {
        let host = if host.contains(':') { format!("[{host}]") } else { host.to_owned() };
        exec(pod, &format!("timeout 2 wget -qO- http://{host}:{port}/ || echo no answer"))
    };
    let expect = |pod: &str, host: &str, port: u16, text: &str| {
        wait_for(&format!("{pod} gets {text:?} from {host} port {port}"), || {
            fetch(pod, host, port)?.contains(text).then_some(()).context("not yet")
        })
    };
    for (hosts, port) in [(&pod, 8080), (&service, 80), (&node, 30080), (&vec!["web".to_owned()], 80)] {
        hosts.iter().try_for_each(|host| expect("stranger", host, port, "Hello from Kontiki"))?;
    }
    for address in &service {
        let kind = if address.contains(':') { "AAAA" } else { "A" };
        let found = exec(
            "friend",
            &format!("nslookup -type={kind} web.default.svc.cluster.local; nslookup {address}"),
        )?;
        ensure!(
            found.contains(&format!("Address: {address}")) && found.contains("name = web.default.svc"),
            "{found}"
        );
    }
    wait_for("pods reach the API", || exec("friend", "timeout 2 nc $KUBERNETES_SERVICE_HOST 443 -e true"))?;

    // To enforce the policy, the node that runs `web` must learn about a pod on the other node, without any
    // extra role binding.
    let from = json!([{"podSelector": {"matchLabels": {"app": "friend"}}}]);
    cluster.apply(
        json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": "web"},
        "spec": {"podSelector": {"matchLabels": {"app": "web"}}, "ingress": [{"from": from, "ports": [{"port": "http"}]}]}}),
    )?;
    for address in &service {
        expect("stranger", address, 80, "no answer")?;
        expect("friend", address, 80, "Hello from Kontiki")?;
    }
    let nodes = [addresses("node/node-1", r#".status.addresses[?(@.type=="InternalIP")].address"#)?, node];
    let nodes = nodes.map(|addresses| addresses[0].clone());
    check_ingress_proxy(&cluster, &nodes)?;

    // A pod could bypass an egress policy through the ingress proxy, so the policy must also block
    // connections to the proxy on the pod's own node.
    expect("stranger", &nodes[1], 80, "Hello from Kontiki")?;
    cluster.apply(
        json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": "stay"},
        "spec": {"podSelector": {"matchLabels": {"app": "stranger"}}, "policyTypes": ["Egress"]}}),
    )?;
    expect("stranger", &nodes[1], 80, "no answer")?;
    expect("friend", &nodes[1], 80, "Hello from Kontiki")?;
    check_node_source(&cluster, nodes[1].parse()?)
}

/// Checks that a node port's traffic reaches the pod `web` on another node with the address of `node`.
fn check_node_source(cluster: &Cluster, node: IpAddr) -> anyhow::Result<()> {
    let cidr = format!("{node}/{}", if node.is_ipv4() { 32 } else { 128 });
    cluster.apply(
        json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": "node"},
        "spec": {"podSelector": {"matchLabels": {"app": "web"}}, "ingress": [{"from": [{"ipBlock": {"cidr": cidr}}]}]}}),
    )?;
    wait_for("a policy that allows a node admits the clients of its node port", || {
        TcpStream::connect_timeout(&SocketAddr::new(node, 30080), Duration::from_secs(2))?;
        Ok(())
    })
}

/// Tests the ingress proxy. On entry, the pod `web` must have a NetworkPolicy that does not yet allow traffic
/// from the proxy.
fn check_ingress_proxy(cluster: &Cluster, nodes: &[String; 2]) -> anyhow::Result<()> {
    let ingress = |namespace: &str, host: Option<&str>, annotations: Value| {
        let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
        let rule = json!({"host": host, "http": {"paths": [{"path": "/", "pathType": "Prefix", "backend": backend}]}});
        cluster.apply(json!({"apiVersion": "networking.k8s.io/v1", "kind": "Ingress",
            "metadata": {"namespace": namespace, "name": "web", "annotations": annotations}, "spec": {"rules": [rule]}}))
    };
    let expect = |host: &str, code: &str| {
        nodes.iter().try_for_each(|node| {
            wait_for(&format!("{node} answers {code} for {host}"), || {
                let (mut stream, mut response) = (TcpStream::connect((node.as_str(), 80))?, String::new());
                stream.set_read_timeout(Some(harness::WAIT_TIMEOUT))?;
                write!(stream, "GET / HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n")?;
                stream.read_to_string(&mut response)?;
                ensure!(response.starts_with(&format!("HTTP/1.1 {code}")), "{response}");
                Ok(())
            })
        })
    };
    let soon = json!({"kontiki.io/proxy-connect-timeout": "1"});
    ingress("default", None, soon.clone())?;
    expect("site", "504")?;
    let proxy = json!({"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "kube-system"}},
        "podSelector": {"matchLabels": {"app.kubernetes.io/name": "kontiki-ingress"}}});
    cluster.apply(
        json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": "proxy"},
        "spec": {"podSelector": {"matchLabels": {"app": "web"}}, "ingress": [{"from": [proxy]}]}}),
    )?;
    expect("site", "200")?;

    // Another namespace cannot bypass the NetworkPolicy by sending its traffic through the ingress proxy.
    cluster.kubectl(&["create", "namespace", "other"])?;
    cluster.kubectl_line("-n other create service externalname web --external-name=web.default.svc")?;
    ingress("other", Some("other"), soon)?;
    expect("other", "504")?;

    let data = cluster.data_dir().join("agents/node-1");
    let pid = || -> anyhow::Result<String> {
        let log = std::fs::read_to_string(data.join("log"))?;
        let last = log.rsplit_once("the ingress proxy is running pid=").context("no proxy has started")?.1;
        Ok(last.chars().take_while(char::is_ascii_digit).collect())
    };
    let first = pid()?;
    let status = std::fs::read_to_string(format!("/proc/{first}/status"))?;
    ensure!(
        status.contains("Uid:\t60580\t60580\t60580") && status.contains("CapPrm:\t0000000000000400"),
        "{status}"
    );
    ensure!(std::fs::read_to_string(format!("/proc/{first}/cgroup"))?.contains(".ingress"));
    cluster.kill("node-1")?;
    expect("site", "200")?;
    cluster.again()?;
    cluster.kubectl(&["-n", "other", "delete", "ingress", "web"])?;
    expect("other", "200")?;
    ensure!(pid()? == first, "the proxy was not taken over");
    signal(first.parse()?, Signal::KILL)?;
    wait_for("another proxy", || (pid()? != first).then_some(()).context("not yet"))?;
    expect("site", "200")
}
