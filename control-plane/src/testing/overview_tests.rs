//! Tests the cluster overview against the real API server and controllers.

use std::time::Duration;

use serde_json::{Value, json};

use super::{Cluster, wait_for};

/// The problems that an administrator should see, as pairs of object and a substring of the cause.
const EXPECTED: &[(&str, &str)] = &[
    (
        "Pod default/wrong-probe",
        "liveness probe and was restarted 3 times. Last warning: Liveness probe failed: refused",
    ),
    ("Service default/selector-typo", "app=fien"),
    ("Service default/wrong-port", "named htpp"),
    ("Service default/pending-lb", "port 80 of the nodes is used"),
    ("Ingress default/no-service", "Service default/gone does not exist"),
    ("Ingress default/no-tls-secret", "Secret default/gone does not exist"),
    ("Ingress default/no-class", "IngressClass gone does not exist"),
    ("PersistentVolumeClaim default/gone", "StorageClass gone does not exist"),
    ("HorizontalPodAutoscaler default/no-target", "unable to get the target"),
    ("APIService v1.gone.example.com", "is not present"),
    ("ValidatingWebhookConfiguration no-service", "Service default/gone does not exist"),
    ("Widget default/unready", "out of parts"),
];

#[tokio::test(flavor = "multi_thread")]
async fn the_overview_explains_mistakes_to_callers_who_may_see_them() {
    let cluster = Cluster::builder().nodes(1).start().await.unwrap();
    let admin = cluster.client().unwrap();
    for (collection, name, object) in objects() {
        create(&admin, collection, name, object).await;
    }
    fail_liveness_probe(&admin).await;
    expect(&admin, EXPECTED).await;

    // This user can list pods and Ingresses; the IngressClass grant has no effect. The user cannot list
    // Events or any object that an Ingress references.
    let tenant = cluster.user("tenant", &[]).unwrap().client().unwrap();
    let problems = expect(&tenant, &[("Pod default/wrong-probe", "liveness probe")]).await;
    assert!(!problems[0].contains("refused"), "{problems:?}");
}

/// Returns misconfigured objects, mixed with similar healthy ones.
fn objects() -> Vec<(&'static str, &'static str, Value)> {
    let deployment = |name: &'static str, replicas: u32| {
        let template = json!({"metadata": {"labels": {"app": name}}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
        let spec =
            json!({"replicas": replicas, "selector": {"matchLabels": {"app": name}}, "template": template});
        ("/apis/apps/v1/namespaces/default/deployments", name, json!({"spec": spec}))
    };
    let service = |name: &'static str, kind: &str, app: &str, target: Value| {
        let spec =
            json!({"type": kind, "selector": {"app": app}, "ports": [{"port": 80, "targetPort": target}]});
        ("/api/v1/namespaces/default/services", name, json!({"spec": spec}))
    };
    let ingress = |name: &'static str, service: &str, mut spec: Value| {
        let path = json!({"path": "/", "pathType": "Prefix", "backend": {"service": {"name": service, "port": {"number": 80}}}});
        spec["rules"] = json!([{"host": name, "http": {"paths": [path]}}]);
        ("/apis/networking.k8s.io/v1/namespaces/default/ingresses", name, json!({"spec": spec}))
    };
    let claim = |class: &'static str| {
        let spec = json!({"storageClassName": class, "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
        ("/api/v1/namespaces/default/persistentvolumeclaims", class, json!({"spec": spec}))
    };
    let autoscaler = |name: &'static str| {
        let spec = json!({"scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": name}, "maxReplicas": 3});
        ("/apis/autoscaling/v2/namespaces/default/horizontalpodautoscalers", name, json!({"spec": spec}))
    };
    let gone = json!({"namespace": "default", "name": "gone"});
    let api = json!({"group": "gone.example.com", "version": "v1", "groupPriorityMinimum": 1, "versionPriority": 1, "service": gone});
    let webhook = json!({"name": "w.example.com", "clientConfig": {"service": gone}, "sideEffects": "None", "admissionReviewVersions": ["v1"]});
    let schema = json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
    let version = json!({"name": "v2", "served": true, "storage": true, "schema": schema});
    let crd = json!({"group": "example.com", "scope": "Namespaced", "names": {"kind": "Widget", "plural": "widgets"}, "versions": [version]});
    let unready = json!({"type": "Ready", "status": "False", "message": "out of parts", "lastTransitionTime": "2020-01-01T00:00:00Z"});
    let widget =
        json!({"apiVersion": "example.com/v2", "kind": "Widget", "status": {"conditions": [unready]}});
    let role = json!({"rules": [{"verbs": ["list"], "apiGroups": ["*"], "resources": ["pods", "ingresses", "ingressclasses"]}]});
    let binding = json!({"roleRef": {"kind": "Role", "name": "tenant"}, "subjects": [{"kind": "User", "name": "tenant"}]});
    vec![
        (
            "/apis/apiextensions.k8s.io/v1/customresourcedefinitions",
            "widgets.example.com",
            json!({"spec": crd}),
        ),
        deployment("fine", 1),
        deployment("idle", 0),
        service("fine", "ClusterIP", "fine", json!(8080)),
        service("idle", "ClusterIP", "idle", json!("http")),
        ingress("fine", "fine", json!({})),
        claim("local-path"),
        autoscaler("idle"),
        service("selector-typo", "ClusterIP", "fien", json!(8080)),
        service("wrong-port", "ClusterIP", "fine", json!("htpp")),
        service("pending-lb", "LoadBalancer", "fine", json!(8080)),
        ingress("no-service", "gone", json!({})),
        ingress("no-tls-secret", "fine", json!({"tls": [{"secretName": "gone"}]})),
        ingress("no-class", "fine", json!({"ingressClassName": "gone"})),
        claim("gone"),
        autoscaler("no-target"),
        ("/apis/apiregistration.k8s.io/v1/apiservices", "v1.gone.example.com", json!({"spec": api})),
        (
            "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations",
            "no-service",
            json!({"webhooks": [webhook]}),
        ),
        ("/apis/example.com/v2/namespaces/default/widgets", "unready", widget),
        ("/apis/rbac.authorization.k8s.io/v1/namespaces/default/roles", "tenant", role),
        ("/apis/rbac.authorization.k8s.io/v1/namespaces/default/rolebindings", "tenant", binding),
    ]
}

