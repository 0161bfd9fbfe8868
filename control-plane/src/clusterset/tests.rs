//! Tests in which in-memory clusters join a cluster set over the network, leave it, or are compromised.

use api::{
    GroupVersionResource, Status,
    objects::{ListOptions, Objects as _, PatchType, Scope, Target, WriteOptions},
};
use client::grpc::{ClientTls, Config, Remote, Token as Bearer};
use jiff::SignedDuration;
use k8s_openapi::api::{
    core::v1::{ConfigMap, Namespace, Secret},
    rbac::v1::{ClusterRole, RoleBinding},
};
use multicluster::{ClusterProperty, admin};
use operations::join::{
    Invitation, Token,
    clusterset::{Administrator, Error},
};
use serde_json::{Value, json};

use crate::{ControlPlane, Options, tests::until};

const EXPORTS: &str = "multicluster.kontiki.io/v1alpha1/exportedservices";
const NETWORKS: &str = "multicluster.kontiki.io/v1alpha1/clusternetworks";
const WORKS: &str = "multicluster.kontiki.io/v1alpha1/works";
const PROFILES: &str = "multicluster.x-k8s.io/v1alpha1/clusterprofiles";
const LEASES: &str = "coordination.k8s.io/v1/leases";

struct Cluster {
    server: ControlPlane,
    admin: Administrator,
}

impl Cluster {
    async fn start(pods: &str) -> Self {
        let listen = "127.0.0.1:0".parse().unwrap();
        let options = Options { listen, cluster_cidr: pods.parse().unwrap(), ..Options::default() };
        Self::of(ControlPlane::builder().options(options).in_memory().start().await.unwrap()).await
    }

    async fn of(server: ControlPlane) -> Self {
        let admin = Administrator::new(server.pki(), server.address()).unwrap();
        until(async || {
            admin.client().namespaced::<ConfigMap>("kube-public").get("cluster-info").await.is_ok()
        })
        .await;
        Self { server, admin }
    }

    async fn hub() -> Self {
        let hub = Self::start("10.201.0.0/16").await;
        hub.admin.init("a").await.unwrap();
        hub
    }

    async fn token(&self) -> Token {
        self.admin.token(SignedDuration::from_hours(1)).await.unwrap()
    }

    async fn join(&self, name: &str, hub: &Self, token: Token) -> Result<(), Error> {
        self.admin.join(name, &Invitation { address: hub.server.url(), token }).await
    }

    /// Returns the names of the clusters in this cluster's cluster set, or nothing if it is not in one.
    async fn members(&self) -> Vec<String> {
        let members = admin::status(self.admin.client()).await.map(|status| status.members);
        members.unwrap_or_default().into_iter().map(|member| member.name).collect()
    }

    async fn membership(&self) -> Option<Value> {
        let secret: Secret =
            self.server.client().namespaced("kube-system").get_opt("kontiki-clusterset").await.unwrap()?;
        serde_json::from_slice(&secret.data?["membership.json"].0).ok()
    }

    /// Returns the token with which this cluster authenticates to the hub, as an attacker who compromised the
    /// cluster would find it.
    async fn credential(&self) -> String {
        self.membership().await.unwrap()["hub"]["token"].as_str().unwrap().to_owned()
    }

    fn as_user(&self, user: &str, group: &str) -> Remote {
        let (pki, urls) = (self.server.pki(), [self.server.url()]);
        let issued = pki.client(user, &[group]).unwrap();
        let tls = ClientTls::new(pki.ca().into(), issued.certificate.into(), issued.key.into());
        Remote::connect(&urls, &tls).unwrap()
    }

    fn connect(&self, token: &str) -> Remote {
        let mut config = Config::new(vec![self.server.url()], self.server.pki().ca().into());
        config.token = Some(Bearer::fixed(token));
        Remote::from_config(&config).unwrap()
    }
}

