//! Golden tests that compare rows with the expected `kubectl get -o wide` output.

use serde_json::{Value, json};

use super::*;

fn cells(group: &str, plural: &str, object: Value) -> Vec<String> {
    let now = "2026-01-02T00:00:00Z".parse().unwrap();
    let printer = Printer::builtin(builtin(group, plural).unwrap(), group, plural);
    assert_same_row(&printer, &object);
    let row = printer.row(&object, IncludeObject::None, "v1", now);
    row["cells"].as_array().unwrap().iter().map(|c| cell::plain(Some(c))).collect()
}

/// Asserts that rendering a table row from raw JSON gives the same result as rendering it from the fully
/// parsed object.
pub(super) fn assert_same_row(printer: &Printer, object: &Value) {
    let now: Timestamp = "2026-01-02T00:00:00Z".parse().unwrap();
    let cached = Json::from(object.to_string());
    for include in [IncludeObject::None, IncludeObject::Metadata, IncludeObject::Object] {
        for now in [now, now + jiff::SignedDuration::from_hours(5)] {
            let mut out = Vec::new();
            let is_written = printer.write_cached_row(&mut out, &cached, include, "v1", now);
            assert_eq!(is_written, printer.is_pods && object["metadata"].is_object());
            assert_eq!(
                serde_json::from_slice::<Value>(&out).ok(),
                is_written.then(|| printer.row(object, include, "v1", now))
            );
        }
        for stored in [object.to_string(), format!("{object:#}")] {
            let mut out = Vec::new();
            printer.write_row(&mut out, stored.as_bytes(), include, "v1", now).unwrap();
            let written: Value = serde_json::from_slice(&out).unwrap();
            assert_eq!(written, printer.row(object, include, "v1", now), "{stored}");
        }
    }
}

#[test]
fn a_pod_row_parses_only_the_fields_of_its_columns() {
    let object = json!({"metadata": {"name": "p", "managedFields": [{"manager": "m"}]},
        "spec": {"containers": [{"name": "c", "env": [{"name": "]"}]}], "readinessGates": [{"conditionType": "x"}]},
        "status": {"podIP": "10.0.0.1", "nominatedNodeName": "n", "conditions": [{"type": "x", "status": "True"}],
            "initContainerStatuses": [{"restartCount": 1, "lastState": {"terminated": {"finishedAt": "2026-01-01T23:58:30Z"}}}]}});
    let printer = Printer::builtin(builtin("", "pods").unwrap(), "", "pods");
    assert_same_row(&printer, &object);
    let selected = printer.selection.parse(&object.to_string()).unwrap();
    assert_eq!(selected["metadata"], json!({"name": "p"}));
    assert_eq!(selected["spec"]["containers"], json!([{"name": "c"}]));
}

fn meta(name: &str) -> Value {
    json!({"name": name, "creationTimestamp": "2026-01-01T23:54:57Z"})
}

fn pod(status: Value, spec: Value) -> Vec<String> {
    let object = json!({"metadata": meta("p"), "spec": spec, "status": status});
    cells("", "pods", object)[1..4].to_vec()
}

#[test]
fn pods_are_summed_up_in_one_word() {
    let one = || json!({"containers": [{"name": "c"}]});
    let init = || json!({"containers": [{"name": "c"}], "initContainers": [{"name": "a"}, {"name": "b"}]});
    let running = json!({"ready": true, "restartCount": 0, "state": {"running": {}}});
    let crashed = json!({"ready": false, "restartCount": 3, "state": {"waiting": {"reason": "CrashLoopBackOff"}},
        "lastState": {"terminated": {"finishedAt": "2026-01-01T23:58:30Z"}}});
    let table = [
        (json!({"phase": "Pending"}), one(), ["0/1", "Pending", "0"]),
        (json!({"phase": "Running", "containerStatuses": [running]}), one(), ["1/1", "Running", "0"]),
        (
            json!({"phase": "Running", "containerStatuses": [crashed]}),
            one(),
            ["0/1", "CrashLoopBackOff", "3 (90s ago)"],
        ),
        (
            json!({"phase": "Succeeded", "containerStatuses": [{"state": {"terminated": {"reason": "Completed"}}}]}),
            one(),
            ["0/1", "Completed", "0"],
        ),
        (
            json!({"phase": "Failed", "containerStatuses": [{"state": {"terminated": {"exitCode": 3}}}]}),
            one(),
            ["0/1", "ExitCode:3", "0"],
        ),
        (
            json!({"phase": "Pending", "initContainerStatuses": [
                {"name": "a", "state": {"terminated": {"exitCode": 0}}}, {"name": "b", "state": {"running": {}}}]}),
            init(),
            ["0/1", "Init:1/2", "0"],
        ),
        (
            json!({"phase": "Pending", "initContainerStatuses": [
                {"name": "a", "restartCount": 2, "state": {"waiting": {"reason": "CrashLoopBackOff"}}}]}),
            init(),
            ["0/1", "Init:CrashLoopBackOff", "2"],
        ),
        (
            json!({"phase": "Failed", "containerStatuses": [{"state": {"terminated": {"reason": "Completed"}}},
                {"state": {"terminated": {"reason": "OOMKilled", "exitCode": 137}}}]}),
            one(),
            ["0/1", "OOMKilled", "0"],
        ),
        (json!({"phase": "Failed", "reason": "Evicted"}), one(), ["0/1", "Evicted", "0"]),
        (
            json!({"phase": "Pending", "conditions": [{"type": "PodScheduled", "reason": "SchedulingGated"}]}),
            one(),
            ["0/1", "SchedulingGated", "0"],
        ),
    ];
    for (status, spec, expect) in table {
        assert_eq!(pod(status.clone(), spec), expect, "{status}");
    }
}

