//! The REST API over a real TLS socket.

use http::Method;
use http_body_util::BodyExt;
use serde_json::{Value, json};

use crate::harness::{ACCOUNTS, ANN, Cluster, DEADLINE, named, wait_for};

const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
const MERGE: &str = "application/merge-patch+json";

fn config_map(name: &str, value: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name, "labels": {"x": value}}, "data": {"k": value}})
}

#[tokio::test]
async fn the_bindings_resource_binds_a_pod() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin().await;
    let path = |rest: &str| format!("/api/v1/namespaces/default/{rest}");
    admin.create(&path("serviceaccounts"), &named("ServiceAccount", "a")).await;
    let spec = json!({"serviceAccountName": "a", "containers": [{"name": "c", "image": "i"}]});
    admin.create(&path("pods"), &json!({"metadata": {"name": "p"}, "spec": spec})).await;
    admin.create(&path("bindings"), &json!({"metadata": {"name": "p"}, "target": {"name": "n"}})).await;
    assert_eq!(admin.get(&path("pods/p")).await.json()["spec"]["nodeName"], "n");
}

#[tokio::test]
async fn an_object_supports_all_verbs() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin().await;
    let created = admin.post(CONFIG_MAPS, &config_map("a", "1")).await;
    assert_eq!(created.code, 201, "{:?}", created.body);
    assert!(!created.json()["metadata"]["uid"].as_str().unwrap().is_empty());
    assert_eq!(admin.post(CONFIG_MAPS, &config_map("a", "1")).await.json()["reason"], "AlreadyExists");

    let path = format!("{CONFIG_MAPS}/a");
    let got = admin.get(&path).await.json();
    assert_eq!(got["data"]["k"], "1");

    let mut changed = got.clone();
    changed["data"]["k"] = "2".into();
    assert_eq!(admin.put(&path, &changed).await.code, 200);
    let stale = admin.put(&path, &changed).await;
    assert_eq!((stale.code.as_u16(), stale.json()["reason"].as_str()), (409, Some("Conflict")));

    let merge = admin.merge(&path, r#"{"data":{"n":"3"}}"#).await;
    assert_eq!(merge.json()["data"], json!({"k": "2", "n": "3"}), "{:?}", merge.body);
    let patch = r#"[{"op":"remove","path":"/data/k"}]"#;
    let patched = admin.send(Method::PATCH, &path, "application/json-patch+json", patch).await;
    assert_eq!(patched.json()["data"], json!({"n": "3"}));
    let applied = "apiVersion: v1\nkind: ConfigMap\nmetadata:\n  name: b\ndata:\n  y: yes\n";
    let apply = format!("{CONFIG_MAPS}/b?fieldManager=test&force=true");
    let applied = admin
        .send(Method::PATCH, &apply, "application/apply-patch+yaml", applied.replace("yes", "'1'"))
        .await;
    assert_eq!(
        (applied.code.as_u16(), &applied.json()["data"]),
        (201, &json!({"y": "1"})),
        "{:?}",
        applied.body
    );

    let list = admin.get(&format!("{CONFIG_MAPS}?labelSelector=x%3D1")).await.json();
    assert_eq!((list["kind"].as_str(), list["items"].as_array().unwrap().len()), (Some("ConfigMapList"), 1));
    assert_eq!(admin.delete(&path).await.json()["status"], "Success");
    assert_eq!(admin.get(&path).await.message(), "configmaps \"a\" not found");
}

