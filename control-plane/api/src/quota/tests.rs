use serde_json::{Value, json};

use super::*;

const NOW: Timestamp = Timestamp::constant(1000, 0);

fn resource(name: &str) -> GroupResource {
    let (resource, group) = name.split_once('.').unwrap_or((name, ""));
    GroupResource { group: group.into(), resource: resource.into() }
}

fn cost(of: &str, object: Value) -> String {
    Cost::of(&resource(of), &object).at(NOW).to_string()
}

fn container(requests: Value, limits: Value) -> Value {
    json!({"name": "c", "resources": {"requests": requests, "limits": limits}})
}

#[test]
fn pods_are_charged_their_peak_resources() {
    let check = |pod: Value, expect: &str| {
        let all = Cost::of(&resource("pods"), &pod).at(NOW);
        let rendered =
            all.filtered(|name| !matches!(name, "count/pods" | "pods") && !name.starts_with("requests."));
        assert_eq!(rendered.to_string(), expect, "{pod}");
    };
    let cpu = |amount: &str| container(json!({"cpu": amount}), json!({}));
    let sidecar = |amount: &str| {
        let mut sidecar = cpu(amount);
        sidecar["restartPolicy"] = json!("Always");
        sidecar
    };
    check(json!({"spec": {"containers": [cpu("100m"), cpu("200m")]}}), "cpu=300m");
    check(json!({"spec": {"containers": [cpu("100m")], "initContainers": [cpu("1")]}}), "cpu=1");
    // The first init container runs before the sidecar starts. The second runs alongside the sidecar.
    let init = json!([cpu("900m"), sidecar("300m"), cpu("700m")]);
    check(json!({"spec": {"containers": [cpu("100m")], "initContainers": init}}), "cpu=1");
    check(json!({"spec": {"containers": [cpu("100m"), cpu("900m")], "initContainers": init}}), "cpu=1300m");
    let both = container(json!({"memory": "1Gi"}), json!({"memory": "2Gi"}));
    let overhead = json!({"cpu": "10m", "memory": "1Gi"});
    check(
        json!({"spec": {"containers": [both], "overhead": overhead}}),
        "cpu=10m,limits.memory=3Gi,memory=2Gi",
    );
    check(json!({"spec": {"containers": [cpu("3")], "resources": {"requests": {"cpu": "2"}}}}), "cpu=2");
}

#[test]
fn a_pending_resize_is_charged_the_larger_size() {
    let check = |spec: &str, status: &str, reason: &str, expect: &str| {
        let pod = json!({
            "spec": {"containers": [container(json!({"cpu": spec}), json!({}))]},
            "status": {
                "conditions": [{"type": "PodResizePending", "reason": reason}],
                "containerStatuses": [{"name": "c", "resources": {"requests": {"cpu": status}}}],
            }
        });
        assert_eq!(cost("pods", pod), expect);
    };
    check("2", "1", "Deferred", "count/pods=1,cpu=2,pods=1,requests.cpu=2");
    check("1", "2", "Deferred", "count/pods=1,cpu=2,pods=1,requests.cpu=2");
    check("2", "1", "Infeasible", "count/pods=1,cpu=1,pods=1,requests.cpu=1");
}

#[test]
fn names_of_pod_resources_are_those_of_quotas() {
    let requests = json!({"example.com/gpu": "2", "hugepages-2Mi": "4Mi", "ephemeral-storage": "1Gi"});
    let pod = json!({"spec": {"containers": [container(requests, json!({"example.com/gpu": "2"}))]}});
    assert_eq!(
        cost("pods", pod),
        "count/pods=1,ephemeral-storage=1Gi,hugepages-2Mi=4Mi,pods=1,requests.ephemeral-storage=1Gi,\
         requests.example.com/gpu=2,requests.hugepages-2Mi=4Mi"
    );
    for (name, limited) in [
        ("pods", true),
        ("limits.cpu", true),
        ("requests.example.com/gpu", true),
        ("example.com/gpu", false),
        ("requests.hugepages-2Mi", true),
        ("requests.storage", false),
        ("services", false),
        ("gold.storageclass.storage.k8s.io/requests.storage", false),
    ] {
        assert_eq!(is_limited(&resource("pods"), name), limited, "{name}");
    }
}