#[test]
fn only_the_row_of_a_finished_pod_has_a_condition() {
    for (plural, phase, reason) in [
        ("pods", "Succeeded", Some("Succeeded")),
        ("pods", "Failed", Some("Failed")),
        ("pods", "Running", None),
        ("persistentvolumes", "Failed", None),
    ] {
        let printer = Printer::builtin(builtin("", plural).unwrap(), "", plural);
        let object = json!({"metadata": meta("a"), "status": {"phase": phase}});
        assert_same_row(&printer, &object);
        let row = printer.row(&object, IncludeObject::None, "v1", Timestamp::UNIX_EPOCH);
        assert_eq!(row["conditions"][0]["reason"].as_str(), reason, "{plural} {phase}");
    }
}

#[test]
fn a_sidecar_counts_among_the_containers() {
    let spec =
        json!({"containers": [{"name": "c"}], "initContainers": [{"name": "s", "restartPolicy": "Always"}]});
    let status = json!({"phase": "Running",
        "initContainerStatuses": [{"name": "s", "started": true, "ready": true, "state": {"running": {}}}],
        "containerStatuses": [{"name": "c", "ready": true, "state": {"running": {}}}]});
    assert_eq!(pod(status, spec), ["2/2", "Running", "0"]);
}

#[test]
fn a_deleted_pod_is_terminating_with_its_wide_columns() {
    let mut metadata = meta("p");
    metadata["deletionTimestamp"] = "2026-01-02T00:00:00Z".into();
    let object = json!({"metadata": metadata,
        "spec": {"nodeName": "n1", "containers": [{"name": "c"}], "readinessGates": [{"conditionType": "x"}]},
        "status": {"phase": "Running", "podIPs": [{"ip": "10.0.0.1"}], "containerStatuses": [{"ready": true, "state": {"running": {}}}]}});
    assert_eq!(
        cells("", "pods", object),
        ["p", "1/1", "Terminating", "0", "5m3s", "10.0.0.1", "n1", "<none>", "0/1"]
    );
}

