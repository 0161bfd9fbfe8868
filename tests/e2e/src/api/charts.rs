//! Node component metrics, the charts that the server builds from them, and their authorization.

use anyhow::{Context, ensure};
use harness::{Cluster, require, wait_for};
use serde_json::Value;

#[test]
fn node_metrics_and_charts_are_served_to_authorized_users() -> anyhow::Result<()> {
    require!(Root, Kubectl);
    let cluster = Cluster::up(1, 1)?;
    let node = cluster.status()?["agents"][0]["name"].as_str().context("there is no agent")?.to_owned();
    let names = [
        ("metrics", "kubelet_certificate_manager_client_ttl_seconds"),
        ("metrics", "kubelet_certificate_manager_server_ttl_seconds"),
        ("metrics", "process_resident_memory_bytes"),
        ("metrics", "kubernetes_build_info"),
        ("metrics", "rest_client_requests_total"),
        ("metrics/proxy", "kubeproxy_sync_proxy_rules_duration_seconds_bucket"),
        ("metrics/dns", "coredns_autopath_success_total"),
        ("metrics", "# TYPE rest_client_requests_total counter"),
        ("metrics/dns", "# TYPE coredns_autopath_success_total counter"),
    ];
    for path in ["metrics", "metrics/proxy", "metrics/dns", "metrics/ingress"] {
        wait_for("each series is on its page and no other", || {
            let text = cluster.kubectl(&["get", "--raw", &format!("/api/v1/nodes/{node}/proxy/{path}")])?;
            for (page, name) in names {
                ensure!(
                    text.lines().any(|line| line.starts_with(name)) == (page == path),
                    "{name} at {path}"
                );
            }
            Ok(())
        })?;
    }

    let as_reader = |path: &str| -> anyhow::Result<Value> {
        let text = cluster.kubectl(&["--as=reader", "get", "--raw", &format!("/kontiki/v1/{path}")])?;
        Ok(serde_json::from_str(&text)?)
    };
    let is_forbidden = |path: &str| as_reader(path).is_err_and(|why| why.to_string().contains("Forbidden"));
    let of_node = format!("charts/nodes/{node}");
    wait_for("a round has ended", || {
        let usage: Value = serde_json::from_str(&cluster.kubectl(&["get", "--raw", "/kontiki/v1/usage"])?)?;
        ensure!(usage["nodes"][0]["disk"]["capacityBytes"].as_u64() > Some(0), "{usage}");
        Ok(())
    })?;
    ensure!(is_forbidden(&of_node) && as_reader("usage")?["nodes"][0].is_null());
    cluster.kubectl(&["create", "clusterrole", "reader", "--verb=get", "--resource=nodes"])?;
    cluster.kubectl(&["create", "clusterrolebinding", "reader", "--clusterrole=reader", "--user=reader"])?;
    let chart = wait_for("the reader may get the node", || as_reader(&of_node))?;
    ensure!(chart["memory"].as_array().into_iter().flatten().any(Value::is_number), "{chart}");
    ensure!(is_forbidden("charts/namespaces/default/deployments/web"));
    Ok(())
}
