//! Undelete and rollback against the real API server and controllers.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use api::{Reason, Status};
use apiserver::{Pem, pki};
use history::wire::{History, Report};
use http::Method;
use registry::{Caller, Registry};
use serde_json::{Value, json};
use store_client::memory::MemoryKv;
use tokio_util::sync::CancellationToken;

use super::{Cluster, wait_for};
use crate::{AdmissionPlugin, ControlPlane, admission::Request};

const CORE: &str = "/api/v1/namespaces/default";
const APPS: &str = "/apis/apps/v1/namespaces/default";
const CRDS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";

struct Fixture {
    client: kube::Client,
    cluster: Cluster,
}

impl Fixture {
    async fn start(retention: &[&str]) -> Self {
        let rules: Vec<String> = retention.iter().map(ToString::to_string).collect();
        let server = ControlPlane::builder().configure(|options| options.history_retention = rules);
        let cluster = Cluster::builder().control_plane(server).nodes(1).start().await.unwrap();
        Self { client: cluster.client().unwrap(), cluster }
    }

    /// Starts only the API server. The counter sets how many of the next writes to `flaky*` fail.
    async fn failing_with(reason: Reason) -> (Self, Arc<AtomicUsize>) {
        let failures = Arc::new(AtomicUsize::new(0));
        let plugin = Flaky { status: Status::failure(reason, "injected"), failures: failures.clone() };
        let server = ControlPlane::builder().without_scheduler().without_controllers().admission(plugin);
        let cluster = Cluster::builder().control_plane(server).start().await.unwrap();
        (Self { client: cluster.client().unwrap(), cluster }, failures)
    }

    async fn send(&self, method: &str, path: &str, body: Value) -> kube::Result<Value> {
        let media = if method == "PATCH" { "application/apply-patch+yaml" } else { "application/json" };
        let body = if body.is_null() { Vec::new() } else { body.to_string().into_bytes() };
        let request = http::Request::builder().method(method).uri(path).header("content-type", media);
        self.client.request(request.body(body).unwrap()).await
    }

    async fn call(&self, method: &str, path: &str) -> Value {
        self.send(method, path, Value::Null).await.unwrap()
    }

    /// Applies an object server-side, as Helm does.
    async fn apply(&self, path: &str, mut object: Value) -> Value {
        object["metadata"]["name"] = path.rsplit('/').next().into();
        self.send("PATCH", &format!("{path}?fieldManager=helm"), object).await.unwrap()
    }

    /// Waits until a field has the expected value. All fields of a missing object are treated as null.
    async fn wait(&self, path: &str, pointer: &'static str, expected: Value) {
        let expected = &expected;
        let check = move || async move {
            let object = self.send("GET", path, Value::Null).await.unwrap_or_default();
            (object.pointer(pointer).unwrap_or(&Value::Null) == expected).then_some(())
        };
        wait_for(pointer, check).await.unwrap();
    }

    /// Runs a restore and checks that the result matches its dry run.
    async fn restore(&self, request: &str) -> Report {
        let path = format!("/kontiki/v1/{request}&namespace=default");
        let planned = self.call("POST", &format!("{path}&dryRun=true")).await;
        let done = self.call("POST", &path).await;
        assert_eq!(planned["steps"], done["steps"]);
        serde_json::from_value(done).unwrap()
    }
}

/// Rejects a number of writes to objects whose names start with `flaky`.
struct Flaky {
    status: Status,
    failures: Arc<AtomicUsize>,
}

#[async_trait::async_trait]
impl AdmissionPlugin for Flaky {
    fn name(&self) -> &str {
        "Flaky"
    }

    fn handles(&self, request: &Request<'_>) -> bool {
        request.name().starts_with("flaky") && self.failures.load(Ordering::SeqCst) > 0
    }

    async fn validate(&self, _: &Request<'_>, _: &Value) -> Result<(), Status> {
        self.failures.fetch_sub(1, Ordering::SeqCst);
        Err(self.status.clone())
    }
}

fn labeled(kind: &str, version: &str) -> Value {
    json!({"apiVersion": "v1", "kind": kind, "metadata": {"labels": {"v": version}}})
}