#[test]
fn common_kinds_show_what_users_expect() {
    let template = json!({"spec": {"containers": [{"name": "c", "image": "web:1"}]}});
    let table = [
        (
            "apps",
            "deployments",
            json!({"metadata": meta("d"),
                "spec": {"replicas": 3, "template": template, "selector": {"matchLabels": {"app": "d"}}},
                "status": {"readyReplicas": 2, "updatedReplicas": 3, "availableReplicas": 2}}),
            vec!["d", "2/3", "3", "2", "5m3s", "c", "web:1", "app=d"],
        ),
        (
            "",
            "services",
            json!({"metadata": meta("s"), "spec": {"type": "NodePort", "clusterIP": "10.96.0.9",
                "ports": [{"port": 80, "nodePort": 30080, "protocol": "TCP"}, {"port": 53, "protocol": "UDP"}]}}),
            vec!["s", "NodePort", "10.96.0.9", "<none>", "80:30080/TCP,53/UDP", "5m3s", "<none>"],
        ),
        (
            "",
            "nodes",
            json!({
                "metadata": {"name": "n", "creationTimestamp": "2026-01-01T23:54:57Z",
                    "labels": {"node-role.kubernetes.io/control-plane": ""}},
                "spec": {"unschedulable": true},
                "status": {"conditions": [{"type": "Ready", "status": "True"}],
                    "addresses": [{"type": "InternalIP", "address": "10.1.0.1"}],
                    "nodeInfo": {"kubeletVersion": "v1", "osImage": "os", "kernelVersion": "6", "containerRuntimeVersion": "k"}}}),
            vec![
                "n",
                "Ready,SchedulingDisabled",
                "control-plane",
                "5m3s",
                "v1",
                "10.1.0.1",
                "<none>",
                "os",
                "6",
                "k",
            ],
        ),
        (
            "",
            "events",
            json!({"metadata": meta("e"), "type": "Normal", "reason": "Pulled", "message": "ok\n",
                "involvedObject": {"kind": "Pod", "name": "p"}, "lastTimestamp": "2026-01-01T23:59:50Z",
                "firstTimestamp": "2026-01-01T23:59:40Z", "count": 2, "source": {"component": "kubelet", "host": "n"}}),
            vec!["10s", "Normal", "Pulled", "pod/p", "", "kubelet, n", "ok", "20s", "2", "e"],
        ),
        (
            "batch",
            "jobs",
            json!({"metadata": meta("j"), "spec": {"completions": 1, "template": template},
                "status": {"succeeded": 1, "startTime": "2026-01-01T23:55:00Z", "completionTime": "2026-01-01T23:55:07Z",
                    "conditions": [{"type": "Complete", "status": "True"}]}}),
            vec!["j", "Complete", "1/1", "7s", "5m3s", "c", "web:1", "<none>"],
        ),
        (
            "",
            "persistentvolumeclaims",
            json!({"metadata": meta("c"),
                "spec": {"volumeName": "v", "storageClassName": "fast", "volumeMode": "Filesystem"},
                "status": {"phase": "Bound", "capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteOnce"]}}),
            vec!["c", "Bound", "v", "1Gi", "RWO", "fast", "<unset>", "5m3s", "Filesystem"],
        ),
        (
            "",
            "endpoints",
            json!({"metadata": meta("e"), "subsets": [{"ports": [{"port": 80}],
                "addresses": [{"ip": "10.0.0.1"}, {"ip": "10.0.0.2"}, {"ip": "10.0.0.3"}, {"ip": "fd00::4"}]}]}),
            vec!["e", "10.0.0.1:80,10.0.0.2:80,10.0.0.3:80 + 1 more...", "5m3s"],
        ),
        (
            "discovery.k8s.io",
            "endpointslices",
            json!({"metadata": meta("s"), "addressType": "IPv4"}),
            vec!["s", "IPv4", "<unset>", "<unset>", "5m3s"],
        ),
        (
            "",
            "secrets",
            json!({"metadata": meta("s"), "type": "Opaque", "data": {"a": "", "b": ""}}),
            vec!["s", "Opaque", "2", "5m3s"],
        ),
        (
            "rbac.authorization.k8s.io",
            "rolebindings",
            json!({"metadata": meta("b"),
                "roleRef": {"kind": "Role", "name": "r"},
                "subjects": [{"kind": "User", "name": "u"}, {"kind": "ServiceAccount", "namespace": "n", "name": "a"}]}),
            vec!["b", "Role/r", "5m3s", "u", "", "n/a"],
        ),
        (
            "networking.k8s.io",
            "networkpolicies",
            json!({"metadata": meta("n"), "spec": {"podSelector": {
                "matchLabels": {"a": "b"}, "matchExpressions": [{"key": "z", "operator": "NotIn", "values": ["2", "1"]}]}}}),
            vec!["n", "a=b,z notin (1,2)", "5m3s"],
        ),
    ];
    for (group, plural, object, expect) in table {
        assert_eq!(cells(group, plural, object), expect, "{plural}");
    }
}

/// Returns a column of a resource, which is written as in `ingresses.networking.k8s.io`.
fn find_column(resource: &str, name: &str) -> Option<&'static Column> {
    let (plural, group) = resource.split_once('.').unwrap_or((resource, ""));
    builtin(group, plural)?.iter().find(|column| column.name == name)
}

#[test]
fn cells_match_upstream_in_uncommon_cases() {
    let cases: Vec<(String, String, Value, Value)> =
        serde_saphyr::from_str(include_str!("cells.yaml")).unwrap();
    let now = "2026-01-02T00:00:00Z".parse().unwrap();
    for (resource, name, object, expected) in cases {
        let column = find_column(&resource, &name).unwrap();
        assert_eq!((column.cell)(Row { object: &object, now }), expected, "{resource} {name}");
    }
}

