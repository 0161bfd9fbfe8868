//! Tests of pod defaulting, allowed updates, binding and eviction.

use api::Reason;
use registry::PatchBody;
use serde_json::{Value, json};

use crate::support::{World, as_node, at, pod, world};

#[tokio::test]
async fn a_pod_gets_upstream_defaults() {
    let world = world().await;
    let mut object = pod("p");
    object["spec"]["containers"][0]["resources"] = json!({"limits": {"cpu": "1", "memory": "64Mi"}});
    object["spec"]["containers"][0]["image"] = json!("nginx");
    let pod = world.create("pods", object).await.unwrap();
    let spec = &pod["spec"];
    for (field, value) in [
        ("restartPolicy", json!("Always")),
        ("dnsPolicy", json!("ClusterFirst")),
        ("terminationGracePeriodSeconds", json!(30)),
        ("schedulerName", json!("default-scheduler")),
        ("enableServiceLinks", json!(true)),
        ("serviceAccountName", json!("default")),
        ("priority", json!(0)),
        ("preemptionPolicy", json!("PreemptLowerPriority")),
    ] {
        assert_eq!(spec[field], value, "{field}");
    }
    let container = &spec["containers"][0];
    assert_eq!(container["imagePullPolicy"], "Always");
    assert_eq!(container["resources"]["requests"], json!({"cpu": "1", "memory": "64Mi"}));
    assert_eq!(container["terminationMessagePath"], "/dev/termination-log");
    assert_eq!(container["volumeMounts"][0]["mountPath"], "/var/run/secrets/kubernetes.io/serviceaccount");
    assert_eq!(spec["volumes"][0]["name"], container["volumeMounts"][0]["name"]);
    assert_eq!(spec["volumes"][0]["projected"]["sources"].as_array().unwrap().len(), 3);
    assert_eq!(spec["tolerations"].as_array().unwrap().len(), 2);
    assert_eq!(pod["status"]["phase"], json!("Pending"));
    assert_eq!(pod["status"]["qosClass"], json!("Guaranteed"));
}

#[tokio::test]
async fn binding_clears_the_nominated_node() {
    let world = world().await;
    world.create("pods", pod("p")).await.unwrap();
    let nominated = json!({"status": {"nominatedNodeName": "n2"}});
    let waiting = world.merge(&at("pods", "p").subresource("status"), nominated).await.unwrap();
    assert_eq!(waiting["status"]["nominatedNodeName"], "n2");
    world.bind("p", "n1").await.unwrap();
    let bound = world.get("pods", "p").await.unwrap();
    assert_eq!(bound["spec"]["nodeName"], json!("n1"));
    assert_eq!(bound["status"]["nominatedNodeName"], Value::Null);
}

#[tokio::test]
async fn only_a_few_fields_of_a_pod_may_change() {
    let world = world().await;
    world.create("pods", pod("p")).await.unwrap();
    let target = at("pods", "p");
    let image = PatchBody::Strategic(json!({"spec": {"containers": [{"name": "c", "image": "nginx:2"}]}}));
    let changed = world.patch(&target, image).await.unwrap();
    assert_eq!(changed["spec"]["containers"][0]["image"], "nginx:2");
    let refused = world.merge(&target, json!({"spec": {"hostname": "h"}})).await.unwrap_err();
    assert_eq!(refused.code, 422);
    assert!(
        refused.message.starts_with(
            "Pod \"p\" is invalid: spec: Forbidden: pod updates may not change fields other than"
        ),
        "{refused}"
    );
    let toleration = PatchBody::Json(
        json!([{"op": "add", "path": "/spec/tolerations/-", "value": {"key": "k", "operator": "Exists"}}]),
    );
    world.patch(&target, toleration).await.unwrap();
    let removed = world.merge(&target, json!({"spec": {"tolerations": []}})).await.unwrap_err();
    assert!(removed.message.contains("existing toleration can not be modified"), "{removed}");
}

