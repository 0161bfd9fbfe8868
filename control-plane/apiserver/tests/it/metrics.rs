//! Tests `/metrics`, and the `metrics.k8s.io` API with samples scraped from a node agent.

use proto::objects::{ReadRequest, objects_client::ObjectsClient};
use serde_json::{Value, json};

use crate::{
    connect::pod,
    harness::{Cluster, wait_for},
};

const METRICS: &str = "/apis/metrics.k8s.io/v1beta1";

#[tokio::test]
async fn pod_and_node_usage_is_scraped_on_demand() {
    let cluster = Cluster::start().await;
    let mut admin = pod(&cluster).await;
    let pods = admin.get(&format!("{METRICS}/namespaces/default/pods?labelSelector=!x")).await.json();
    assert_eq!((pods["kind"].as_str(), pods["items"].as_array().unwrap().len()), (Some("PodMetricsList"), 1));
    let usage = json!({"cpu": "250m", "memory": "2Ki"});
    let pod = &pods["items"][0];
    assert_eq!(pod["containers"], json!([{"name": "broken", "usage": usage}, {"name": "c", "usage": usage}]));
    assert!(
        pod["window"].as_str().unwrap().ends_with('s') && pod["timestamp"].as_str().unwrap().ends_with('Z')
    );
    let node = admin.get(&format!("{METRICS}/nodes/n1")).await.json();
    assert_eq!(node["usage"], json!({"cpu": "250m", "memory": "4Ki"}));
    let stable = admin.get("/apis/metrics.k8s.io/v1/nodes/n1").await.json();
    assert_eq!([&node["apiVersion"], &stable["apiVersion"]], ["metrics.k8s.io/v1beta1", "metrics.k8s.io/v1"]);
    assert_eq!(stable["usage"], node["usage"]);
    assert_eq!(admin.get(&format!("{METRICS}/pods?labelSelector=x")).await.json()["items"], json!([]));
    let missing = admin.get(&format!("{METRICS}/namespaces/default/pods/none")).await;
    assert_eq!((missing.code.as_u16(), missing.message().as_str()), (404, "pods \"none\" not found"));
    let mut table = admin.with("accept", "application/json;as=Table;v=v1;g=meta.k8s.io");
    let rows = table.get(&format!("{METRICS}/pods")).await.json()["rows"].clone();
    assert_eq!(rows[0]["cells"].as_array().unwrap()[..3], [json!("p"), json!("500m"), json!("4Ki")]);

    let mut plugin = ObjectsClient::new(cluster.channel_as("controller", &["system:masters"]));
    let path = format!("{METRICS}/namespaces/default/pods?labelSelector=%21x");
    let read = plugin.read(ReadRequest { path }).await.unwrap().into_inner().body;
    let read: Value = serde_json::from_slice(&read).unwrap();
    assert_eq!(read["items"][0]["containers"], pod["containers"]);
    let stored = plugin.read(ReadRequest { path: "/api/v1/pods".into() }).await;
    assert!(stored.unwrap_err().message().contains("Get or List"));
}

#[tokio::test]
async fn an_extension_server_takes_the_metrics_over() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin().await;
    let groups = admin.get("/apis").await.json();
    assert!(groups["groups"].as_array().unwrap().iter().any(|group| group["name"] == "metrics.k8s.io"));
    let service = "/apis/apiregistration.k8s.io/v1/apiservices/v1beta1.metrics.k8s.io";
    assert_eq!(admin.get(service).await.json()["status"]["conditions"][0]["reason"], "Local");
    assert_eq!(admin.get(&format!("{METRICS}/nodes")).await.json()["items"], json!([]));
    let theirs = json!({"spec": {"service": {"name": "metrics-server", "namespace": "kube-system"}}});
    assert_eq!(admin.merge(service, theirs.to_string()).await.code, 200);
    let nodes = format!("{METRICS}/nodes");
    // The APIService has no backend, so a 503 shows that requests are routed to the APIService instead of the
    // built-in metrics API.
    wait_for("routing to the extension server", async || admin.get(&nodes).await.code == 503).await;
    let accept = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";
    assert!(admin.with("accept", accept).get("/apis").await.json().to_string().contains("\"Stale\""));
}

#[tokio::test]
async fn the_accept_header_selects_the_format_of_metrics() {
    let cluster = Cluster::start().await;
    for (accept, is_open) in [("*/*", false), ("application/openmetrics-text", true)] {
        let page = cluster.admin().await.with("accept", accept).get("/metrics").await;
        let text = String::from_utf8_lossy(&page.body);
        assert_eq!(text.matches("# EOF\n").count(), usize::from(is_open), "{accept}");
        assert_eq!(text.contains("# TYPE apiserver_handler_panics_total counter"), !is_open, "{accept}");
        assert!(!(is_open && text.contains(" untyped\n")), "OpenMetrics has no such type");
    }
}

#[tokio::test]
async fn the_series_of_a_custom_resource_last_as_long_as_its_definition() {
    const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin().await;
    let has_series = async |resource: &str| {
        let page = cluster.admin().await.get("/metrics").await;
        String::from_utf8_lossy(&page.body).contains(&format!(r#"resource="{resource}""#))
    };
    let schema = json!({"openAPIV3Schema": {"type": "object"}});
    let definition = json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": "boats.example.com"},
        "spec": {"group": "example.com", "scope": "Cluster", "names": {"plural": "boats", "kind": "Boat"},
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}]}});
    for _ in 0..2 {
        admin.create(DEFINITIONS, &definition).await;
        wait_for("the resource", async || admin.get("/apis/example.com/v1/boats").await.code == 200).await;
        wait_for("its series", async || has_series("boats").await).await;
        let path = format!("{DEFINITIONS}/boats.example.com");
        admin.delete(&path).await;
        wait_for("the deletion", async || admin.get(&path).await.code == 404).await;
        wait_for("the removal of its series", async || !has_series("boats").await).await;
        assert!(has_series("customresourcedefinitions").await);
    }
}