#[test]
fn terminal_and_overdue_pods_are_charged_only_by_count() {
    let spec = json!({"containers": [container(json!({"cpu": "1"}), json!({}))]});
    let place = "count/pods=1";
    assert_eq!(cost("pods", json!({"spec": spec, "status": {"phase": "Succeeded"}})), place);
    let deleted = |at: &str| json!({"spec": spec, "metadata": {"deletionTimestamp": at, "deletionGracePeriodSeconds": 30}});
    // The test clock is fixed at 00:16:40.
    assert_eq!(cost("pods", deleted("1970-01-01T00:16:09Z")), place);
    assert_ne!(cost("pods", deleted("1970-01-01T00:16:10Z")), place);
}

#[test]
fn other_objects_are_charged_by_count_and_resources() {
    let ports = json!([{"port": 1}, {"port": 2, "nodePort": 30000}]);
    let service = |kind: &str, allocates: bool| json!({"spec": {"type": kind, "ports": ports, "allocateLoadBalancerNodePorts": allocates}});
    for (object, balancers, node_ports) in [
        (service("ClusterIP", true), 0, 0),
        (service("NodePort", true), 0, 2),
        (service("LoadBalancer", true), 1, 2),
        (service("LoadBalancer", false), 1, 1),
    ] {
        let expect = format!(
            "count/services=1,services=1,services.loadbalancers={balancers},services.nodeports={node_ports}"
        );
        assert_eq!(cost("services", object), expect);
    }
    let claim = json!({"spec": {"storageClassName": "gold", "resources": {"requests": {"storage": "1Gi"}}}});
    assert_eq!(
        cost("persistentvolumeclaims", claim),
        "count/persistentvolumeclaims=1,gold.storageclass.storage.k8s.io/persistentvolumeclaims=1,\
         gold.storageclass.storage.k8s.io/requests.storage=1Gi,persistentvolumeclaims=1,requests.storage=1Gi"
    );
    assert_eq!(cost("widgets.example.com", json!({})), "count/widgets.example.com=1");
    assert_eq!(cost("secrets", json!({})), "count/secrets=1,secrets=1");
    let devices = json!({"spec": {"devices": {"requests": [
        {"name": "a", "exactly": {"deviceClassName": "gpu", "allocationMode": "ExactCount", "count": 2}},
        {"name": "b", "firstAvailable": [
            {"deviceClassName": "gpu", "allocationMode": "ExactCount", "count": 1},
            {"deviceClassName": "gpu", "allocationMode": "ExactCount", "count": 3},
        ]},
    ]}}});
    assert_eq!(
        cost("resourceclaims.resource.k8s.io", devices),
        "count/resourceclaims.resource.k8s.io=1,gpu.deviceclass.resource.k8s.io/devices=5"
    );
}

fn quota(spec: Value, used: Value) -> Quota {
    let status = json!({"hard": spec["hard"], "used": used});
    Quota::of(&json!({"metadata": {"name": "q"}, "spec": spec, "status": status}))
}

fn charge(quota: &Quota, of: &str, old: Option<&Value>, new: &Value) -> Result<String, String> {
    let charge = Charge { resource: &resource(of), subresource: "", old, new, now: NOW };
    quota
        .charge(&charge, &Amounts::default())
        .map(|used| used.map_or("free".to_owned(), |used| used.to_string()))
        .map_err(|why| why.0)
}

#[test]
fn exceeding_a_quota_returns_the_upstream_message() {
    let quota = quota(json!({"hard": {"cpu": "1", "pods": "5"}}), json!({"cpu": "500m", "pods": "1"}));
    let pod = |cpu: Value| json!({"spec": {"containers": [container(cpu, json!({}))]}});
    let check = |cpu: Value, expect: Result<&str, &str>| {
        let got = charge(&quota, "pods", None, &pod(cpu));
        assert_eq!(got.as_deref().map_err(String::as_str), expect);
    };
    check(json!({"cpu": "500m"}), Ok("cpu=1,pods=2"));
    check(
        json!({"cpu": "501m"}),
        Err("exceeded quota: q, requested: cpu=501m, used: cpu=500m, limited: cpu=1"),
    );
    check(json!({}), Err("failed quota: q: must specify cpu for: c"));
    assert_eq!(charge(&quota, "secrets", None, &json!({})), Ok("free".to_owned()));
    let unknown = self::quota(json!({"hard": {"secrets": "1"}}), json!({}));
    let refused = charge(&unknown, "secrets", None, &json!({}));
    assert_eq!(refused, Err("status unknown for quota: q, resources: secrets".to_owned()));
}

#[test]
fn an_update_is_charged_only_for_the_increase() {
    let claim = |storage: &str| json!({"spec": {"resources": {"requests": {"storage": storage}}}});
    let quota = quota(json!({"hard": {"requests.storage": "10Gi"}}), json!({"requests.storage": "8Gi"}));
    let check =
        |old: &str, new: &str| charge(&quota, "persistentvolumeclaims", Some(&claim(old)), &claim(new));
    assert_eq!(check("8Gi", "10Gi"), Ok("requests.storage=10Gi".to_owned()));
    assert_eq!(check("8Gi", "6Gi"), Ok("free".to_owned()));
    assert!(check("8Gi", "11Gi").is_err());
}