#[tokio::test]
async fn a_pod_is_bound_once() {
    let world = world().await;
    world.create("pods", pod("p")).await.unwrap();
    for (subresource, nameless) in [("binding", json!({"target": {"name": "n1"}})), ("eviction", json!({}))] {
        let refused = world.create_at(&at("pods", "p").subresource(subresource), nameless).await.unwrap_err();
        assert_eq!(refused.code, 400, "{subresource}");
    }
    let stale = json!({"metadata": {"name": "p", "resourceVersion": "1"}, "target": {"name": "n1"}});
    assert_eq!(world.create_at(&at("pods", "p").subresource("binding"), stale).await.unwrap_err().code, 409);
    assert_eq!(world.bind("p", "n1").await.unwrap()["status"], "Success");
    let bound = world.get("pods", "p").await.unwrap();
    assert_eq!(bound["spec"]["nodeName"], "n1");
    assert_eq!(bound["status"]["conditions"][0]["type"], "PodScheduled");
    assert_eq!(bound["status"]["conditions"][0]["status"], "True");
    let again = world.bind("p", "n2").await.unwrap_err();
    assert_eq!(again.reason, Some(Reason::Conflict));
    assert_eq!(
        again.message,
        "Operation cannot be fulfilled on pods/binding \"p\": pod p is already assigned to node \"n1\""
    );
    assert_eq!(world.bind("none", "n1").await.unwrap_err().code, 404);
}

#[tokio::test]
async fn an_eviction_spends_the_disruption_budget() {
    let world = world().await;
    for name in ["a", "b"] {
        world.create("pods", pod(name)).await.unwrap();
        world.bind(name, "n1").await.unwrap();
        let running = json!({"status": {"phase": "Running"}});
        world.merge(&at("pods", name).subresource("status"), running).await.unwrap();
    }
    let budget = json!({"metadata": {"name": "pdb"}, "spec": {"minAvailable": 1, "selector": {"matchLabels": {"app": "x"}}}});
    world.create("poddisruptionbudgets", budget).await.unwrap();
    let allowed = json!({"status": {"disruptionsAllowed": 1, "observedGeneration": 1}});
    world.merge(&at("poddisruptionbudgets", "pdb").subresource("status"), allowed).await.unwrap();
    let evict = async |name: &str| {
        world.create_at(&at("pods", name).subresource("eviction"), json!({"metadata": {"name": name}})).await
    };
    let forced = json!({"metadata": {"name": "a"}, "deleteOptions": {"ignoreStoreReadErrorWithClusterBreakingPotential": true}});
    assert_eq!(
        world.create_at(&at("pods", "a").subresource("eviction"), forced).await.unwrap_err().code,
        422
    );
    let rule = json!({"apiGroups": ["policy"], "apiVersions": ["v1"], "operations": ["UPDATE"],
        "resources": ["poddisruptionbudgets/status"]});
    let spec = json!({"matchConstraints": {"resourceRules": [rule]},
        "validations": [{"expression": "false", "messageExpression": "request.userInfo.username"}]});
    crate::policies::bind(&world, "validating", "p", spec, json!({"validationActions": ["Deny"]})).await;
    let refused = evict("a").await.unwrap_err();
    assert!(refused.message.ends_with("denied request: system:apiserver"), "{refused}");
    world.delete("validatingadmissionpolicybindings", "p", json!({})).await.unwrap();
    world.get("validatingadmissionpolicybindings", "p").await.unwrap_err();
    evict("a").await.unwrap();
    let spent = world.get("poddisruptionbudgets", "pdb").await.unwrap();
    assert_eq!(spent["status"]["conditions"][0]["reason"], "InsufficientPods");
    let evicted = world.get("pods", "a").await.unwrap();
    assert!(evicted["metadata"]["deletionTimestamp"].is_string());
    let conditions = evicted["status"]["conditions"].as_array().unwrap();
    let condition = conditions.iter().find(|condition| condition["type"] == "DisruptionTarget").unwrap();
    assert_eq!(condition["reason"], "EvictionByEvictionAPI");
    let refused = evict("b").await.unwrap_err();
    assert_eq!(
        (refused.code, refused.message.as_str()),
        (429, "Cannot evict pod as it would violate the pod's disruption budget.")
    );
    assert_eq!(refused.details.unwrap().retry_after_seconds, None, "else clients try again by themselves");

    // The pod is not ready and enough other pods are healthy, so it can be evicted.
    let enough = json!({"status": {"currentHealthy": 1, "desiredHealthy": 1}});
    world.merge(&at("poddisruptionbudgets", "pdb").subresource("status"), enough).await.unwrap();
    evict("b").await.unwrap();
    assert!(world.get("pods", "b").await.unwrap()["metadata"]["deletionTimestamp"].is_string());
}