/// Returns a cluster-scoped CRD of kind `Boat`.
fn definition(plural: &str) -> Value {
    let schema = json!({"openAPIV3Schema": {"type": "object"}});
    let spec = json!({"group": "example.com", "scope": "Cluster", "names": {"plural": plural, "kind": "Boat"},
        "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}]});
    json!({"metadata": {"name": format!("{plural}.example.com")}, "spec": spec})
}

fn workload(kind: &str, image: &str, mut spec: Value) -> Value {
    spec["selector"] = json!({"matchLabels": {"app": "a"}});
    spec["template"] = json!({"metadata": {"labels": {"app": "a"}}, "spec": {"containers": [{"name": "c", "image": image}]}});
    json!({"apiVersion": "apps/v1", "kind": kind, "spec": spec})
}

#[tokio::test]
async fn server_side_apply_continues_after_a_restore() {
    let (fixture, path) = (Fixture::start(&[]).await, format!("{CORE}/configmaps/a"));
    let map = |data: Value| json!({"apiVersion": "v1", "kind": "ConfigMap", "data": data});
    fixture.apply(&path, map(json!({"v": "1", "debug": "on"}))).await;
    fixture.apply(&path, map(json!({"v": "2"}))).await;
    fixture.restore("rollback?resource=cm&name=a").await;
    let next = json!({"v": "3", "trace": "on"});
    assert_eq!(fixture.apply(&path, map(next.clone())).await["data"], next);
    fixture.call("DELETE", &path).await;
    fixture.restore("undelete?resource=cm&name=a").await;
    assert_eq!(fixture.apply(&path, map(json!({"v": "4"}))).await["data"], json!({"v": "4"}));
}

#[tokio::test]
async fn a_paused_deployment_returns_with_the_pods_that_it_had() {
    let (fixture, path) = (Fixture::start(&[]).await, format!("{APPS}/deployments/a"));
    let pods = format!("{CORE}/pods");
    fixture.apply(&path, workload("Deployment", "released", json!({}))).await;
    fixture.wait(&path, "/status/readyReplicas", json!(1)).await;
    fixture.apply(&path, workload("Deployment", "draft", json!({"paused": true}))).await;
    fixture.call("DELETE", &path).await;
    fixture.wait(&pods, "/items", json!([])).await;
    assert!(fixture.restore("undelete?resource=deploy&name=a").await.complete);
    fixture.wait(&path, "/status/readyReplicas", json!(1)).await;
    fixture.wait(&pods, "/items/0/spec/containers/0/image", json!("released")).await;
}

#[tokio::test]
async fn a_rollback_that_scales_down_keeps_the_claims() {
    let (fixture, path) = (Fixture::start(&[]).await, format!("{APPS}/statefulsets/a"));
    let claim = json!({"metadata": {"name": "data"}, "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}}});
    for replicas in [0, 1] {
        let spec = json!({"replicas": replicas, "volumeClaimTemplates": [claim], "persistentVolumeClaimRetentionPolicy": {"whenScaled": "Delete"}});
        fixture.apply(&path, workload("StatefulSet", "db", spec)).await;
    }
    fixture.wait(&path, "/status/replicas", json!(1)).await;
    let report = fixture.restore("rollback?resource=sts&name=a").await;
    assert!(!report.complete && report.steps[0].partial, "{report:?}");
    fixture.wait(&format!("{CORE}/pods"), "/items", json!([])).await;
    let claim = fixture.call("GET", &format!("{CORE}/persistentvolumeclaims/data-a-0")).await;
    assert!(claim["metadata"]["ownerReferences"].is_null(), "{claim}");
}

#[tokio::test]
async fn a_stateful_set_returns_only_with_its_claims() {
    let (fixture, failures) = Fixture::failing_with(Reason::Forbidden).await;
    let (set, claims) = (format!("{APPS}/statefulsets/a"), format!("{CORE}/persistentvolumeclaims"));
    let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}});
    let templates = json!({"volumeClaimTemplates": [{"metadata": {"name": "flaky"}, "spec": spec}]});
    fixture.apply(&set, workload("StatefulSet", "db", templates)).await;
    let names = ["flaky-a-0", "flaky-a-1", "flaky-b-0"];
    for name in names {
        let claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "spec": spec});
        fixture.apply(&format!("{claims}/{name}"), claim).await;
    }
    // The first claim is already terminating when the StatefulSet is deleted.
    fixture.call("DELETE", &format!("{claims}/flaky-a-0")).await;
    fixture.call("DELETE", &set).await;
    fixture.call("DELETE", &claims).await;
    for name in names {
        let path = format!("{claims}/{name}");
        let mut claim = fixture.call("GET", &path).await;
        claim["metadata"]["finalizers"] = json!([]);
        fixture.send("PUT", &path, claim).await.unwrap();
    }

    let undelete = "/kontiki/v1/undelete?resource=sts&name=a&namespace=default";
    failures.store(1, Ordering::SeqCst);
    for expected in [
        vec![("flaky-a-0", false), ("flaky-a-1", true), ("a", false)],
        vec![("flaky-a-0", true), ("a", true)],
    ] {
        let report: Report = serde_json::from_value(fixture.call("POST", undelete).await).unwrap();
        let steps = report.steps.iter().map(|step| (step.object.name.as_str(), step.error.is_none()));
        assert_eq!(steps.collect::<Vec<_>>(), expected, "{report:?}");
    }
}