#[test]
fn scopes_choose_the_objects() {
    let best_effort = json!({"spec": {"containers": [{"name": "c"}], "priorityClassName": "high"}});
    let mut burst = json!({"spec": {"containers": [container(json!({"cpu": "1"}), json!({}))]}});
    burst["spec"]["activeDeadlineSeconds"] = json!(5);
    let select = |name: &str, operator: &str, values: Value| json!({"matchExpressions": [{"scopeName": name, "operator": operator, "values": values}]});
    for (mut spec, of_best_effort, of_burst) in [
        (json!({"scopes": ["BestEffort"]}), true, false),
        (json!({"scopes": ["NotBestEffort"]}), false, true),
        (json!({"scopes": ["Terminating"]}), false, true),
        (json!({"scopes": ["NotTerminating", "BestEffort"]}), true, false),
        (json!({"scopes": ["PriorityClass"]}), true, false),
        (json!({"scopes": ["VolumeAttributesClass"]}), false, false),
        (json!({"scopeSelector": select("PriorityClass", "In", json!(["high"]))}), true, false),
        (json!({"scopeSelector": select("PriorityClass", "NotIn", json!(["high"]))}), false, true),
        (json!({"scopeSelector": select("PriorityClass", "DoesNotExist", json!(null))}), false, true),
        (json!({"scopeSelector": select("CrossNamespacePodAffinity", "Exists", json!(null))}), false, false),
    ] {
        spec["hard"] = json!({"pods": "5"});
        let quota = quota(spec.clone(), json!({"pods": "0"}));
        for (pod, covered) in [(&best_effort, of_best_effort), (&burst, of_burst)] {
            let expect = if covered { "pods=1" } else { "free" };
            assert_eq!(charge(&quota, "pods", None, pod).as_deref(), Ok(expect), "{spec}");
        }
    }
}

#[test]
fn affinity_to_other_namespaces_is_a_scope() {
    let quota =
        quota(json!({"hard": {"pods": "0"}, "scopes": ["CrossNamespacePodAffinity"]}), json!({"pods": "0"}));
    let pod = |term: Value| {
        let weighted = json!([{"weight": 1, "podAffinityTerm": term}]);
        json!({"spec": {"containers": [], "affinity": {
            "podAntiAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": weighted}}}})
    };
    assert!(charge(&quota, "pods", None, &pod(json!({"topologyKey": "zone"}))).is_ok());
    assert!(charge(&quota, "pods", None, &pod(json!({"namespaceSelector": {}}))).is_err());
    assert!(charge(&quota, "pods", None, &pod(json!({"namespaces": ["other"]}))).is_err());
}

#[test]
fn usage_is_measured_for_the_resources_in_the_quota() {
    let quota = quota(json!({"hard": {"pods": "5", "cpu": "3", "secrets": "1", "memory": "1Gi"}}), json!({}));
    let pod = json!({"spec": {"containers": [container(json!({"cpu": "1500m"}), json!({}))]}});
    let costs = [Cost::of(&resource("pods"), &pod), Cost::of(&resource("pods"), &pod)];
    assert_eq!(quota.measure(&resource("pods"), costs.iter(), NOW).to_string(), "cpu=3,memory=0,pods=2");
    assert_eq!(quota.measure(&resource("secrets"), [].iter(), NOW).to_string(), "secrets=0");
}

#[test]
fn only_writes_that_can_cost_are_charged() {
    let (old, mut ends) = (json!({"spec": {}}), json!({"spec": {}}));
    ends["spec"]["activeDeadlineSeconds"] = json!(1);
    let due = |of: &str, subresource: &str, old: Option<&Value>, new: &Value| {
        Charge { resource: &resource(of), subresource, old, new, now: NOW }.is_due()
    };
    assert!(due("pods", "", None, &old));
    assert!(!due("pods", "", Some(&old), &old));
    assert!(due("pods", "", Some(&old), &ends));
    assert!(due("pods", "resize", Some(&old), &old));
    assert!(!due("pods", "status", Some(&old), &old));
    assert!(due("services", "", Some(&old), &old));
    assert!(due("widgets.example.com", "", None, &old));
    assert!(!due("widgets.example.com", "", Some(&old), &old));
    assert!(!due("events", "", None, &old));
}