#[tokio::test]
async fn a_budget_without_a_selector_covers_no_pods_and_an_empty_selector_covers_all() {
    for (spec, expected) in [
        (json!({"maxUnavailable": 0}), Ok(())),
        (json!({"maxUnavailable": 0, "selector": null}), Ok(())),
        (json!({"maxUnavailable": 0, "selector": {}}), Err(429)),
    ] {
        let world = world().await;
        world.create("pods", pod("p")).await.unwrap();
        let running = json!({"status": {"phase": "Running"}});
        world.merge(&at("pods", "p").subresource("status"), running).await.unwrap();
        world.create("poddisruptionbudgets", json!({"metadata": {"name": "b"}, "spec": spec})).await.unwrap();
        let evicted = world
            .create_at(&at("pods", "p").subresource("eviction"), json!({"metadata": {"name": "p"}}))
            .await;
        assert_eq!(evicted.map(drop).map_err(|refused| refused.code), expected, "{spec}");
    }
}

#[tokio::test]
async fn a_node_evicts_only_its_own_pods() {
    let world = world().await;
    world.create("pods", pod("p")).await.unwrap();
    world.bind("p", "n1").await.unwrap();
    let evict = async |node: &str| {
        let target = at("pods", "p").subresource("eviction");
        let eviction = json!({"metadata": {"name": "p"}});
        world.registry.create(&as_node(node), &target, eviction, &World::strict()).await
    };
    let before = world.get("pods", "p").await.unwrap();
    assert_eq!(evict("n2").await.unwrap_err().code, 403);
    assert_eq!(world.get("pods", "p").await.unwrap(), before, "it has no mark either");
    evict("n1").await.unwrap();
    let evicted = world.get("pods", "p").await.unwrap();
    assert!(evicted["metadata"]["deletionTimestamp"].is_string());
    assert!(evicted["status"]["conditions"].to_string().contains("DisruptionTarget"));
}

#[tokio::test]
async fn the_pods_of_a_stateful_set_have_the_volumes_of_its_claims() {
    let world = world().await;
    let mut set = crate::support::deployment("db");
    set["kind"] = json!("StatefulSet");
    set["spec"]["serviceName"] = json!("db");
    set["spec"]["template"]["spec"]["containers"][0]["volumeMounts"] =
        json!([{"name": "data", "mountPath": "/data"}]);
    let refused = world.create("statefulsets", set.clone()).await.unwrap_err();
    assert!(refused.message.contains("volumeMounts[0].name: Not found: \"data\""), "{refused}");
    set["spec"]["volumeClaimTemplates"] = json!([{"metadata": {"name": "data"},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}}]);
    world.create("statefulsets", set).await.unwrap();
}

#[tokio::test]
async fn a_workload_selects_its_own_template_and_keeps_its_selector() {
    let world = world().await;
    let mut wrong = crate::support::deployment("web");
    wrong["spec"]["template"]["metadata"]["labels"] = json!({"app": "other"});
    let refused = world.create("deployments", wrong).await.unwrap_err();
    assert!(refused.message.contains("`selector` does not match template `labels`"), "{refused}");
    world.create("deployments", crate::support::deployment("web")).await.unwrap();
    let patch = json!({"spec": {"selector": {"matchLabels": {"app": "b"}}, "template": {"metadata": {"labels": {"app": "b"}}}}});
    let refused = world.merge(&at("deployments", "web"), patch).await.unwrap_err();
    assert!(refused.message.ends_with("field is immutable"), "{refused}");
}

#[tokio::test]
async fn a_job_selects_by_its_own_uid() {
    let world = world().await;
    let job = json!({"metadata": {"name": "j"}, "spec": {"template": {"spec": {"restartPolicy": "Never", "containers": [{"name": "c", "image": "i"}]}}}});
    let created = world.create("jobs", job).await.unwrap();
    let uid = &created["metadata"]["uid"];
    assert_eq!(&created["spec"]["selector"]["matchLabels"]["batch.kubernetes.io/controller-uid"], uid);
    assert_eq!(&created["spec"]["template"]["metadata"]["labels"]["controller-uid"], uid);
    assert_eq!((&created["spec"]["completions"], &created["spec"]["backoffLimit"]), (&json!(1), &json!(6)));
}