#[tokio::test]
async fn every_restore_that_adds_a_replica_restores_its_claim_first() {
    for is_scaled in [true, false] {
        let (fixture, _) = Fixture::failing_with(Reason::Forbidden).await;
        let (path, claim) =
            (format!("{APPS}/statefulsets/a"), format!("{CORE}/persistentvolumeclaims/data-a-0"));
        let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}});
        let templates = json!([{"metadata": {"name": "data"}, "spec": spec}]);
        let set = |replicas: i32| {
            workload("StatefulSet", "db", json!({"replicas": replicas, "volumeClaimTemplates": templates}))
        };
        fixture.apply(&path, set(1)).await;
        fixture
            .apply(&claim, json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "spec": spec}))
            .await;
        let request = if is_scaled {
            fixture.apply(&path, set(0)).await;
            fixture.call("DELETE", &claim).await;
            "rollback?resource=sts&name=a".to_owned()
        } else {
            // The claim is terminating at the restore point of the namespace.
            fixture.call("DELETE", &claim).await;
            let revision = fixture.call("GET", &claim).await["metadata"]["resourceVersion"].take();
            fixture.call("DELETE", &path).await;
            format!("undelete?to={}", revision.as_str().unwrap())
        };
        let mut released = fixture.call("GET", &claim).await;
        released["metadata"]["finalizers"] = json!([]);
        fixture.send("PUT", &claim, released).await.unwrap();

        let report = fixture.restore(&request).await;
        let names: Vec<&str> = report.steps.iter().map(|step| step.object.name.as_str()).collect();
        assert!(report.complete && names == ["data-a-0", "a"], "{report:?}");
    }
}

#[tokio::test]
async fn a_job_that_finished_after_the_moment_is_not_rerun() {
    // If no Job history is retained, the Job's outcome is unknown. `undelete` then reports an incomplete
    // result, and `history` reports a gap.
    for retention in [&[][..], &["jobs.batch=0"]] {
        let (fixture, path) = (Fixture::start(retention).await, "/apis/batch/v1/namespaces/default/jobs/a");
        let pod = json!({"restartPolicy": "Never", "containers": [{"name": "c", "image": "pay"}]});
        let spec = json!({"completions": 0, "ttlSecondsAfterFinished": 0, "template": {"spec": pod}});
        let job = fixture.apply(path, json!({"apiVersion": "batch/v1", "kind": "Job", "spec": spec})).await;
        fixture.wait(path, "/metadata", Value::Null).await;
        let report = fixture.restore(&format!("undelete?to={}", api::meta::resource_version(&job))).await;
        assert_eq!(report.steps[0].action, history::wire::Verb::Skip, "{report:?}");
        assert_eq!(report.complete, retention.is_empty());
        let history: History =
            serde_json::from_value(fixture.call("GET", "/kontiki/v1/history?namespace=default").await)
                .unwrap();
        assert_eq!(history.gaps.is_empty(), retention.is_empty(), "{:?}", history.gaps);
    }
}