#[tokio::test]
async fn malformed_requests_get_upstream_status_codes() {
    const APPLY: &str = "application/apply-patch+yaml";
    const DEFAULT: &str = "/api/v1/namespaces/default";
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin().await;
    let apply = format!("{DEFAULT}?fieldManager=test");
    let table: Vec<(Method, &str, &str, Vec<u8>, u16)> = vec![
        (Method::GET, "/api/v1/watch/namespaces/default?fieldSelector=metadata.name%3Dx", "", vec![], 400),
        (Method::POST, CONFIG_MAPS, "application/json", b"{".to_vec(), 400),
        (Method::POST, CONFIG_MAPS, "application/json", b"[]".to_vec(), 400),
        (Method::POST, CONFIG_MAPS, "application/yaml", b"a: [".to_vec(), 400),
        (Method::POST, CONFIG_MAPS, "text/html", b"{}".to_vec(), 415),
        (Method::POST, CONFIG_MAPS, "application/json", vec![b' '; 3 * 1024 * 1024 + 1], 413),
        (Method::PATCH, "/api/v1/namespaces/default/configmaps/x", "application/json", b"{}".to_vec(), 415),
        (Method::GET, "/api/v1/nothing", "", vec![], 404),
        (Method::GET, "/apis/none/v1", "", vec![], 404),
        (Method::GET, "/api/v1/namespaces/%2e%2e/pods", "", vec![], 404),
        (Method::GET, "/api/v1/namespaces/default/bindings/a", "", vec![], 404),
        (Method::GET, "/api/v1/namespaces/default/bindings", "", vec![], 405),
        (Method::PUT, CONFIG_MAPS, "application/json", b"{}".to_vec(), 405),
        (Method::PUT, DEFAULT, "application/json", b"{}".to_vec(), 400),
        (Method::PATCH, &apply, APPLY, b"{apiVersion: v1, metadata: {name: default}}".to_vec(), 400),
        (Method::PATCH, &apply, APPLY, b"{kind: Namespace, metadata: {name: default}}".to_vec(), 400),
        (Method::PATCH, DEFAULT, MERGE, br#"{"apiVersion": null}"#.to_vec(), 400),
        (Method::PATCH, DEFAULT, MERGE, br#"{"kind": "Pod"}"#.to_vec(), 422),
        (Method::POST, "/version", "", vec![], 405),
        (Method::PATCH, "/api/v1/namespaces/default", MERGE, br#"{"metadata": {"uid": "x"}}"#.to_vec(), 422),
        (Method::GET, "/api/v1/namespaces/default?export=true", "", vec![], 400),
        (Method::GET, "/api/v1/namespaces/default?export=f", "", vec![], 400),
        (Method::GET, "/api/v1/nodes/a%25b", "", vec![], 400),
        (Method::GET, "/api/v1/nodes/none/proxy/x?dryRun=All", "", vec![], 400),
        (Method::DELETE, "/api/v1/nodes?ignoreStoreReadErrorWithClusterBreakingPotential", "", vec![], 422),
        (Method::DELETE, "/api/v1/nodes/none", "application/json", b"null".to_vec(), 404),
        (Method::DELETE, "/api/v1/nodes/none", "application/json", br#"{"kind": ""}"#.to_vec(), 404),
        (Method::GET, "/api/v1/pods?limit=x", "", vec![], 400),
        (Method::POST, "/api/v1/pods", "", vec![], 405),
        (Method::DELETE, "/api/v1/pods", "", vec![], 405),
        (Method::DELETE, "/api/v1/pods/a", "", vec![], 404),
        (Method::GET, "/api/v1/pods?limit=x&watch=1", "", vec![], 400),
        (Method::GET, "/api/v1/pods?timeoutSeconds=5s", "", vec![], 400),
    ];
    for (method, path, media, body, code) in table {
        let mut client = cluster.admin().await;
        let response = client.send(method.clone(), path, media, body).await;
        assert_eq!(response.code, code, "{method} {path} {media}: {:?}", response.body);
        assert_eq!(response.json()["kind"], "Status");
    }
    let mut picky = cluster.admin().await.with("accept", "text/html");
    assert_eq!(picky.get(CONFIG_MAPS).await.code, 406);
    let force = format!("{CONFIG_MAPS}/x?force=true");
    let response = admin.merge(&force, "{}").await;
    assert_eq!(response.code, 422);
    let nameless =
        admin.send(Method::PATCH, &format!("{CONFIG_MAPS}/x"), "application/apply-patch+yaml", "{}").await;
    assert!(nameless.message().contains("fieldManager: Required value"), "{}", nameless.message());
}

#[tokio::test]
async fn health_checks_are_metrics_too() {
    let cluster = Cluster::start().await;
    let response = cluster.admin().await.get("/metrics/slis").await;
    let text = String::from_utf8_lossy(&response.body);
    assert!(text.contains("kubernetes_healthcheck{name=\"etcd\",type=\"readyz\"} 1\n"), "{text}");
    assert!(!text.contains("name=\"shutdown\",type=\"livez\""), "{text}");
}

#[tokio::test]
async fn a_full_store_fails_readiness_while_requests_are_still_served() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin().await;
    cluster.kv.report_full(true);
    for failing in ["/readyz", "/readyz/store-space"] {
        let response = cluster.admin().await.open(Method::GET, failing, "", "").await;
        assert_eq!(response.status(), 500, "{failing}");
        assert_eq!(response.headers()["connection"], "close", "the client must try another server");
    }
    for passing in ["/healthz", "/livez", "/readyz?exclude=store-space", CONFIG_MAPS] {
        assert_eq!(admin.get(passing).await.code, 200, "{passing}");
    }
    cluster.kv.report_full(false);
    assert_eq!(admin.get("/readyz").await.code, 200);
}

#[tokio::test]
async fn anonymous_requests_reach_only_health_endpoints() {
    let cluster = Cluster::start().await;
    let mut anonymous = cluster.without_certificate().await;
    for open in ["/healthz", "/livez", "/readyz", "/version", "/readyz?verbose", "/readyz/etcd"] {
        assert_eq!(anonymous.get(open).await.code, 200, "{open}");
    }
    for closed in
        ["/api", "/apis", "/metrics", "/metrics/slis", "/openapi/v2", "/api/v1/pods", "/", "/healthzx"]
    {
        assert_eq!(anonymous.get(closed).await.code, 403, "{closed}");
    }
    for mut client in [anonymous, cluster.admin().await.with("impersonate-user", "system:anonymous")] {
        let response = client.get("/api").await;
        let expected = r#"forbidden: User "system:anonymous" cannot get path "/api""#;
        assert_eq!((response.code.as_u16(), response.message().as_str()), (403, expected));
    }
    let mut wrong = cluster.without_certificate().await.with("authorization", "Bearer nonsense");
    assert_eq!(wrong.get("/version").await.code, 401);
    let response = cluster.with_token(&format!(" {ANN}")).await.open(Method::GET, "/api", "", "").await;
    assert!(response.headers()["warning"].to_str().unwrap().contains("extra space"));
}

#[tokio::test]
async fn rbac_opens_only_issuer_discovery_to_anonymous_clients() {
    let cluster = Cluster::start().await;
    let (mut admin, mut anonymous) = (cluster.admin().await, cluster.without_certificate().await);
    let paths = ["/.well-known/openid-configuration", "/openid/v1/jwks"];
    for path in paths {
        assert_eq!(anonymous.get(path).await.code, 403, "{path}");
    }
    let everyone = json!({"kind": "Group", "name": "system:unauthenticated"});
    admin.bind_cluster_role("system:discovery", json!({"kind": "User", "name": "system:anonymous"})).await;
    admin.bind_cluster_role("system:service-account-issuer-discovery", everyone).await;
    for path in paths {
        wait_for(path, async || anonymous.get(path).await.code == 200).await;
        assert_eq!(anonymous.post(path, &json!({})).await.code, 403, "{path}");
    }
    for closed in ["/api", "/apis", "/openapi/v2", "/openid/v1/jwks/x"] {
        assert_eq!(anonymous.get(closed).await.code, 403, "{closed}");
    }
    assert!(anonymous.get("/api").await.message().contains("anonymous requests reach only"));
}

#[tokio::test]
async fn an_unhealthy_plugin_shows_its_reason_only_to_monitoring_and_leaves_the_server_ready() {
    struct Unhealthy;
    impl kontiki_apiserver::Report for Unhealthy {
        fn metrics(&self, _: &mut String) {}

        fn health(&self) -> Vec<(String, api::Health)> {
            vec![("backup".into(), api::Health::Unhealthy("cannot list secrets".into()))]
        }
    }
    let cluster = Cluster::start().await;
    cluster.handle.add_report(std::sync::Arc::new(Unhealthy));
    for (mut client, reason) in [
        (cluster.admin().await, "cannot list secrets"),
        (cluster.as_user("bob", &[]).await, "reason withheld"),
        (cluster.without_certificate().await, "reason withheld"),
    ] {
        let response = client.get("/healthz/plugins/backup").await;
        assert_eq!(response.code, 500);
        assert_eq!(response.body, format!("[-]backup failed: {reason}\nplugins check failed\n"));
        for path in ["/healthz", "/livez", "/readyz"] {
            assert_eq!(client.get(path).await.code, 200, "{path}");
        }
    }
}

/// Invariant C1: a request that would fail several checks is rejected by the first one in order.
#[tokio::test]
async fn write_checks_run_in_a_fixed_order() {
    let cluster = Cluster::start().await;
    let nameless = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "No Name"}});
    let nowhere = "/api/v1/namespaces/none/configmaps";
    let mut ann = cluster.with_token(ANN).await;
    let mut admin = cluster.admin().await;
    let mut wrong = cluster.with_token("wrong").await;
    assert_eq!(wrong.post(nowhere, &nameless).await.code, 401, "authentication");
    assert_eq!(ann.post(nowhere, &nameless).await.code, 403, "authorization");
    assert_eq!(admin.post(nowhere, &nameless).await.code, 404, "admission");
    assert_eq!(admin.post("/api/v1/namespaces/default/configmaps", &nameless).await.code, 422, "validation");
}