/// Fakes a node's report of a failing liveness probe, because simulated nodes do not run probes.
async fn fail_liveness_probe(client: &kube::Client) {
    const PODS: &str = "/api/v1/namespaces/default/pods";
    let container = json!({"name": "c", "image": "i", "livenessProbe": {"httpGet": {"port": 1}}});
    let pod = json!({"spec": {"schedulerName": "none", "containers": [container]}});
    let mut pod = create(client, PODS, "wrong-probe", pod).await;
    let (state, last) =
        (json!({"waiting": {"reason": "CrashLoopBackOff"}}), json!({"terminated": {"exitCode": 0}}));
    pod["status"]["containerStatuses"] =
        json!([{"name": "c", "restartCount": 3, "state": state, "lastState": last}]);
    send(client, "PUT", &format!("{PODS}/wrong-probe/status"), &pod).await.unwrap();
    let about =
        json!({"kind": "Pod", "namespace": "default", "name": "wrong-probe", "uid": pod["metadata"]["uid"]});
    for (name, message) in [("a", "Liveness probe failed: refused"), ("b", "Readiness probe failed")] {
        let event =
            json!({"involvedObject": about, "type": "Warning", "reason": "Unhealthy", "message": message});
        create(client, "/api/v1/namespaces/default/events", name, event).await;
    }
}

/// Waits until the overview has exactly these problems, and returns them.
async fn expect(client: &kube::Client, expected: &[(&str, &str)]) -> Vec<String> {
    let mut lines = Vec::new();
    for _ in 0..200 {
        let overview = send(client, "GET", "/kontiki/v1/overview", &Value::Null).await.unwrap();
        let problems = overview["problems"].as_array().unwrap().iter();
        lines = problems
            .map(|problem| format!("{} {}", problem["summary"], problem["cause"]))
            .collect::<Vec<_>>();
        let is_found =
            |it: &(&str, &str)| lines.iter().any(|line| line.contains(it.0) && line.contains(it.1));
        if lines.len() == expected.len() && expected.iter().all(is_found) {
            return lines;
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    panic!("expected {expected:#?}, found {lines:#?}");
}

/// Creates an object, retrying until its CRD is served or the default service account exists.
async fn create(client: &kube::Client, collection: &str, name: &str, mut object: Value) -> Value {
    object["metadata"]["name"] = name.into();
    let object = &object;
    let attempt = move || async move {
        match send(client, "POST", collection, object).await {
            Err(kube::Error::Api(status)) if matches!(status.code, 403 | 404) => None,
            result => Some(result.unwrap()),
        }
    };
    wait_for("an object to be created", attempt).await.unwrap()
}

async fn send(client: &kube::Client, method: &str, path: &str, body: &Value) -> kube::Result<Value> {
    let body = if body.is_null() { Vec::new() } else { body.to_string().into_bytes() };
    let request =
        http::Request::builder().method(method).uri(path).header("content-type", "application/json");
    client.request(request.body(body).unwrap()).await
}
