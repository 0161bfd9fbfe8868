//! Process and store metrics that a server exposes through its API server.

use std::fs;

use futures::{FutureExt as _, future::BoxFuture};
use http_body_util::BodyExt as _;
use prometheus_text::{Format, Kind, Page};
use tonic::{codegen::Service, service::Routes};

/// Clock ticks per second in `/proc`, which is the same on all Linux systems.
const TICKS_PER_S: f64 = 100.0;

/// Exposes process metrics at `/metrics`, and the embedded store's metrics at `/metrics/etcd`.
pub(crate) struct Report(pub(crate) Option<Routes>);

impl apiserver::Report for Report {
    fn metrics(&self, text: &mut String) {
        write_process(text);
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

/// Appends `process_*` and `kubernetes_build_info` in the OpenMetrics text format, without `# EOF`.
/// Unavailable values are omitted.
pub(crate) fn write_process(text: &mut String) {
    let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
    let (stat, status) = (read("/proc/self/stat"), read("/proc/self/status"));
    let after = |text: &str, key: &str| -> Option<f64> {
        text.lines().find_map(|line| line.strip_prefix(key))?.split_whitespace().next()?.parse().ok()
    };
    // Fields are numbered as in proc(5). The second field is the command name in parentheses, which may
    // contain any character.
    let seconds = |number: usize| -> Option<f64> {
        Some(stat.rsplit_once(')')?.1.split_whitespace().nth(number - 3)?.parse::<f64>().ok()? / TICKS_PER_S)
    };
    let sum = |a: Option<f64>, b: Option<f64>| Some(a? + b?);
    let bytes = |key: &str| after(&status, key).map(|kib| kib * 1024.0);
    let started = sum(after(&read("/proc/stat"), "btime "), seconds(22));
    let files = fs::read_dir("/proc/self/fd").ok().map(|files| files.count() as f64);
    let files_max = after(&read("/proc/self/limits"), "Max open files");
    let mut page = Page::new(Format::OpenMetrics);
    for (name, kind, help, value) in [
        (
            "process_cpu_seconds_total",
            Kind::Counter,
            "Total user and system CPU time in seconds.",
            sum(seconds(14), seconds(15)),
        ),
        ("process_resident_memory_bytes", Kind::Gauge, "Resident memory.", bytes("VmRSS:")),
        ("process_virtual_memory_bytes", Kind::Gauge, "Virtual memory.", bytes("VmSize:")),
        (
            "process_start_time_seconds",
            Kind::Gauge,
            "Process start time in seconds since the Unix epoch.",
            started,
        ),
        ("process_open_fds", Kind::Gauge, "Number of open file descriptors.", files),
        ("process_max_fds", Kind::Gauge, "Maximum number of open file descriptors.", files_max),
    ] {
        if let Some(value) = value {
            page.family(name, kind, help).value(&[], value);
        }
    }
    let kubernetes = apiserver::KUBERNETES_VERSION;
    let version = format!("v{kubernetes}+kontiki{}", env!("CARGO_PKG_VERSION"));
    let mut labels: Vec<(&str, &str)> = ["major", "minor"].into_iter().zip(kubernetes.split('.')).collect();
    labels.push(("git_version", &version));
    page.family("kubernetes_build_info", Kind::Gauge, "Constant 1, labeled with the version.")
        .value(&labels, 1.0);
    text.push_str(page.end().trim_end_matches("# EOF\n"));
}

#[cfg(test)]
#[cfg(all(feature = "monitoring", feature = "kube"))]
mod tests {
    use std::{collections::BTreeSet, time::Duration};

    use k8s_openapi::api::core::v1::{Node, Pod};
    use serde_json::json;

    use crate::ControlPlane;

    /// Each metrics endpoint, with the prefixes of the series that the kubernetes-mixin dashboards and alerts
    /// query.
    const PAGES: [(&str, &[&str]); 5] = [
        (
            "/metrics",
            &[
                r#"apiserver_request_total{code="200",verb="POST",group="",version="v1",resource="nodes",subresource="",scope="resource"}"#,
                r#"apiserver_request_sli_duration_seconds_bucket{le="5.0",verb="LIST",group="",version="",resource="",subresource="",scope="namespace"}"#,
                "apiserver_request_terminations_total{",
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
        ("/metrics/etcd", &["etcd_server_has_leader 1", "etcd_disk_wal_fsync_duration_seconds_bucket{"]),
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