#[tokio::test]
async fn roles_grant_permissions_and_denials_match_upstream() {
    let cluster = Cluster::start().await;
    let (mut admin, mut ann) = (cluster.admin().await, cluster.with_token(ANN).await);
    let refused = ann.get("/api/v1/namespaces/default/pods").await;
    assert_eq!(
        (refused.code.as_u16(), refused.message().as_str()),
        (
            403,
            r#"pods is forbidden: User "ann" cannot list resource "pods" in API group "" in the namespace "default""#
        )
    );
    let roles = "/apis/rbac.authorization.k8s.io/v1/namespaces/default/roles";
    let role = json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "Role", "metadata": {"name": "r"}, "rules": [
        {"apiGroups": [""], "resources": ["pods"], "verbs": ["list"]},
        {"apiGroups": ["rbac.authorization.k8s.io"], "resources": ["roles"], "verbs": ["create", "patch"]}]});
    assert_eq!(admin.post(roles, &role).await.code, 201);
    let binding = json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "RoleBinding", "metadata": {"name": "r"},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "Role", "name": "r"},
        "subjects": [{"apiGroup": "rbac.authorization.k8s.io", "kind": "Group", "name": "dev"}]});
    let bindings = "/apis/rbac.authorization.k8s.io/v1/namespaces/default/rolebindings";
    assert_eq!(admin.post(bindings, &binding).await.code, 201);
    wait_for("the binding to count", async || ann.get("/api/v1/namespaces/default/pods").await.code == 200)
        .await;
    assert_eq!(ann.get("/api/v1/pods").await.code, 403, "other namespaces stay closed");

    let mut more = role.clone();
    more["metadata"]["name"] = "more".into();
    more["rules"][0]["verbs"] = json!(["list", "delete"]);
    let escalated = ann.post(roles, &more).await;
    assert_eq!(escalated.code, 403);
    assert!(escalated.message().contains("is attempting to grant RBAC permissions not currently held"));
    let patch = r#"{"rules":[{"apiGroups":["*"],"resources":["*"],"verbs":["*"]}]}"#;
    let patched = ann.merge(&format!("{roles}/r"), patch).await;
    assert_eq!(patched.code, 403, "{:?}", patched.body);
}