#[tokio::test]
async fn a_gap_is_reported_in_its_own_namespace_only() {
    let (kv, shutdown) = (Arc::new(MemoryKv::new()), CancellationToken::new());
    let _stop = shutdown.clone().drop_guard();
    let registry = Registry::start(kv.clone(), registry::Options::default(), shutdown.clone()).await.unwrap();
    let authority = pki::Authority::create("test").unwrap();
    let serving = authority.issue_server("test", &[], &["localhost".into()], &[]).unwrap();
    let mut options = apiserver::Options::default();
    options.bind = ([127, 0, 0, 1], 0).into();
    options.certificate = Pem::Inline(serving.certificate);
    options.key = Pem::Inline(serving.key);
    options.client_ca = Pem::Inline(authority.certificate().into());
    options.service_account_keys = vec![Pem::Inline(pki::signing_key().unwrap())];
    let server = apiserver::Server::bind(options, registry.clone()).await.unwrap();
    let handle = server.handle();
    tokio::spawn(server.run(shutdown));
    handle.ready().await.unwrap();
    registry::bootstrap::ensure(&registry).await.unwrap();
    let (access, admin) = (handle.access(), Caller::new("admin", &["system:masters"]));
    history::serve(&access);

    for (namespace, is_whole) in [("default", false), ("kube-public", true)] {
        let (maps, owner) =
            (format!("/api/v1/namespaces/{namespace}/configmaps"), json!({"metadata": {"name": "a"}}));
        let call = async |method, path: String| access.json(&admin, method, &path, None).await.unwrap();
        access.json(&admin, Method::POST, &maps, Some(&owner)).await.unwrap();
        call(Method::DELETE, format!("{maps}/a")).await;
        kv.forget("/registry/core/secrets/default/", kv.revision());
        let report =
            call(Method::POST, format!("/kontiki/v1/undelete?resource=cm&name=a&namespace={namespace}"))
                .await;
        assert!(report["complete"] == is_whole && report["steps"][0]["action"] == "create", "{report}");
        let history =
            call(Method::GET, format!("/kontiki/v1/history?resource=secrets&namespace={namespace}")).await;
        assert_eq!(history["gaps"] == json!([]), is_whole, "{history}");
    }
}

#[tokio::test]
async fn a_false_owner_reference_hides_nothing_and_operators_keep_their_objects() {
    let fixture = Fixture::start(&[]).await;
    let access = fixture.cluster.servers()[0].api().access();
    let account = Caller::new("system:serviceaccount:default:ci", &[]);
    let create = async |path: &str, object: Value| fixture.send("POST", path, object).await.unwrap();
    create(CRDS, definition("boats")).await;
    let binding = json!({"metadata": {"name": "ci"}, "subjects": [{"kind": "User", "name": account.user}],
        "roleRef": {"kind": "ClusterRole", "name": "cluster-admin"}});
    create("/apis/rbac.authorization.k8s.io/v1/namespaces/default/rolebindings", binding).await;
    let boat = json!({"apiVersion": "example.com/v1", "kind": "Boat", "metadata": {"name": "a"}});
    let boat = create("/apis/example.com/v1/boats", boat).await;
    let path = format!("{APPS}/deployments/a");
    let deployment = fixture.apply(&path, workload("Deployment", "web", json!({}))).await;
    fixture.wait(&path, "/status/readyReplicas", json!(1)).await;

    for (plural, name, owner) in [
        ("configmaps", "forged", &deployment),
        ("pods", "hidden", &deployment),
        ("configmaps", "operated", &boat),
    ] {
        let reference = json!({"apiVersion": owner["apiVersion"], "kind": owner["kind"], "name": "a",
            "uid": owner["metadata"]["uid"], "controller": true});
        let object = json!({"metadata": {"name": name, "ownerReferences": [reference]},
            "spec": {"schedulerName": "none", "containers": [{"name": "c", "image": "miner"}]}});
        access.json(&account, Method::POST, &format!("{CORE}/{plural}"), Some(&object)).await.unwrap();
    }
    let moment = api::meta::resource_version(&deployment);
    for route in ["history", "diff"] {
        let response =
            fixture.call("GET", &format!("/kontiki/v1/{route}?namespace=default&from={moment}")).await;
        let has = |word: &str| response["items"].to_string().contains(word);
        assert!(has("forged") && has("hidden") && has("operated") && !has("ReplicaSet"), "{response}");
    }
    let report = fixture.restore(&format!("rollback?to={moment}&prune=true")).await;
    let steps: Vec<_> =
        report.steps.iter().map(|step| format!("{:?} {}", step.action, step.object.name)).collect();
    assert_eq!(steps, ["Skip operated", "Delete forged", "Delete hidden"]);
}