#[test]
fn columns_are_declared_as_upstream() {
    for (resource, name, expected) in [
        ("serviceaccounts", "Secrets", None),
        ("secrets", "Data", Some(("string", "", 0))),
        ("events", "Name", Some(("string", "name", 1))),
        ("deployments.apps", "Available", Some(("string", "", 0))),
        ("cronjobs.batch", "Suspend", Some(("boolean", "", 0))),
        ("csistoragecapacities.storage.k8s.io", "Created At", Some(("date", "", 0))),
        ("podcertificaterequests.certificates.k8s.io", "UnverifiedUserAnnotations", Some(("string", "", 0))),
    ] {
        let declared =
            find_column(resource, name).map(|column| (column.kind, column.format, column.priority));
        assert_eq!(declared, expected, "{resource} {name}");
    }
}

#[test]
fn flow_schemas_are_shown_in_the_order_of_matching() {
    let schema = |(name, precedence): (&str, i64)| {
        let json = json!({"spec": {"matchingPrecedence": precedence}}).to_string();
        Arc::new(Encoded { name: name.into(), ..Encoded::unstored(json) })
    };
    let mut schemas = [("a", 1000), ("b", 2), ("c", 1000)].map(schema);
    policy::sort_by_precedence(&mut schemas);
    assert_eq!(schemas.map(|schema| schema.name.clone()), ["b", "a", "c"]);
}

#[test]
fn every_builtin_table_fills_its_cells_for_an_empty_object() {
    for tables in [
        workloads::TABLES,
        pods::TABLES,
        network::TABLES,
        config::TABLES,
        storage::TABLES,
        policy::TABLES,
        cluster::TABLES,
    ] {
        for (group, plural, columns) in tables {
            assert_eq!(cells(group, plural, json!({})).len(), columns.len(), "{plural}");
            assert_same_row(
                &Printer::builtin(columns, group, plural),
                &json!({"metadata": meta("a"), "window": "15s"}),
            );
        }
    }
}

#[test]
fn rows_are_canonical_wherever_the_metadata_is() {
    let (printer, now) = (Printer::builtin(DEFAULT, "example.com", "widgets"), Timestamp::UNIX_EPOCH);
    let metadata = r#""metadata":{"resourceVersion":"7","annotations":{"a":"\"}\\"},"name":"real"}"#;
    // In an object converted from another version, user data can precede the metadata.
    for before in [
        r#""a":{"metadata":{"name":"fake"}}"#,
        r#""a":["\"],\"metadata\":{}"]"#,
        r#""a":["\\","]"]"#,
        r#""a\"metadata":{"name":"fake"}"#,
    ] {
        let (stored, mut out) = (["{", before, ",", metadata, "}"].concat(), Vec::new());
        printer.write_row(&mut out, stored.as_bytes(), IncludeObject::Metadata, "v1", now).unwrap();
        let object: Value = serde_json::from_str(&stored).unwrap();
        let row = printer.row(&object, IncludeObject::Metadata, "v1", now);
        assert_eq!(String::from_utf8(out).unwrap(), api::json::canonical(&row), "{stored}");
    }
}

#[test]
fn an_external_metric_shows_whether_its_target_is_per_pod() {
    let metrics = ["averageValue", "value"]
        .map(|field| json!({"type": "External", "external": {"target": {field: "5"}}}));
    let autoscaler = json!({"metadata": {"name": "a"}, "spec": {"metrics": metrics}});
    let row = cells("autoscaling", "horizontalpodautoscalers", autoscaler);
    assert_eq!(row[2], "<unknown>/5 (avg), <unknown>/5");
}

#[test]
fn a_definition_shows_its_scope_and_served_versions() {
    let versions = json!([{"name": "v2", "served": true}, {"name": "v3", "served": false},
        {"name": "v1", "served": true, "storage": true}]);
    let names = json!({"kind": "Widget", "shortNames": ["w", "wd"]});
    let object = json!({"metadata": meta("widgets.a.test"),
        "spec": {"scope": "Cluster", "group": "a.test", "names": names, "versions": versions},
        "status": {"conditions": [{"type": "Established", "status": "True"}]}});
    assert_eq!(
        cells("apiextensions.k8s.io", "customresourcedefinitions", object).join(" "),
        "widgets.a.test Cluster v1(storage),v2 2026-01-01T23:54:57Z a.test Widget w,wd true"
    );
}