#[tokio::test]
async fn impersonation_requires_permission() {
    let cluster = Cluster::start().await;
    let review_path = "/apis/authentication.k8s.io/v1/selfsubjectreviews";
    let review = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "SelfSubjectReview"});
    let mut admin = cluster.admin().await.with("impersonate-user", "bob").with("impersonate-group", "ops");
    let response = admin.post(review_path, &review).await;
    assert_eq!(response.code, 201, "{:?}", response.body);
    let user = response.json()["status"]["userInfo"].clone();
    assert_eq!((&user["username"], &user["groups"][0]), (&json!("bob"), &json!("ops")));
    let ann = cluster.with_token(ANN).await;
    let mut ann = ann.with("impersonate-user", "bob");
    assert_eq!(
        ann.get("/api").await.message(),
        r#"forbidden: User "ann" cannot impersonate-on:user-info:get path "/api""#
    );
}

#[tokio::test]
async fn a_watch_delivers_events() {
    let cluster = Cluster::start().await;
    let (mut admin, mut watcher) = (cluster.admin().await, cluster.admin().await);
    assert_eq!(admin.post(CONFIG_MAPS, &config_map("old", "1")).await.code, 201);
    let version =
        admin.get(CONFIG_MAPS).await.json()["metadata"]["resourceVersion"].as_str().unwrap().to_owned();
    let path = format!("{CONFIG_MAPS}?watch=true&resourceVersion={version}&fieldSelector=metadata.name%3Da");
    let mut body = watcher.open(Method::GET, &path, "", "").await.into_body();
    admin.post(CONFIG_MAPS, &config_map("a", "1")).await;
    admin.post(CONFIG_MAPS, &config_map("b", "1")).await;
    admin.delete(&format!("{CONFIG_MAPS}/a")).await;
    let mut text = Vec::new();
    while text.iter().filter(|b| **b == b'\n').count() < 2 {
        let frame = tokio::time::timeout(DEADLINE, body.frame()).await.expect("in time").unwrap().unwrap();
        text.extend_from_slice(frame.data_ref().unwrap());
    }
    let events: Vec<Value> = text
        .split(|b| *b == b'\n')
        .filter(|l| !l.is_empty())
        .map(|l| serde_json::from_slice(l).unwrap())
        .collect();
    let seen: Vec<_> =
        events.iter().map(|e| (e["type"].as_str().unwrap(), &e["object"]["metadata"]["name"])).collect();
    assert_eq!(seen, [("ADDED", &json!("a")), ("DELETED", &json!("a"))]);
}

