//! Two nodes with IPv6, alone and beside IPv4: addresses, Services, names and network policies, as pods see them.

use anyhow::{Context, ensure};
use harness::{Cluster, Need, missing, wait_for};
use serde_json::{Value, json};

/// One after the other: clusters that start at the same moment would choose the same free ranges.
#[test]
fn a_cluster_has_both_families_or_ipv6_alone() -> anyhow::Result<()> {
    check("10.231.0.0/16,fd00:10:231::/56", &["IPv4", "IPv6"]).context("with both families")?;
    check("fd00:10:232::/56", &["IPv6"]).context("with IPv6 alone")
}

fn check(cluster_cidr: &str, families: &[&str]) -> anyhow::Result<()> {
    if missing(&[Need::Root, Need::Kubectl, Need::Ipv6]) {
        return Ok(());
    }
    let cluster = Cluster::up_with(1, 2, &["--cluster-cidr", cluster_cidr])?;
    let apply = |object: Value| cluster.kubectl_with(&["apply", "-f", "-"], &object.to_string());
    for (name, node) in [("web", "node-1"), ("friend", "node-2"), ("stranger", "node-2")] {
        let container = json!({"name": "c", "image": "docker.io/library/kontiki-hello:1",
            "ports": [{"name": "http", "containerPort": 8080}]});
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"app": name}},
            "spec": {"nodeName": node, "containers": [container]}});
        wait_for("the namespace takes pods", || apply(pod.clone()))?;
    }
    apply(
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

    // The node of `web` must know a pod of the other node, and nobody has given it a role for that.
    let from = json!([{"podSelector": {"matchLabels": {"app": "friend"}}}]);
    apply(
        json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": "web"},
        "spec": {"podSelector": {"matchLabels": {"app": "web"}}, "ingress": [{"from": from, "ports": [{"port": "http"}]}]}}),
    )?;
    for address in &service {
        expect("stranger", address, 80, "no answer")?;
        expect("friend", address, 80, "Hello from Kontiki")?;
    }
    Ok(())
}
