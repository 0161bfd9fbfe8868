//! Process and store metrics that a server exposes through its API server.

use futures::{FutureExt as _, future::BoxFuture};
use http_body_util::BodyExt as _;
use tonic::{codegen::Service, service::Routes};

/// Exposes process metrics at `/metrics`, and the embedded store's metrics at `/metrics/etcd`.
pub(crate) struct Report(pub(crate) Option<Routes>);

impl apiserver::Report for Report {
    fn metrics(&self, text: &mut String) {
        operations::process_metrics::write(text);
    }

    fn component_metrics(&self, component: &str) -> Option<BoxFuture<'static, Option<String>>> {
        self.0.clone().filter(|_| component == "etcd").map(|routes| of_store(routes).boxed())
    }
}

async fn of_store(mut routes: Routes) -> Option<String> {
    let request = http::Request::get("/metrics").header("accept", "application/openmetrics-text");
    let request = request.body(tonic::body::Body::empty()).ok()?;
    // `Routes` is always ready, so `poll_ready` can be skipped.
    let response = routes.call(request).await.ok().filter(|response| response.status().is_success())?;
    let page = response.into_body().collect().await.ok()?.to_bytes();
    // Omit process metrics, which the API server already exports for the same process.
    let is_included = |line: &&str| {
        let name = if line.starts_with('#') { line.split(' ').nth(2) } else { Some(*line) };
        name.is_some_and(|name| !name.starts_with("process_"))
    };
    Some(String::from_utf8_lossy(&page).split_inclusive('\n').filter(is_included).collect())
}

#[cfg(test)]
#[cfg(all(feature = "monitoring", feature = "kube"))]
mod tests {
    use std::{collections::BTreeSet, time::Duration};

    use k8s_openapi::api::core::v1::{Node, Pod};
    use serde_json::json;

    use crate::ControlPlane;

    /// Each metrics endpoint, with the prefixes of the series that the kubernetes-mixin dashboards and alerts
    /// query, and of headers that differ in OpenMetrics.
    const PAGES: [(&str, &[&str]); 5] = [
        (
            "/metrics",
            &[
                r#"apiserver_request_total{code="201",verb="POST",group="",version="v1",resource="nodes",subresource="",scope="resource"}"#,
                r#"apiserver_request_sli_duration_seconds_bucket{le="5.0",verb="LIST",group="",version="",resource="",subresource="",scope="namespace"}"#,
                "apiserver_request_terminations_total{",
                "# TYPE apiserver_request_total counter",
                "apiserver_client_certificate_expiration_seconds_count ",
                "process_cpu_seconds_total ",
                "process_resident_memory_bytes ",
                "kubernetes_build_info{",
            ],
        ),
        (
            "/metrics/scheduler",
            &[
                r#"scheduler_scheduling_attempt_duration_seconds_count{result="scheduled"} 1"#,
                "scheduler_scheduling_algorithm_duration_seconds_bucket{",
                "scheduler_pod_scheduling_sli_duration_seconds_count 1",
                r#"rest_client_requests_total{code="200",method="POST"}"#,
                r#"leader_election_master_status{name="kube-scheduler"} 1"#,
            ],
        ),
        (
            "/metrics/controller-manager",
            &[
                "workqueue_adds_total{",
                "workqueue_depth{",
                "workqueue_queue_duration_seconds_bucket{",
                "rest_client_request_duration_seconds_bucket{",
            ],
        ),
        (
            "/metrics/etcd",
            &[
                "etcd_server_has_leader 1",
                "# TYPE etcd_server_health_success untyped",
                "etcd_disk_wal_fsync_duration_seconds_bucket{",
            ],
        ),
        (
            "/metrics/state",
            &[
                r#"kube_pod_info{namespace="default",pod="p""#,
                r#"kube_node_status_allocatable{node="n",resource="pods""#,
            ],
        ),
    ];

    async fn get(client: &kube::Client, path: &str) -> kube::Result<String> {
        client.request_text(http::Request::get(path).body(Vec::new()).unwrap()).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn each_component_has_its_own_authorized_metrics_endpoint() {
        let server = ControlPlane::builder().in_memory().start().await.unwrap();
        let status = json!({"allocatable": {"pods": "9", "cpu": "1", "memory": "1Gi"}, "conditions": [{"type": "Ready", "status": "True"}]});
        let node: Node =
            serde_json::from_value(json!({"metadata": {"name": "n"}, "status": status})).unwrap();
        let spec =
            json!({"containers": [{"name": "c", "image": "i"}], "tolerations": [{"operator": "Exists"}]});
        let pod: Pod =
            serde_json::from_value(json!({"metadata": {"namespace": "default", "name": "p"}, "spec": spec}))
                .unwrap();
        server.client().create(&node).await.unwrap();
        let (client, mut missing) = (server.kube_client(), Vec::<&&str>::new());
        let all_are_there = async {
            loop {
                // Ignore errors: the create fails until the namespace has its service account, and also once
                // the pod exists.
                let _ = server.client().create(&pod).await;
                missing.clear();
                for (path, lines) in PAGES {
                    let page = get(&client, path).await.unwrap();
                    missing
                        .extend(lines.iter().filter(|line| !page.lines().any(|one| one.starts_with(**line))));
                }
                if missing.is_empty() {
                    break;
                }
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        };
        let waited = tokio::time::timeout(Duration::from_secs(90), Box::pin(all_are_there)).await;
        assert!(waited.is_ok(), "missing: {missing:?}");

        let (stranger, mut families) = (server.kube_client_as("stranger", &[]), BTreeSet::new());
        for (path, _) in PAGES {
            assert!(
                matches!(get(&stranger, path).await, Err(kube::Error::Api(status)) if status.code == 403),
                "{path}"
            );
            for line in get(&client, path).await.unwrap().lines().filter(|line| line.starts_with("# TYPE ")) {
                // Every component exports these metric families, each with its own series.
                let is_shared =
                    ["rest_client_", "workqueue_", "leader_election_"].iter().any(|name| line.contains(name));
                assert!(families.insert(line.to_owned()) || is_shared, "{line} again at {path}");
            }
        }
        assert_eq!(
            get(&stranger, "/kontiki/v1/alerts").await.unwrap().parse::<serde_json::Value>().unwrap()["prometheus"],
            false
        );
    }
}