#[tokio::test]
async fn tables_carry_columns_and_metadata() {
    let cluster = Cluster::start().await;
    let mut admin =
        cluster.admin().await.with("accept", "application/json;as=Table;v=v1;g=meta.k8s.io,application/json");
    admin.post(CONFIG_MAPS, &config_map("a", "1")).await;
    let table = admin.get(&format!("{CONFIG_MAPS}?fieldSelector=metadata.name%3Da")).await.json();
    assert_eq!(
        (table["kind"].as_str(), table["apiVersion"].as_str()),
        (Some("Table"), Some("meta.k8s.io/v1"))
    );
    let names: Vec<_> =
        table["columnDefinitions"].as_array().unwrap().iter().map(|c| c["name"].as_str().unwrap()).collect();
    assert_eq!(names, ["Name", "Data", "Age"]);
    let cells = &table["rows"][0]["cells"];
    assert_eq!((&cells[0], &cells[1]), (&json!("a"), &json!(1)));
    assert_eq!(table["rows"][0]["object"]["kind"], "PartialObjectMetadata");
}

#[tokio::test]
async fn a_service_account_token_lives_as_long_as_its_account() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin().await;
    assert_eq!(admin.post(ACCOUNTS, &named("ServiceAccount", "bot")).await.code, 201);
    let request = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest", "spec": {"expirationSeconds": 600}});
    let issued = admin.post(&format!("{ACCOUNTS}/bot/token"), &request).await;
    assert_eq!(issued.code, 201, "{:?}", issued.body);
    let token = issued.json()["status"]["token"].as_str().unwrap().to_owned();
    let review =
        json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenReview", "spec": {"token": token}});
    let reviews = "/apis/authentication.k8s.io/v1/tokenreviews";
    let status = admin.post(reviews, &review).await.json()["status"].clone();
    assert_eq!(status["user"]["username"], "system:serviceaccount:default:bot", "{status}");
    let own = &status["audiences"][0];
    for (audiences, valid_for) in [(json!(["vault"]), Value::Null), (json!(["vault", own]), json!([own]))] {
        let review = json!({"spec": {"token": ANN, "audiences": audiences}});
        let status = admin.create(reviews, &review).await["status"].take();
        assert_eq!(status["authenticated"] == true, !valid_for.is_null(), "a static token: {status}");
        assert_eq!(status["audiences"], valid_for);
    }
    let mut bot = cluster.with_token(&token).await;
    assert_eq!(bot.get("/api/v1/pods").await.code, 403);
    admin.delete(&format!("{ACCOUNTS}/bot")).await;
    wait_for("the token to die", async || bot.get("/api/v1/pods").await.code == 401).await;
}