#[tokio::test]
async fn ephemeral_containers_are_added_and_stay() {
    let world = world().await;
    world.create("pods", pod("p")).await.unwrap();
    let target = at("pods", "p").subresource("ephemeralcontainers");
    let debugger = json!({"spec": {"ephemeralContainers": [{"name": "debug", "image": "busybox"}]}});
    let added = world.patch(&target, PatchBody::Strategic(debugger)).await.unwrap();
    assert_eq!(added["spec"]["ephemeralContainers"][0]["imagePullPolicy"], "Always");
    let none = json!({"spec": {"ephemeralContainers": []}});
    assert_eq!(world.merge(&target, none).await.unwrap_err().code, 422);
}

#[tokio::test]
async fn a_node_registers_with_its_status_and_a_status_write_replaces_labels() {
    let world = world().await;
    let node =
        json!({"metadata": {"name": "n1", "labels": {"zone": "a"}}, "status": {"capacity": {"cpu": "2"}}});
    assert_eq!(world.create("nodes", node).await.unwrap()["status"]["capacity"]["cpu"], "2");
    let status = json!({"metadata": {"name": "n1"}, "status": {"capacity": {"cpu": "4"}}});
    let written = world.update_at(&at("nodes", "n1").subresource("status"), status).await.unwrap();
    assert_eq!(written["metadata"].get("labels"), None);
    assert_eq!(written["status"]["allocatable"]["cpu"], json!("4"));
}

#[tokio::test]
async fn a_patch_of_the_status_can_remove_the_last_finalizer() {
    let world = world().await;
    let held =
        json!({"metadata": {"name": "n1", "labels": {"zone": "a"}, "finalizers": ["example.com/cleanup"]}});
    world.create("nodes", held).await.unwrap();
    world.delete("nodes", "n1", json!({})).await.unwrap();
    let status = at("nodes", "n1").subresource("status");
    let kept = world.merge(&status, json!({"metadata": {"labels": null}})).await.unwrap();
    assert_eq!(kept["metadata"].get("labels"), None);
    assert_eq!(kept["metadata"]["finalizers"], json!(["example.com/cleanup"]));
    world.patch(&status, PatchBody::Strategic(json!({"metadata": {"finalizers": null}}))).await.unwrap();
    assert_eq!(world.get("nodes", "n1").await.unwrap_err().code, 404);
}

#[tokio::test]
async fn a_node_cannot_claim_foreign_pod_ips() {
    let world = world().await;
    let built_in = json!({api::identity::BUILT_IN_NETWORK: "true"});
    for (name, labels, cidr) in [
        ("own", &built_in, "10.0.1.0/24"),
        ("other", &built_in, "10.0.2.0/24"),
        ("cni", &json!({}), "10.0.3.0/24"),
    ] {
        let node = json!({"metadata": {"name": name, "labels": labels}, "spec": {"podCIDR": cidr}});
        world.create("nodes", node).await.unwrap();
    }
    crate::support::until("the cache", async || {
        world.registry.cached(&crate::support::gvr("nodes")).is_some_and(|all| all.get("", "cni").is_some())
    })
    .await;
    let rows = [
        ("own", false, "10.0.1.5", None),
        ("own", false, "10.0.2.5", Some(403)),
        ("own", false, "192.0.2.1", Some(403)),
        ("own", true, "192.0.2.1", None),
        ("own", true, "10.0.2.5", Some(403)),
        ("cni", false, "172.16.0.5", None),
        ("cni", false, "10.0.2.5", Some(403)),
    ];
    for (index, (node, host_network, ip, expected)) in rows.into_iter().enumerate() {
        let name = format!("p{index}");
        let mut object = pod(&name);
        object["spec"]["nodeName"] = json!(node);
        object["spec"]["hostNetwork"] = json!(host_network);
        world.create("pods", object).await.unwrap();
        let patch = PatchBody::Merge(json!({"status": {"podIP": ip, "podIPs": [{"ip": ip}]}}));
        let target = at("pods", &name).subresource("status");
        let written = world.registry.patch(&as_node(node), &target, patch, &World::strict()).await;
        assert_eq!(written.err().map(|status| status.code), expected, "{node} {host_network} {ip}");
    }
}

