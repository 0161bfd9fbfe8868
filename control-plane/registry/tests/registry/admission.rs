//! Admission tests for namespaces, service accounts, priority classes, LimitRanges and nodes.

use api::{Reason, objects::Target};
use registry::PatchBody;
use serde_json::json;

use crate::support::{World, as_node, at, config_map, gvr, pod, world};

#[tokio::test]
async fn a_namespace_must_exist() {
    let world = world().await;
    let target = Target::new(gvr("configmaps"), "nowhere", "");
    let refused = world.create_at(&target, config_map("a", json!({}))).await.unwrap_err();
    assert_eq!((refused.code, refused.message.as_str()), (404, "namespaces \"nowhere\" not found"));
}

#[tokio::test(start_paused = true)]
async fn a_service_account_must_exist() {
    let world = world().await;
    let mut object = pod("p");
    object["spec"]["serviceAccountName"] = json!("robot");
    let started = tokio::time::Instant::now();
    let refused = world.create("pods", object).await.unwrap_err();
    assert!(started.elapsed().as_millis() < 500, "only the default service account is awaited");
    assert_eq!(refused.reason, Some(Reason::Forbidden));
    assert_eq!(
        refused.message,
        "pods \"p\" is forbidden: error looking up service account d/robot: serviceaccount \"robot\" not found"
    );
}

#[tokio::test]
async fn a_service_account_can_restrict_the_secrets_of_its_pods() {
    let world = world().await;
    let account = json!({"metadata": {"annotations": {"kubernetes.io/enforce-mountable-secrets": "True"}},
        "secrets": [{"name": "listed"}], "imagePullSecrets": [{"name": "pull"}]});
    let (target, patch) = (at("serviceaccounts", "default"), || PatchBody::Merge(account.clone()));
    for warnings in [1, 0] {
        assert_eq!(world.patch_as(&world.caller, &target, patch()).await.unwrap().warnings.len(), warnings);
    }
    world.read(&target).await.unwrap();
    let importing =
        |name: &str| json!([{"name": "x", "image": "i", "envFrom": [{"secretRef": {"name": name}}]}]);
    let env = json!([{"name": "E", "valueFrom": {"secretKeyRef": {"name": "pull", "key": "k"}}}]);
    for (field, value, code) in [
        ("volumes", json!([{"name": "v", "secret": {"secretName": "other"}}]), Some(403)),
        ("initContainers", importing("other"), Some(403)),
        ("containers", json!([{"name": "c", "image": "i", "env": env}]), Some(403)),
        ("imagePullSecrets", json!([{"name": "listed"}]), Some(403)),
        ("containers", importing("listed"), None),
    ] {
        let mut object = pod("p");
        object["spec"][field] = value;
        assert_eq!(world.create("pods", object).await.err().map(|why| why.code), code, "{field}");
    }
    let ephemeral = at("pods", "p").subresource("ephemeralcontainers");
    for (secret, code) in [("other", Some(403)), ("listed", None)] {
        let mut containers = importing(secret);
        containers[0]["name"] = json!("debug");
        let patched = world.merge(&ephemeral, json!({"spec": {"ephemeralContainers": containers}})).await;
        assert_eq!(patched.err().map(|why| why.code), code, "{secret}");
    }
}

#[tokio::test]
async fn a_token_is_not_mounted_where_it_is_not_wanted() {
    let world = world().await;
    let mut object = pod("p");
    object["spec"]["automountServiceAccountToken"] = json!(false);
    let created = world.create("pods", object).await.unwrap();
    assert!(
        created["spec"]["volumes"].is_null() && created["spec"]["containers"][0]["volumeMounts"].is_null()
    );
}

#[tokio::test]
async fn priorities_come_from_classes() {
    let world = world().await;
    registry::bootstrap::ensure(&world.registry).await.unwrap();
    let mut object = pod("p");
    object["spec"]["priorityClassName"] = json!("system-node-critical");
    assert_eq!(world.create("pods", object.clone()).await.unwrap()["spec"]["priority"], 2_000_001_000);
    object["metadata"]["name"] = json!("q");
    object["spec"]["priorityClassName"] = json!("none");
    let refused = world.create("pods", object).await.unwrap_err();
    assert_eq!(refused.message, "pods \"q\" is forbidden: no PriorityClass with name none was found");
}

#[tokio::test]
async fn a_limit_range_gives_defaults_and_bounds() {
    let world = world().await;
    let range = json!({"metadata": {"name": "r"}, "spec": {"limits": [{"type": "Container",
        "default": {"memory": "64Mi"}, "defaultRequest": {"memory": "32Mi"}, "max": {"memory": "128Mi"}}]}});
    world.create("limitranges", range).await.unwrap();
    world.get("limitranges", "r").await.unwrap();
    let created = world.create("pods", pod("p")).await.unwrap();
    let resources = &created["spec"]["containers"][0]["resources"];
    assert_eq!(*resources, json!({"limits": {"memory": "64Mi"}, "requests": {"memory": "32Mi"}}));
    let mut big = pod("big");
    big["spec"]["containers"][0]["resources"] = json!({"limits": {"memory": "1Gi"}});
    let refused = world.create("pods", big).await.unwrap_err();
    assert_eq!(
        refused.message,
        "pods \"big\" is forbidden: maximum memory usage per Container is 128Mi, but limit is 1Gi"
    );
}

#[tokio::test]
async fn limit_range_defaults_derive_from_its_bounds() {
    let world = world().await;
    let range = json!({"metadata": {"name": "r"}, "spec": {"limits": [{"type": "Container",
        "max": {"cpu": "800m"}, "min": {"cpu": "200m", "memory": "1Mi"}}]}});
    let created = world.create("limitranges", range).await.unwrap();
    let limit = &created["spec"]["limits"][0];
    assert_eq!(limit["default"], json!({"cpu": "800m"}));
    assert_eq!(limit["defaultRequest"], json!({"cpu": "800m", "memory": "1Mi"}));
    world.get("limitranges", "r").await.unwrap();
    world.create("pods", pod("p")).await.unwrap();
}

#[tokio::test]
async fn a_node_writes_only_its_own_objects() {
    let world = world().await;
    let node = as_node("n1");
    let create = async |name: &str| {
        let object = json!({"metadata": {"name": name}});
        world.registry.create(&node, &at("nodes", ""), object, &World::strict()).await
    };
    let own = create("n1").await.unwrap();
    assert!(std::str::from_utf8(&own.json).unwrap().contains("node.kubernetes.io/not-ready"));
    let refused = create("n2").await.unwrap_err();
    assert_eq!(
        refused.message,
        "nodes \"n2\" is forbidden: node \"n1\" is not allowed to modify node \"n2\""
    );
    world.create("pods", pod("p")).await.unwrap();
    let running = || PatchBody::Merge(json!({"status": {"phase": "Running"}}));
    let status = at("pods", "p").subresource("status");
    let refused = world.patch_as(&node, &status, running()).await.unwrap_err();
    assert!(refused.message.contains("can only update pod status for pods with spec.nodeName set to itself"));
    let copy = json!([{"op": "copy", "from": "/spec/containers/0/image", "path": "/status/startTime"}]);
    let quoting = world.patch_as(&node, &status, PatchBody::Json(copy)).await.unwrap_err();
    assert_eq!(quoting.message, refused.message, "the error of an invalid patch would quote the pod");
    world.bind("p", "n1").await.unwrap();
    world.patch_as(&node, &status, running()).await.unwrap();
}