#[tokio::test]
async fn a_node_reaches_only_what_its_pods_refer_to() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin().await;
    for name in ["used", "other"] {
        assert_eq!(admin.post("/api/v1/namespaces/default/secrets", &named("Secret", name)).await.code, 201);
    }
    for node in ["n1", "n2"] {
        assert_eq!(admin.post("/api/v1/nodes", &named("Node", node)).await.code, 201);
    }
    admin.post("/api/v1/namespaces/default/serviceaccounts", &named("ServiceAccount", "default")).await;
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p"}, "spec": {"nodeName": "n1",
        "containers": [{"name": "c", "image": "i"}], "volumes": [{"name": "v", "secret": {"secretName": "used"}}]}});
    let pods = "/api/v1/namespaces/default/pods";
    admin.create(pods, &pod).await;
    let mut n1 = cluster.as_user("system:node:n1", &["system:nodes"]).await;
    let mut n2 = cluster.as_user("system:node:n2", &["system:nodes"]).await;
    let secret = |name: &str| format!("/api/v1/namespaces/default/secrets/{name}");
    assert_eq!(n1.get(&secret("used")).await.code, 200);
    assert_eq!(n1.get(&secret("other")).await.code, 403);
    assert_eq!(n2.get(&secret("used")).await.code, 403);
    assert_eq!(n1.get("/api/v1/secrets").await.code, 403);
    assert_eq!(n1.get(&format!("{pods}?fieldSelector=spec.nodeName%3Dn1")).await.code, 200);
    assert_eq!(n1.get("/api/v1/pods?fieldSelector=spec.nodeName%3Dn2").await.code, 403);
    assert_eq!(n1.get("/api/v1/nodes").await.code, 200);
    assert_eq!(n2.get(&format!("{pods}/p")).await.code, 403);
    let status = r#"{"status":{"phase":"Running"}}"#;
    assert_eq!(n2.merge(&format!("{pods}/p/status"), status).await.code, 403);
    let patched = n1.merge(&format!("{pods}/p/status"), status).await;
    assert_eq!(patched.code, 200, "{:?}", patched.body);
    assert_eq!(n1.merge("/api/v1/nodes/absent/status", "{}").await.code, 404);
    assert_eq!(n1.merge("/api/v1/nodes/n2/status", "{}").await.code, 403);

    let requests = "/apis/certificates.k8s.io/v1/namespaces/default/podcertificaterequests";
    let of_n1 = format!("{requests}?fieldSelector=spec.nodeName%3Dn1");
    assert_eq!([n1.get(&of_n1).await.code, n2.get(&of_n1).await.code], [200, 403]);
    assert_eq!(n1.get(requests).await.code, 403);
    assert_eq!(n1.merge(&format!("{requests}/r/status"), "{}").await.code, 403);
    assert_eq!(n1.get("/apis/certificates.k8s.io/v1/clustertrustbundles").await.code, 200);

    // A node can read a volume's CSI Secrets only if one of its pods uses the volume.
    let volume = json!({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": "disk"}, "spec": {
        "capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteOnce"],
        "claimRef": {"namespace": "default", "name": "data"},
        "csi": {"driver": "d", "volumeHandle": "h", "nodeStageSecretRef": {"namespace": "default", "name": "other"}}}});
    admin.create("/api/v1/persistentvolumes", &volume).await;
    assert_eq!(n1.get(&secret("other")).await.code, 403);
    let user = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "user"}, "spec": {"nodeName": "n1",
        "containers": [{"name": "c", "image": "i"}],
        "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]}});
    assert_eq!(admin.post(pods, &user).await.code, 201);
    assert_eq!(n1.get(&secret("other")).await.code, 200);
    assert_eq!(n2.get(&secret("other")).await.code, 403);

    // A node may read its own local volumes and set their `CREATED_ON` annotation, but may make no other
    // changes.
    let (local, disk) = ("/api/v1/persistentvolumes/local", "/api/v1/persistentvolumes/disk");
    assert_eq!(n1.get(local).await.code, 404);
    let on_n1 = json!({"key": "kubernetes.io/hostname", "operator": "In", "values": ["n1"]});
    let volume = json!({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": "local"}, "spec": {
        "capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteOnce"], "local": {"path": "/v"},
        "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [on_n1]}]}}}});
    assert_eq!(admin.post("/api/v1/persistentvolumes", &volume).await.code, 201);
    assert_eq!([n1.get(local).await.code, n2.get(local).await.code], [200, 403]);
    let mark = |value: Option<&str>| json!({"metadata": {"annotations": {client::local_volumes::CREATED_ON: value}}});
    for (path, patch, code) in [
        (local, mark(Some("n1")), 200),
        (local, mark(None), 403),
        (local, json!({"spec": {"persistentVolumeReclaimPolicy": "Delete"}}), 403),
        (disk, mark(Some("n1")), 403),
    ] {
        assert_eq!(n1.merge(path, patch.to_string()).await.code, code, "{path} {patch}");
    }
    assert_eq!(n2.merge(local, mark(Some("n2")).to_string()).await.code, 403);

    // RBAC can grant nodes more, but NodeRestriction still limits their writes.
    let rbac = "rbac.authorization.k8s.io";
    let role = json!({"apiVersion": format!("{rbac}/v1"), "kind": "ClusterRole", "metadata": {"name": "wide"},
        "rules": [{"apiGroups": ["", "apps"], "resources": ["deployments", "pods", "pods/binding", "secrets"], "verbs": ["*"]}]});
    admin.create(&format!("/apis/{rbac}/v1/clusterroles"), &role).await;
    admin.bind_cluster_role("wide", json!({"kind": "Group", "name": "system:nodes"})).await;
    let deployments = "/apis/apps/v1/deployments";
    wait_for("the role to count", async || n2.get(deployments).await.code == 200).await;
    assert_eq!(n2.get(&secret("used")).await.code, 200);
    let binding =
        json!({"apiVersion": "v1", "kind": "Binding", "metadata": {"name": "p"}, "target": {"name": "n2"}});
    assert_eq!(n2.post(&format!("{pods}/p/binding"), &binding).await.code, 403);
    assert_eq!(n2.delete(&format!("{pods}/p")).await.code, 403);
    assert_eq!(n1.delete(&format!("{pods}/p")).await.code, 200);
    assert_eq!(n1.merge(&format!("{pods}/p"), r#"{"metadata": {"labels": {"a": "b"}}}"#).await.code, 403);
}

#[tokio::test]
async fn strict_validation_reports_duplicate_and_unknown_fields_together() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin().await;
    admin.create(CONFIG_MAPS, &config_map("a", "1")).await;
    let path = format!("{CONFIG_MAPS}/a?fieldValidation=Strict");
    let merge = r#"{"data": {"k": "1", "k": "2"}, "odd": 1}"#;
    let operations = r#"[{"op": "add", "path": "/odd", "value": 1, "x": 1}]"#;
    let yaml = "data: {k: a, k: b}\nodd: 1\nodd: 2\n";
    for (method, media, body, code, first) in [
        (Method::PATCH, MERGE, merge, 422, r#"duplicate field "data.k""#),
        (Method::PATCH, "application/json-patch+json", operations, 422, r#"patch unknown field "[0].x""#),
        (Method::PUT, "application/yaml", yaml, 400, "map\n  line 3: key \"odd\" already set in map"),
    ] {
        let response = admin.send(method, &path, media, body).await;
        assert_eq!(response.code, code, "{media}");
        let message = response.message();
        assert!(message.ends_with(&format!(r#"{first}, unknown field "odd""#)), "{message}");
    }
}

#[tokio::test]
async fn an_error_response_carries_warnings() {
    let cluster = Cluster::start().await;
    let path = "/api/v1/namespaces/default/endpoints/none";
    let response = cluster.admin().await.open(Method::GET, path, "", "").await;
    assert_eq!(response.status(), 404);
    assert!(response.headers()["warning"].to_str().unwrap().contains("deprecated"));
    let response = cluster.admin().await.open(Method::POST, CONFIG_MAPS, "", r#"{"metadat": {}}"#).await;
    assert_eq!(response.status(), 422);
    assert!(response.headers()["warning"].to_str().unwrap().contains("unknown field"));
}

#[tokio::test]
async fn a_valid_write_that_fails_later_keeps_its_warnings() {
    const SERVICES: &str = "/api/v1/namespaces/default/services";
    const ADMISSION: &str = "/apis/admissionregistration.k8s.io/v1/validatingadmissionpolic";
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin().await;
    let service = json!({"metadata": {"name": "a"}, "spec": {"type": "ExternalName", "externalName": "a.io", "externalIPs": ["192.0.2.1"]}});
    admin.create(SERVICES, &service).await;
    let rule = json!({"apiGroups": [""], "apiVersions": ["v1"], "operations": ["UPDATE", "DELETE"], "resources": ["services"]});
    let spec =
        json!({"matchConstraints": {"resourceRules": [rule]}, "validations": [{"expression": "false"}]});
    admin.create(&format!("{ADMISSION}ies"), &json!({"metadata": {"name": "p"}, "spec": spec})).await;
    for (name, action) in [("a", "Warn"), ("b", "Deny")] {
        let binding =
            json!({"metadata": {"name": name}, "spec": {"policyName": "p", "validationActions": [action]}});
        admin.create(&format!("{ADMISSION}ybindings"), &binding).await;
    }
    let (object, body) = (format!("{SERVICES}/a"), service.to_string());
    wait_for("the policy", async || admin.put(&object, &service).await.code == 422).await;
    for (method, path, body, code, expected) in [
        (Method::POST, SERVICES, body.clone(), 409, "externalIPs"),
        (Method::PUT, &object, body, 422, "externalIPs"),
        (Method::DELETE, SERVICES, String::new(), 422, "Validation failed"),
    ] {
        let response = cluster.admin().await.open(method.clone(), path, "", body).await;
        let mut warnings = response.headers().get_all("warning").iter();
        assert_eq!(response.status(), code, "{method}");
        assert!(warnings.any(|warning| warning.to_str().unwrap().contains(expected)), "{method}");
    }
}

#[tokio::test]
async fn only_orphan_dependents_makes_a_pending_deletion_return_202() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin().await;
    admin.create(CONFIG_MAPS, &json!({"metadata": {"name": "a", "finalizers": ["a.io/b"]}})).await;
    for (query, code) in [("propagationPolicy=Foreground", 200), ("orphanDependents=false", 202)] {
        assert_eq!(admin.delete(&format!("{CONFIG_MAPS}/a?{query}")).await.code, code, "{query}");
    }
}