/// `resource` is `GROUP/VERSION/PLURAL`, and `path` is `NAMESPACE/NAME/SUBRESOURCE`, with optional trailing
/// parts.
async fn call(remote: &Remote, verb: &str, resource: &str, path: &str, body: Value) -> Result<Value, Status> {
    let part = |text: &str, index: usize| text.split('/').nth(index).unwrap_or_default().to_owned();
    let resource = GroupVersionResource::new(&part(resource, 0), &part(resource, 1), &part(resource, 2));
    let scope = Scope { resource, namespace: part(path, 0) };
    let target = Target { scope, name: part(path, 1), subresource: part(path, 2) };
    let (body, options) = (body.to_string().into(), WriteOptions::default());
    let response = match verb {
        "list" => return remote.list(&target.scope, &ListOptions::default()).await.map(|_| Value::Null),
        "get" => remote.get(&target).await,
        "create" => remote.create(&target, body, &options).await,
        "update" => remote.update(&target, body, &options).await,
        "patch" => remote.patch(&target, PatchType::Merge, body, &options).await,
        "delete" => remote.delete(&target, "{}".into(), &options).await,
        other => panic!("no verb {other}"),
    };
    Ok(serde_json::from_slice(&response?).unwrap())
}

#[tokio::test(flavor = "multi_thread")]
async fn clusters_join_are_refused_leave_and_are_removed() {
    let (hub, b, overlapping) = (
        Cluster::hub().await,
        Cluster::start("10.202.0.0/16").await,
        Cluster::start("10.201.128.0/17").await,
    );
    let token = hub.token().await;
    let error_text = overlapping.join("c", &hub, token.clone()).await.unwrap_err().to_string();
    assert!(
        error_text.contains("overlaps with the pod CIDR 10.201.0.0/16 of the member a")
            && error_text.contains("--cluster-cidr"),
        "{error_text}"
    );
    assert!(
        overlapping.server.client().all::<Namespace>().get_opt("kontiki-clusterset").await.unwrap().is_none()
    );

    b.join("b", &hub, token.clone()).await.unwrap();
    until(async || b.members().await == ["a", "b"]).await;
    for (name, value) in [("cluster.clusterset.k8s.io", "b"), ("clusterset.k8s.io", "a")] {
        assert_eq!(b.server.client().all::<ClusterProperty>().get(name).await.unwrap().spec["value"], value);
    }
    let error_text = overlapping.join("c", &hub, token).await.unwrap_err().to_string();
    assert!(error_text.contains("was used"), "{error_text}");
    assert!(admin::leave(hub.admin.client()).await.unwrap_err().to_string().contains("hub cannot leave"));

    assert_eq!(admin::leave(b.admin.client()).await.unwrap(), None);
    until(async || hub.members().await == ["a"]).await;
    assert!(b.server.client().all::<ClusterProperty>().list().await.unwrap().is_empty());
    let roles = async || {
        b.server.client().all::<ClusterRole>().list_labeled("kontiki.io/plugin=clusterset").await.unwrap()
    };
    until(async || roles().await.is_empty()).await;

    b.join("b", &hub, hub.token().await).await.unwrap();
    let stolen = hub.connect(&b.credential().await);
    call(&stolen, "list", PROFILES, "kontiki-clusterset", Value::Null).await.unwrap();
    // A cluster that later joins under the name `b` must get a different user name, so that this credential
    // never has its permissions.
    let binding: RoleBinding = hub.server.client().namespaced("clusterset-b").get("member").await.unwrap();
    let subjects: Vec<String> = binding.subjects.unwrap().into_iter().map(|subject| subject.name).collect();
    assert_eq!(subjects, [format!("system:bootstrap:{}", &b.credential().await[..6])]);
    admin::remove(hub.admin.client(), "b").await.unwrap();
    until(async || b.membership().await.is_none()).await;
    let profiles = async || call(&stolen, "list", PROFILES, "kontiki-clusterset", Value::Null).await;
    until(async || profiles().await.is_err_and(|status| status.code == 401)).await;
    until(async || hub.server.client().all::<Namespace>().get_opt("clusterset-b").await.unwrap().is_none())
        .await;

    admin::leave(hub.admin.client()).await.unwrap();
    assert!(hub.membership().await.is_none());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_compromised_member_gains_no_privileges() {
    let (hub, b) = (Cluster::hub().await, Cluster::start("10.202.0.0/16").await);
    b.join("b", &hub, hub.token().await).await.unwrap();
    let (hostile, unused) = (hub.connect(&b.credential().await), hub.token().await);
    let request = format!("kube-system/clusterset-join-{}", unused.id());
    let named = |name: &str| json!({"metadata": {"name": name}});

    // The quota rejects requests until its usage has been calculated.
    until(async || call(&hostile, "create", EXPORTS, "clusterset-b", named("shop.web")).await.is_ok()).await;
    let own = call(&hostile, "create", EXPORTS, "clusterset-b", named("shop.db")).await.unwrap();
    assert!(own["metadata"]["managedFields"].is_null(), "{own}");
    for (resource, path) in
        [(EXPORTS, ""), (NETWORKS, ""), (WORKS, "clusterset-b"), (PROFILES, "kontiki-clusterset")]
    {
        call(&hostile, "list", resource, path, Value::Null).await.unwrap();
    }

    for (verb, resource, path) in [
        ("create", EXPORTS, "clusterset-a"),
        ("create", EXPORTS, "default"),
        ("patch", NETWORKS, "clusterset-a/nodes"),
        ("delete", NETWORKS, "clusterset-a/nodes"),
        ("patch", LEASES, "clusterset-a/member"),
        ("patch", LEASES, "kube-system/clusterset"),
        ("create", LEASES, "clusterset-b"),
        ("patch", PROFILES, "kontiki-clusterset/b"),
        ("patch", PROFILES, "kontiki-clusterset/b/status"),
        ("delete", PROFILES, "kontiki-clusterset/a"),
        ("list", WORKS, ""),
        ("list", WORKS, "clusterset-a"),
        ("create", WORKS, "clusterset-b"),
        ("create", "multicluster.kontiki.io/v1alpha1/placements", "clusterset-b"),
        ("list", "/v1/secrets", "kube-system"),
        ("get", "/v1/secrets", &request),
        ("create", "/v1/secrets", "clusterset-b"),
        ("list", "/v1/configmaps", "kube-system"),
        ("create", "/v1/pods", "clusterset-b"),
        ("create", "/v1/serviceaccounts", "clusterset-b/default/token"),
        ("list", "/v1/nodes", ""),
        ("patch", "/v1/namespaces", "/clusterset-b"),
        ("delete", "/v1/resourcequotas", "clusterset-b/member"),
        ("patch", "rbac.authorization.k8s.io/v1/rolebindings", "clusterset-b/member"),
        ("create", "certificates.k8s.io/v1/certificatesigningrequests", ""),
    ] {
        let status = call(&hostile, verb, resource, path, named("x")).await.unwrap_err();
        assert!(
            status.code == 403 && status.message.contains("cannot"),
            "{verb} {resource} {path}: {status}"
        );
    }

    let owner = json!({"apiVersion": "v1", "kind": "Namespace", "name": "default", "uid": "1"});
    for metadata in [
        json!({"name": "shop.x", "finalizers": ["example.com/stay"]}),
        json!({"name": "shop.x", "ownerReferences": [owner]}),
        json!({"name": "shop.x", "annotations": {"a": "b"}}),
    ] {
        let status = call(&hostile, "create", EXPORTS, "clusterset-b", json!({"metadata": metadata}))
            .await
            .unwrap_err();
        assert!(status.message.contains("a member may set no"), "{metadata}: {status}");
    }
    until(async || call(&hostile, "get", NETWORKS, "clusterset-b/nodes", Value::Null).await.is_ok()).await;
    let status = call(&hostile, "create", NETWORKS, "clusterset-b", named("second")).await.unwrap_err();
    assert!(status.message.contains("exceeded quota"), "{status}");

    // A join token permits only submitting the join request.
    let guest = hub.connect(&unused.bearer());
    let stored = call(&guest, "get", "/v1/secrets", &request, Value::Null).await.unwrap();
    for (field, value) in [
        ("labels", json!({"multicluster.kontiki.io/member": "b"})),
        ("finalizers", json!(["example.com/stay"])),
        ("ownerReferences", json!([])),
    ] {
        let mut changed = stored.clone();
        changed["metadata"][field] = value;
        let status = call(&guest, "update", "/v1/secrets", &request, changed).await.unwrap_err();
        assert!(status.message.contains("only the data"), "{field}: {status}");
    }
    for (resource, path) in [(PROFILES, "kontiki-clusterset"), (EXPORTS, ""), ("/v1/secrets", "kube-system")]
    {
        assert_eq!(
            call(&guest, "list", resource, path, Value::Null).await.unwrap_err().code,
            403,
            "{resource}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_hub_limits_what_a_member_exports_and_stores() {
    let (hub, b) = (Cluster::hub().await, Cluster::start("10.202.0.0/16").await);
    b.join("b", &hub, hub.token().await).await.unwrap();
    let hostile = hub.connect(&b.credential().await);
    let export = async |name: &str| {
        call(&hostile, "create", EXPORTS, "clusterset-b", json!({"metadata": {"name": name}})).await
    };
    let is_refused = async |name: &str| {
        export(name).await.is_err_and(|status| status.message.contains("export from this namespace"))
    };
    let allow = async |list: &str| {
        let patch = json!({"metadata": {"annotations": {"multicluster.kontiki.io/export-namespaces": list}}});
        hub.server.client().all::<Namespace>().merge("clusterset-b", &patch).await.unwrap();
    };
    until(async || export("bank.web").await.is_ok()).await;

    allow("shop, db").await;
    until(async || is_refused("bank.web").await).await;
    assert!(is_refused("shopping.web").await && is_refused("bank.shop").await);
    export("shop.web").await.unwrap();
    export("db.main").await.unwrap();
    allow("").await;
    until(async || is_refused("shop.web").await).await;

    let holder = json!({"spec": {"holderIdentity": "x"}});
    let status = call(&hostile, "patch", LEASES, "clusterset-b/member", holder).await.unwrap_err();
    assert!(status.message.contains("no holder"), "{status}");

    // The hub deletes a Work that has no Placement, so give this one a finalizer to keep it.
    let works = GroupVersionResource::new("multicluster.kontiki.io", "v1alpha1", "works");
    let work = json!({"metadata": {"name": "shop.web", "finalizers": ["example.com/stay"]}, "spec": {}});
    let (client, target) = (hub.server.client(), Target::new(works, "clusterset-b", ""));
    client.objects().create(&target, work.to_string().into(), &WriteOptions::default()).await.unwrap();
    let entry = json!({
        "manager": "stuffed", "operation": "Update", "apiVersion": "multicluster.kontiki.io/v1alpha1",
        "fieldsType": "FieldsV1", "fieldsV1": {"f:ballast": {}},
    });
    let patch = json!({"metadata": {"managedFields": [entry]}, "status": {"message": "written"}});
    let stored = call(&hostile, "patch", WORKS, "clusterset-b/shop.web/status", patch).await.unwrap();
    assert!(stored["status"]["message"] == "written" && !stored.to_string().contains("ballast"), "{stored}");

    // The `export-namespaces` restriction survives the deletion and recreation of the member's namespace.
    let local = hub.as_user("admin", "system:masters");
    call(&local, "patch", WORKS, "clusterset-b/shop.web", json!({"metadata": {"finalizers": null}}))
        .await
        .unwrap();
    let limit = |object: &Value| {
        object["metadata"]["annotations"]["multicluster.kontiki.io/export-namespaces"].clone()
    };
    let profile = async || call(&local, "get", PROFILES, "kontiki-clusterset/b", Value::Null).await.unwrap();
    until(async || limit(&profile().await) == "").await;
    let namespace =
        async |verb: &str| call(&local, verb, "/v1/namespaces", "/clusterset-b", Value::Null).await;
    namespace("delete").await.unwrap();
    until(async || namespace("get").await.is_ok_and(|new| !api::meta::is_terminating(&new))).await;
    assert_eq!(limit(&namespace("get").await.unwrap()), "");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restored_hub_refuses_its_members_until_it_is_resumed() {
    let dir = tempfile::tempdir().unwrap();
    let builder = || ControlPlane::builder().data_dir(dir.path());
    let hub = Cluster::of(builder().create_cluster().start().await.unwrap()).await;
    hub.admin.init("a").await.unwrap();
    let b = Cluster::start("10.202.0.0/16").await;
    b.join("b", &hub, hub.token().await).await.unwrap();
    let unused = hub.token().await;
    hub.server.stop().await.unwrap();

    // Simulate a restore by writing its marker file.
    std::fs::write(dir.path().join("store/restored"), "backup").unwrap();
    let hub = Cluster::of(builder().start().await.unwrap()).await;
    let member = hub.connect(&b.credential().await);
    let works = async |remote: &Remote| call(remote, "list", WORKS, "clusterset-b", Value::Null).await;
    assert_eq!(works(&member).await.unwrap_err().code, 401);
    until(async || admin::status(hub.admin.client()).await.is_ok_and(|status| status.is_suspended)).await;

    assert_eq!(admin::resume(hub.admin.client()).await.unwrap(), ["b"]);
    until(async || works(&member).await.is_ok()).await;
    assert_eq!(works(&hub.connect(&unused.bearer())).await.unwrap_err().code, 401);
}

#[cfg(feature = "kube")]
#[tokio::test(flavor = "multi_thread")]
async fn the_metrics_of_the_parts_are_served() {
    let hub = Cluster::hub().await;
    let client = hub.server.kube_client();
    let page =
        async || client.request_text(http::Request::get("/metrics").body(Vec::new()).unwrap()).await.unwrap();
    until(async || page().await.contains("clusterset_placement_hub_failovers_total 0")).await;
    assert_eq!(page().await.matches("# TYPE kontiki_plugin_running ").count(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_placement_is_bound_by_the_hubs_admission_and_its_authors_permissions() {
    const PLACEMENTS: &str = "multicluster.kontiki.io/v1alpha1/placements";
    const DEPLOYMENTS: &str = "apps/v1/deployments";
    const POLICIES: &str = "admissionregistration.k8s.io/v1/validatingadmissionpolicies";
    const POLICY_BINDINGS: &str = "admissionregistration.k8s.io/v1/validatingadmissionpolicybindings";
    const ROLE_BINDINGS: &str = "rbac.authorization.k8s.io/v1/rolebindings";
    let (hub, b) = (Cluster::hub().await, Cluster::start("10.202.0.0/16").await);
    b.join("b", &hub, hub.token().await).await.unwrap();
    let (admin, tenant) = (hub.as_user("admin", "system:masters"), hub.as_user("tenant", "tenants"));
    let rule = json!({"apiGroups": ["", "apps"], "apiVersions": ["v1"], "resources": ["pods", "deployments"], "operations": ["CREATE"]});
    let policy = json!({"matchConstraints": {"resourceRules": [rule]}, "validations": [
        {"expression": "!has(object.spec.hostPID)", "message": "no hostPID"},
        {"expression": "!has(object.spec.paused) || request.userInfo.username != 'tenant'", "message": "no pause"},
    ]});
    let labels = json!({"app": "web"});
    let template =
        json!({"metadata": {"labels": labels}, "spec": {"containers": [{"name": "c", "image": "web:1"}]}});
    let binding = json!({"roleRef": {"kind": "ClusterRole", "name": "cluster-admin"}, "subjects": [{"kind": "Group", "name": "tenants"}]});
    for (resource, namespace, mut object) in [
        (POLICIES, "", json!({"spec": policy})),
        (POLICY_BINDINGS, "", json!({"spec": {"policyName": "web", "validationActions": ["Deny"]}})),
        (ROLE_BINDINGS, "default", binding),
        // An exhausted quota on the hub must not block pods in member clusters.
        ("/v1/resourcequotas", "default", json!({"spec": {"hard": {"pods": "0"}}})),
        (
            DEPLOYMENTS,
            "default",
            json!({"spec": {"selector": {"matchLabels": labels}, "template": template}}),
        ),
    ] {
        object["metadata"] = json!({"name": "web"});
        call(&admin, "create", resource, namespace, object).await.unwrap();
    }
    let patch = async |user: &Remote, resource: &str, patch: Value| {
        call(user, "patch", resource, "default/web", patch).await.unwrap()
    };
    let sent = async || {
        let work =
            call(&admin, "get", WORKS, "clusterset-b/default.web", Value::Null).await.unwrap_or_default();
        work["spec"]["manifests"][0]["object"]["spec"].clone()
    };
    let reports = async |text: &str| {
        let placement = call(&admin, "get", PLACEMENTS, "default/web", Value::Null).await.unwrap();
        placement["status"].to_string().contains(text)
    };
    let overriding = |path: &str, value: Value| {
        let patch = json!([{"op": "add", "path": path, "value": value}]);
        json!({"spec": {"overrides": [{"cluster": "b", "resource": "deployments", "patch": patch}]}})
    };
    let mut placement = overriding("/spec/minReadySeconds", json!(7));
    placement["metadata"] = json!({"name": "web"});
    placement["spec"]["objects"] = json!([{"group": "apps", "resource": "deployments", "name": "web"}]);
    until(async || call(&tenant, "create", PLACEMENTS, "default", placement.clone()).await.is_ok()).await;
    until(async || sent().await["minReadySeconds"] == 7).await;
    let first = sent().await;
    let forged = patch(&tenant, PLACEMENTS, json!({"author": {"username": "admin"}})).await;
    assert_eq!(forged["author"]["username"], "tenant");

    for (path, refusal) in [("/spec/template/spec/hostPID", "no hostPID"), ("/spec/paused", "no pause")] {
        patch(&tenant, PLACEMENTS, overriding(path, json!(true))).await;
        until(async || reports(refusal).await).await;
        assert_eq!(sent().await, first);
    }
    let pod_spec = |spec: Value| json!({"spec": {"template": {"spec": spec}}});
    patch(&tenant, DEPLOYMENTS, pod_spec(json!({"hostPID": true}))).await;
    patch(&tenant, PLACEMENTS, json!({"spec": {"overrides": null}})).await;
    until(async || reports("no hostPID").await).await;

    call(&admin, "delete", ROLE_BINDINGS, "default/web", Value::Null).await.unwrap();
    until(async || call(&tenant, "list", PLACEMENTS, "default", Value::Null).await.is_err()).await;
    patch(&admin, DEPLOYMENTS, pod_spec(json!({"hostPID": null, "hostname": "new"}))).await;
    until(async || reports("tenant may no longer").await).await;
    assert_eq!(sent().await, first);
    patch(&admin, PLACEMENTS, json!({"author": null})).await;
    until(async || sent().await["template"]["spec"]["hostname"] == "new").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_credential_is_renewed_and_an_expired_one_can_be_replaced() {
    let (hub, b) = (Cluster::hub().await, Cluster::start("10.202.0.0/16").await);
    b.join("b", &hub, hub.token().await).await.unwrap();
    let (first, client) = (b.credential().await, hub.admin.client());
    let name = format!("bootstrap-token-{}", &first[..6]);
    let days_left = async || {
        let data = client.namespaced::<Secret>("kube-system").get(&name).await.unwrap().data.unwrap();
        let expires: jiff::Timestamp = String::from_utf8_lossy(&data["expiration"].0).parse().unwrap();
        expires.duration_since(client::clock::now()).as_hours() / 24
    };
    let expire_in = async |hours: i64| {
        let expires = client::clock::now() + SignedDuration::from_hours(hours);
        let patch = json!({"stringData": {"expiration": format!("{expires:.0}")}});
        client.namespaced::<Secret>("kube-system").merge(&name, &patch).await.unwrap();
    };
    let is_accepted = async |token: &str| {
        call(&hub.connect(token), "list", WORKS, "clusterset-b", Value::Null).await.is_ok()
    };
    assert_eq!(days_left().await, 89);

    expire_in(24).await;
    until(async || b.credential().await != first).await;
    let second = b.credential().await;
    assert_eq!((is_accepted(&first).await, is_accepted(&second).await, days_left().await), (false, true, 89));

    expire_in(-1).await;
    until(async || !is_accepted(&second).await).await;
    let error_text = b.join("b", &hub, hub.token().await).await.unwrap_err().to_string();
    assert!(error_text.contains("token --member"), "{error_text}");
    let token = hub.admin.token_for(Some("b".into()), SignedDuration::from_hours(1)).await.unwrap();
    b.join("b", &hub, token).await.unwrap();
    until(async || is_accepted(&b.credential().await).await).await;
    assert!(client.namespaced::<Secret>("kube-system").get_opt(&name).await.unwrap().is_none());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_ignores_forged_cluster_info_and_still_follows_a_ca_rotation() {
    use apiserver::pki::Authority;

    let (hub, b) = (Cluster::hub().await, Cluster::start("10.202.0.0/16").await);
    let (client, pki) = (hub.server.client(), hub.server.pki());
    let forge = async |field: &str, value: Value| {
        let stored: ConfigMap = client.namespaced("kube-public").get("cluster-info").await.unwrap();
        let mut settings: Value = serde_json::from_str(&stored.data.unwrap()["settings"]).unwrap();
        settings[field] = value;
        let patch = json!({"data": {"settings": settings.to_string()}});
        client.namespaced::<ConfigMap>("kube-public").merge("cluster-info", &patch).await.unwrap();
    };
    let access = async || b.membership().await.unwrap()["hub"].clone();
    forge("ca", json!([pki.ca(), b.server.pki().ca()].concat())).await;
    b.join("b", &hub, hub.token().await).await.unwrap();
    assert_eq!(access().await["ca"], pki.ca());

    forge("servers", json!([b.server.address()])).await;
    let (next, cross) = Authority::from_pem(pki.ca(), pki.ca_key()).unwrap().successor("next").unwrap();
    let both = [pki.ca(), next.certificate()].concat();
    let metadata = json!({"namespace": "kube-system", "name": "kontiki-cluster-ca"});
    let announcement = json!({"metadata": metadata, "data": {"ca.crt": both, "cross.crt": cross}});
    client.create::<ConfigMap>(&serde_json::from_value(announcement).unwrap()).await.unwrap();
    until(async || access().await["ca"] == both).await;
    assert_eq!(access().await["servers"], json!([hub.server.url()]));
}
