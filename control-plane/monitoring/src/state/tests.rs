use bytes::Bytes;
use serde_json::{Value, json};

use super::{families::TABLES, limits::BATCH_OBJECTS, render};

fn page(resource: &str, objects: &[Value]) -> String {
    let table = TABLES.iter().find(|table| table.resource == resource).unwrap();
    let blocks =
        render::render_compressed(table, objects.iter().map(|one| Bytes::from(one.to_string()))).unwrap();
    String::from_utf8(blocks.decompress().flat_map(Result::unwrap).collect()).unwrap()
}

fn pod(name: &str) -> Value {
    json!({
        "metadata": {"namespace": "a", "name": name, "labels": {"app": "web", "private": "x"}},
        "spec": {"nodeName": "n", "containers": [{"name": "c", "resources": {"requests": {"cpu": "250m", "x.io/gpu": "1"}}}]},
        "status": {
            "phase": "Running", "conditions": [{"type": "Ready", "status": "False"}],
            "containerStatuses": [{"name": "c", "restartCount": 3, "state": {"waiting": {"reason": "a\"\nb"}}}],
        },
    })
}

#[test]
fn objects_become_the_series_of_kube_state_metrics() {
    let node = json!({"metadata": {"name": "n"}, "spec": {"unschedulable": true}, "status": {"capacity": {"memory": "1Ki"}}});
    let job =
        json!({"metadata": {"namespace": "a", "name": "j"}, "status": {"startTime": "1970-01-01T00:01:00Z"}});
    let text =
        page("pods", &[json!("no object"), pod("p")]) + &page("nodes", &[node]) + &page("jobs", &[job]);
    for line in [
        r#"kube_pod_status_phase{namespace="a",pod="p",phase="Running"} 1"#,
        r#"kube_pod_status_phase{namespace="a",pod="p",phase="Pending"} 0"#,
        r#"kube_pod_status_ready{namespace="a",pod="p",condition="false"} 1"#,
        r#"kube_pod_labels{namespace="a",pod="p",label_app="web"} 1"#,
        r#"kube_pod_owner{namespace="a",pod="p",owner_kind="",owner_name="",owner_is_controller=""} 1"#,
        r#"kube_pod_container_resource_requests{namespace="a",pod="p",container="c",node="n",resource="cpu",unit="core"} 0.25"#,
        r#"kube_pod_container_resource_requests{namespace="a",pod="p",container="c",node="n",resource="x_io_gpu",unit="integer"} 1"#,
        r#"kube_pod_container_status_restarts_total{namespace="a",pod="p",container="c"} 3"#,
        r#"kube_pod_container_status_waiting_reason{namespace="a",pod="p",container="c",reason="a\"\nb"} 1"#,
        r#"kube_node_spec_unschedulable{node="n"} 1"#,
        r#"kube_node_status_capacity{node="n",resource="memory",unit="byte"} 1024"#,
        r#"kube_job_status_start_time{namespace="a",job_name="j"} 60"#,
    ] {
        assert!(text.lines().any(|one| one == line), "{line} in\n{text}");
    }
}

#[test]
fn series_of_a_family_are_grouped_under_one_header() {
    let pods: Vec<Value> = (0..BATCH_OBJECTS * 2).map(|number| pod(&format!("p{number}"))).collect();
    let (text, mut headings) = (page("pods", &pods), Vec::new());
    for line in text.lines() {
        if let Some(heading) = line.strip_prefix("# TYPE ") {
            let name = heading.split(' ').next().unwrap();
            assert!(!headings.contains(&name), "{name} twice");
            headings.push(name);
        } else if !line.starts_with('#') {
            assert_eq!(line.split('{').next(), headings.last().copied());
        }
    }
    assert_eq!(text.lines().filter(|line| line.starts_with("kube_pod_info{")).count(), pods.len());
}