#[tokio::test]
async fn a_rollback_retries_only_conflicts_and_not_forever() {
    let path = format!("{CORE}/configmaps/flaky");
    let rollback = "/kontiki/v1/rollback?resource=cm&name=flaky&namespace=default&prune=true";
    for (reason, attempts) in [(Reason::Conflict, 8), (Reason::Forbidden, 1)] {
        let (fixture, failures) = Fixture::failing_with(reason).await;
        // Rolling back a creation deletes the object, and rolling back a change updates it.
        for (versions, expected) in [(&["1"][..], Value::Null), (&["1", "2"], json!("1"))] {
            for version in versions {
                fixture.apply(&path, labeled("ConfigMap", version)).await;
            }
            failures.store(attempts, Ordering::SeqCst);
            let error = fixture.send("POST", rollback, Value::Null).await.unwrap_err();
            assert!(error.to_string().contains("injected"), "{error}");
            failures.store(attempts - 1, Ordering::SeqCst);
            assert_eq!(fixture.call("POST", rollback).await["complete"], true);
            fixture.wait(&path, "/metadata/labels/v", expected).await;
        }
    }
}

#[tokio::test]
async fn contents_are_rolled_back_even_if_their_namespace_cannot_be_updated() {
    let (fixture, failures) = Fixture::failing_with(Reason::Forbidden).await;
    let (namespace, map) = ("/api/v1/namespaces/flaky", "/api/v1/namespaces/flaky/configmaps/a");
    let label = async |version| {
        fixture.apply(namespace, labeled("Namespace", version)).await;
        fixture.apply(map, labeled("ConfigMap", version)).await
    };
    let old = label("1").await;
    label("2").await;
    failures.store(1, Ordering::SeqCst);
    let rollback = format!("/kontiki/v1/rollback?namespace=flaky&to={}", api::meta::resource_version(&old));
    assert_eq!(fixture.call("POST", &rollback).await["complete"], false);
    for (path, version) in [(namespace, "2"), (map, "1")] {
        assert_eq!(fixture.call("GET", path).await["metadata"]["labels"]["v"], version, "{path}");
    }
}

#[tokio::test]
async fn an_undelete_waits_until_the_restored_crd_is_served() {
    let fixture = Fixture::start(&[]).await;
    let (boats, boat) = (format!("{CRDS}/boats.example.com"), "/apis/example.com/v1/boats/a");
    fixture.send("POST", CRDS, definition("boats")).await.unwrap();
    fixture.apply(boat, json!({"apiVersion": "example.com/v1", "kind": "Boat"})).await;
    fixture.call("DELETE", &boats).await;
    fixture.wait(&boats, "/metadata", Value::Null).await;

    // The restored CRD is not established while another one has its kind.
    fixture.send("POST", CRDS, definition("ships")).await.unwrap();
    let release_kind = async {
        fixture.wait(&boats, "/status/conditions/0/status", json!("False")).await;
        fixture.call("DELETE", &format!("{CRDS}/ships.example.com")).await;
    };
    let undelete = fixture.call("POST", "/kontiki/v1/undelete?resource=crd&name=boats.example.com");
    let (report, ()) = tokio::join!(undelete, release_kind);
    assert_eq!(report["complete"], true, "{report}");
    fixture.call("GET", boat).await;
}

#[tokio::test]
async fn a_tenant_cannot_purge_the_secrets_of_an_earlier_namespace() {
    let fixture = Fixture::start(&[]).await;
    let (access, tenant) = (fixture.cluster.servers()[0].api().access(), Caller::new("tenant", &[]));
    let (namespace, secret) = ("/api/v1/namespaces/shop", "/api/v1/namespaces/shop/secrets/a");
    let purge = "/kontiki/v1/purge?resource=secrets&namespace=shop&name=a";
    for is_recreated in [false, true] {
        fixture.apply(namespace, labeled("Namespace", "1")).await;
        let binding = json!({"metadata": {"name": "tenant"}, "subjects": [{"kind": "User", "name": "tenant"}],
            "roleRef": {"kind": "ClusterRole", "name": "cluster-admin"}});
        let bindings = "/apis/rbac.authorization.k8s.io/v1/namespaces/shop/rolebindings";
        fixture.send("POST", bindings, binding).await.unwrap();
        fixture.apply(secret, labeled("Secret", "1")).await;
        crate::tests::until(async || access.json(&tenant, Method::GET, secret, None).await.is_ok()).await;
        let result = access.json(&tenant, Method::POST, purge, None).await;
        if is_recreated {
            assert!(result.unwrap_err().to_string().contains("earlier namespace"));
        } else {
            result.unwrap();
            fixture.call("DELETE", namespace).await;
            fixture.wait(namespace, "/metadata", Value::Null).await;
        }
    }
    assert_eq!(fixture.call("POST", purge).await["purged"], 1);
}