#[tokio::test]
async fn a_mirror_pod_must_belong_to_its_node() {
    let world = world().await;
    let uid =
        world.create("nodes", json!({"metadata": {"name": "n1"}})).await.unwrap()["metadata"]["uid"].clone();
    crate::support::until("the cache", async || {
        world.registry.cached(&crate::support::gvr("nodes")).is_some_and(|all| all.get("", "n1").is_some())
    })
    .await;
    let owner = json!({"apiVersion": "v1", "kind": "Node", "name": "n1", "uid": uid, "controller": true});
    for (owners, expected) in [(json!([]), Some(403)), (json!([owner]), None)] {
        let mut object = pod("p");
        object["spec"]["nodeName"] = json!("n1");
        object["metadata"]["annotations"] = json!({"kubernetes.io/config.mirror": "x"});
        object["metadata"]["ownerReferences"] = owners;
        let written = world.registry.create(&as_node("n1"), &at("pods", ""), object, &World::strict()).await;
        assert_eq!(written.err().map(|status| status.code), expected);
    }
}

#[tokio::test]
async fn a_node_cannot_report_the_pool_address_of_a_service() {
    let world = world().await;
    world.create("nodes", json!({"metadata": {"name": "n1"}})).await.unwrap();
    let spec = json!({"type": "LoadBalancer", "ports": [{"port": 80}]});
    world.create("services", crate::support::service("web", spec)).await.unwrap();
    let announced = json!({"type": "kontiki.io/Announced", "status": "True", "reason": "AddressPool", "message": "",
        "lastTransitionTime": "2026-01-01T00:00:00Z"});
    let status = json!({"conditions": [announced], "loadBalancer": {"ingress": [{"ip": "192.0.2.240"}]}});
    world.merge(&at("services", "web").subresource("status"), json!({"status": status})).await.unwrap();
    // A consistent read waits for the cache.
    world.get("services", "web").await.unwrap();
    for (address, expected) in [("192.0.2.240", Some(403)), ("192.0.2.1", None)] {
        let patch = json!({"status": {"addresses": [{"type": "ExternalIP", "address": address}]}});
        let target = at("nodes", "n1").subresource("status");
        let written = world.patch_as(&as_node("n1"), &target, PatchBody::Merge(patch)).await;
        assert_eq!(written.err().map(|status| status.code), expected, "{address}");
    }
}

#[tokio::test]
async fn a_resize_defaults_requests_to_limits() {
    let world = world().await;
    let mut object = pod("p");
    object["spec"]["containers"][0]["resources"] = json!({"limits": {"cpu": "1"}});
    let mut object = world.create("pods", object).await.unwrap();
    object["spec"]["containers"][0]["resources"] = json!({"limits": {"cpu": "2"}});
    let resized = world.update_at(&at("pods", "p").subresource("resize"), object).await.unwrap();
    assert_eq!(resized["spec"]["containers"][0]["resources"]["requests"], json!({"cpu": "2"}));
}

#[tokio::test]
async fn a_mirror_pod_has_no_ephemeral_containers() {
    let world = world().await;
    let mut object = pod("p");
    object["spec"]["nodeName"] = json!("n1");
    object["metadata"]["annotations"] = json!({"kubernetes.io/config.mirror": "x"});
    world.create("pods", object).await.unwrap();
    let debugger = json!({"spec": {"ephemeralContainers": [{"name": "debug", "image": "busybox"}]}});
    let refused =
        world.merge(&at("pods", "p").subresource("ephemeralcontainers"), debugger).await.unwrap_err();
    assert!(refused.message.contains("static pods do not support"), "{refused}");
}

#[tokio::test]
async fn an_apply_to_a_subresource_owns_only_what_it_writes() {
    let world = world().await;
    let mut object = pod("p");
    object["spec"]["containers"][0]["resizePolicy"] =
        json!([{"resourceName": "cpu", "restartPolicy": "NotRequired"}]);
    let mut object = world.create("pods", object).await.unwrap();
    object["spec"]["containers"][0]["resizePolicy"][0]["restartPolicy"] = json!("RestartContainer");
    assert_eq!(world.update_at(&at("pods", "p").subresource("resize"), object).await.unwrap_err().code, 422);
    let spec = json!({"hostname": "h", "ephemeralContainers": [{"name": "debug", "image": "busybox"}],
        "containers": [{"name": "c", "image": "other", "resizePolicy": [{"resourceName": "cpu", "restartPolicy": "NotRequired"}]}]});
    for (subresource, owned) in
        [("resize", "f:resizePolicy"), ("ephemeralcontainers", "f:ephemeralContainers")]
    {
        let object = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p"}, "spec": spec});
        let target = at("pods", "p").subresource(subresource);
        let applied = world.patch(&target, PatchBody::Apply { object, force: false }).await.unwrap();
        let entries = applied["metadata"]["managedFields"].as_array().unwrap();
        let entry = entries.iter().find(|entry| entry["subresource"] == subresource).unwrap().to_string();
        assert!(entry.contains(owned) && !entry.contains("f:hostname"), "{entry}");
    }
}

#[tokio::test]
async fn pods_are_selected_by_legacy_fields_and_their_node_cannot_change_the_qos_class() {
    let world = world().await;
    world.create("pods", pod("p")).await.unwrap();
    world.bind("p", "n1").await.unwrap();
    for (selector, count) in [("spec.host=n1", 1), ("spec.host=n2", 0), ("status.podIPs=", 1)] {
        let options = registry::ListOptions { field_selector: selector.into(), ..Default::default() };
        assert_eq!(world.list("pods", options).await.unwrap().items.len(), count, "{selector}");
    }
    let patch = PatchBody::Merge(json!({"status": {"qosClass": "Burstable"}}));
    world.patch_as(&as_node("n1"), &at("pods", "p").subresource("status"), patch).await.unwrap();
    assert_eq!(world.get("pods", "p").await.unwrap()["status"]["qosClass"], "BestEffort");
}

#[tokio::test]
async fn deleting_a_job_without_a_propagation_policy_warns() {
    let world = world().await;
    let template = json!({"spec": {"restartPolicy": "Never", "containers": [{"name": "c", "image": "i"}]}});
    world.create("jobs", json!({"metadata": {"name": "j"}, "spec": {"template": template}})).await.unwrap();
    for (options, count) in [(Value::Null, 1), (json!({"propagationPolicy": "Orphan"}), 0)] {
        let deletion =
            world.registry.delete(&world.caller, &at("jobs", "j"), options, &World::strict()).await;
        assert_eq!(deletion.unwrap().warnings.len(), count);
    }
}

#[tokio::test]
async fn only_a_node_may_report_an_unexpected_restart() {
    let world = world().await;
    let mut object = pod("p");
    object["spec"]["restartPolicy"] = json!("Never");
    world.create("pods", object).await.unwrap();
    world.bind("p", "n").await.unwrap();
    let target = at("pods", "p").subresource("status");
    let patch = |state: &str| json!({"status": {"containerStatuses": [{"name": "c", "state": {state: {}}}]}});
    world.merge(&target, patch("terminated")).await.unwrap();
    assert_eq!(world.merge(&target, patch("running")).await.unwrap_err().code, 422);
    world.patch_as(&as_node("n"), &target, PatchBody::Merge(patch("running"))).await.unwrap();
}

#[tokio::test]
async fn a_resize_keeps_the_claims_of_a_container() {
    let world = world().await;
    let mut object = pod("p");
    object["spec"]["resourceClaims"] = json!([{"name": "gpu", "resourceClaimName": "gpu"}]);
    object["spec"]["containers"][0]["resources"] =
        json!({"requests": {"cpu": "1"}, "claims": [{"name": "gpu"}]});
    world.create("pods", object.clone()).await.unwrap();
    for (field, value, code) in [("requests", json!({"cpu": "2"}), None), ("claims", json!([]), Some(422))] {
        object["spec"]["containers"][0]["resources"][field] = value;
        let resized = world.update_at(&at("pods", "p").subresource("resize"), object.clone()).await;
        assert_eq!(resized.err().map(|refused| refused.code), code, "{field}");
    }
}
