//! Requester identity and signer permissions for certificate requests and trust bundles.

use api::{GroupVersionResource, objects::Target};
use base64::{Engine, engine::general_purpose::STANDARD};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, KeyPair};
use registry::{Caller, PatchBody};
use serde_json::{Value, json};

use crate::support::{self, World, as_node, world};

fn at(name: &str) -> Target {
    of("certificatesigningrequests", "", name)
}

fn request(signer: &str, group: &str) -> Value {
    let mut params = CertificateParams::new(Vec::new()).unwrap();
    params.distinguished_name.push(DnType::OrganizationName, group);
    let pem = params.serialize_request(&key_pair::generate().unwrap()).unwrap().pem().unwrap();
    json!({"metadata": {"name": "r"}, "spec": {
        "request": STANDARD.encode(pem), "signerName": signer, "usages": ["client auth"],
        "username": "somebody", "groups": ["else"]}})
}

#[tokio::test]
async fn the_requester_is_set_by_the_server_and_immutable() {
    let world = world().await;
    let extra = [("authentication.kubernetes.io/pod-name".to_owned(), vec!["p".to_owned()])].into();
    let ann = Caller { user: "ann".into(), extra, ..Caller::default() };
    let object = request("example.com/own", "dev");
    let created = world.registry.create(&ann, &at(""), object, &World::strict()).await.unwrap();
    let created: Value = serde_json::from_slice(&created.json).unwrap();
    assert_eq!(created["spec"]["username"], "ann");
    assert!(created["spec"]["groups"].is_null());
    assert_eq!(created["spec"]["extra"], json!({"authentication.kubernetes.io/pod-name": ["p"]}));
    // Spec fields omitted by an older client are preserved.
    let mut changed = created.clone();
    changed["spec"] = json!({"request": created["spec"]["request"], "signerName": "example.com/own"});
    changed["metadata"]["annotations"] = json!({"note": "x"});
    let updated = world.update_at(&at("r"), changed).await.unwrap();
    assert_eq!(updated["spec"], created["spec"]);
    assert_eq!(updated["metadata"]["annotations"]["note"], json!("x"));
}

#[tokio::test]
async fn no_field_manager_owns_the_spec_of_a_request() {
    let world = world().await;
    world.create_at(&at(""), request("example.com/own", "dev")).await.unwrap();
    for (name, manager, signer) in [("r", "second", "other"), ("s", "first", "own"), ("s", "second", "other")]
    {
        let mut object = request(&format!("example.com/{signer}"), "dev");
        object["apiVersion"] = json!("certificates.k8s.io/v1");
        object["kind"] = json!("CertificateSigningRequest");
        object["metadata"] = json!({"name": name, "labels": {manager: "a"}});
        let options = registry::WriteOptions { field_manager: manager.into(), ..World::strict() };
        let body = PatchBody::Apply { object, force: false };
        world.registry.patch(&world.caller, &at(name), body, &options).await.unwrap();
        let stored = world.read(&at(name)).await.unwrap();
        assert_eq!(stored["spec"]["signerName"], "example.com/own");
        assert!(!stored["metadata"].to_string().contains("f:spec"), "{stored}");
    }
}

#[tokio::test]
async fn approval_requires_permission_for_the_signer() {
    let world = world().await;
    world.create_at(&at(""), request("example.com/own", "dev")).await.unwrap();
    let approve = || {
        let condition = json!({"type": "Approved", "status": "True", "reason": "Test"});
        PatchBody::Merge(json!({"status": {"conditions": [condition]}}))
    };
    let target = at("r").subresource("approval");
    let ann = Caller { user: "ann".into(), ..Caller::default() };
    let refused = world.patch_as(&ann, &target, approve()).await.unwrap_err();
    assert_eq!(
        refused.message,
        "certificatesigningrequests.certificates.k8s.io \"r\" is forbidden: user not permitted to approve requests with signerName \"example.com/own\""
    );
    let approved = world.patch(&target, approve()).await.unwrap();
    assert!(approved["status"]["conditions"][0]["lastUpdateTime"].is_string());
    let removed = json!({"status": {"conditions": []}});
    assert_eq!(world.merge(&target, removed).await.unwrap_err().code, 422);
}

#[tokio::test]
async fn a_csr_for_system_masters_is_rejected() {
    let world = world().await;
    let object = request("kubernetes.io/kube-apiserver-client", "system:masters");
    let refused = world.create_at(&at(""), object).await.unwrap_err();
    assert_eq!(refused.code, 403);
    let object = request("kubernetes.io/kube-apiserver-client", "system:kontiki:plugins");
    assert_eq!(world.create_at(&at(""), object).await.unwrap_err().code, 403);
    let mut nonsense = request("example.com/own", "dev");
    nonsense["spec"]["request"] = json!("eA==");
    assert_eq!(world.create_at(&at(""), nonsense).await.unwrap_err().code, 422);
}

fn of(plural: &str, namespace: &str, name: &str) -> Target {
    Target::new(GroupVersionResource::new("certificates.k8s.io", "v1", plural), namespace, name)
}

#[tokio::test]
async fn a_trust_bundle_has_distinct_cas_and_the_name_of_a_signer_that_its_author_attests() {
    let world = world().await;
    let certificate = |is_ca: IsCa| {
        let mut params = CertificateParams::default();
        params.is_ca = is_ca;
        params.self_signed(&key_pair::generate().unwrap()).unwrap().pem()
    };
    let (ca, leaf) = (certificate(IsCa::Ca(BasicConstraints::Unconstrained)), certificate(IsCa::NoCa));
    let ann = Caller { user: "ann".into(), ..Caller::default() };
    for (name, signer, pem, expect) in [
        ("plain", "", ca.clone(), ""),
        ("a.io:ca:1", "a.io/ca", ca.clone(), "not permitted to attest"),
        ("a.io:ca:1", "", ca.clone(), "must not have \":\""),
        ("other", "a.io/ca", ca.clone(), "must be named with prefix a.io:ca:"),
        ("twice", "", ca.repeat(2), "duplicate trust anchor"),
        ("hidden", "", format!("text\r{}\n{ca}", leaf.replace('\n', "\r")), "not valid PEM"),
        ("cut", "", ca.replace("END CERTIFICATE", "END X"), "not valid PEM"),
        ("leaf", "", leaf, "does not have the CA bit set"),
        ("empty", "", "text".to_owned(), "at least one trust anchor"),
    ] {
        let bundle = json!({"metadata": {"name": name}, "spec": {"signerName": signer, "trustBundle": pem}});
        let created =
            world.registry.create(&ann, &of("clustertrustbundles", "", ""), bundle, &World::strict()).await;
        let refusal = created.err().map(|status| status.message).unwrap_or_default();
        assert!(refusal.contains(expect) && refusal.is_empty() == expect.is_empty(), "{name}: {refusal}");
    }
}

/// Creates a node and a pod that uses the signer `a.io/ca`, and returns a matching PodCertificateRequest
/// spec.
async fn pod_request(world: &World, key: &KeyPair) -> Value {
    let node = world.create("nodes", json!({"metadata": {"name": "n"}})).await.unwrap();
    let mut pod = support::pod("p");
    let source =
        json!({"podCertificate": {"signerName": "a.io/ca", "keyType": "ECDSAP521", "keyPath": "key"}});
    pod["spec"]["nodeName"] = json!("n");
    pod["spec"]["volumes"] = json!([{"name": "v", "projected": {"sources": [source]}}]);
    let pod = world.create("pods", pod).await.unwrap();
    let account = world.get("serviceaccounts", "default").await.unwrap();
    let request = CertificateParams::default().serialize_request(key).unwrap();
    json!({"signerName": "a.io/ca", "podName": "p", "podUID": pod["metadata"]["uid"], "nodeName": "n", "nodeUID": node["metadata"]["uid"],
        "serviceAccountName": "default", "serviceAccountUID": account["metadata"]["uid"], "stubPKCS10Request": STANDARD.encode(request.der())})
}

#[tokio::test]
async fn a_node_requests_only_certificates_that_its_pods_reference() {
    let world = world().await;
    let spec = pod_request(&world, &KeyPair::generate_for(&rcgen::PKCS_ECDSA_P521_SHA512).unwrap()).await;
    let other = world.create("nodes", json!({"metadata": {"name": "m"}})).await.unwrap();
    let account = world.create("serviceaccounts", json!({"metadata": {"name": "root"}})).await.unwrap();
    let mut forged = STANDARD.decode(spec["stubPKCS10Request"].as_str().unwrap()).unwrap();
    *forged.last_mut().unwrap() ^= 1;
    for (node, change, expect) in [
        ("m", json!({}), "spec.nodeName set to itself"),
        ("m", json!({"nodeName": "m", "nodeUID": other["metadata"]["uid"]}), "is not running on the node"),
        ("n", json!({"podUID": "old"}), "there is no pod"),
        (
            "n",
            json!({"serviceAccountName": "root", "serviceAccountUID": account["metadata"]["uid"]}),
            "a different service account",
        ),
        ("n", json!({"signerName": "b.io/ca"}), "no podCertificate volume for this signer"),
        ("n", json!({"maxExpirationSeconds": 60}), "must be in the range"),
        ("n", json!({"stubPKCS10Request": STANDARD.encode(forged)}), "invalid signature"),
        ("n", json!({}), ""),
    ] {
        let mut request = json!({"metadata": {"name": "r"}, "spec": spec});
        request["spec"].as_object_mut().unwrap().extend(change.as_object().unwrap().clone());
        let target = of("podcertificaterequests", "d", "");
        let created = world.registry.create(&as_node(node), &target, request, &World::strict()).await;
        let refusal = created.err().map(|status| status.message).unwrap_or_default();
        assert!(refusal.contains(expect) && refusal.is_empty() == expect.is_empty(), "{change}: {refusal}");
    }
}

#[tokio::test]
async fn a_pod_certificate_is_issued_once_by_its_signer_to_the_requested_key() {
    let (world, key) = (world().await, key_pair::generate().unwrap());
    let request = json!({"metadata": {"name": "r"}, "spec": pod_request(&world, &key).await});
    let created = world.create_at(&of("podcertificaterequests", "d", ""), request).await.unwrap();
    let now: jiff::Timestamp = created["metadata"]["creationTimestamp"].as_str().unwrap().parse().unwrap();
    let issued = |key: &KeyPair, life_s: u64, refresh_s: u64| {
        let seconds = std::time::Duration::from_secs;
        let mut params = CertificateParams::default();
        params.not_before = rcgen::date_time_ymd(1970, 1, 1) + seconds(now.as_second().unsigned_abs());
        params.not_after = params.not_before + seconds(life_s);
        let condition = json!({"type": "Issued", "status": "True", "reason": "Test", "message": "", "lastTransitionTime": now.to_string()});
        PatchBody::Merge(
            json!({"status": {"conditions": [condition], "certificateChain": params.self_signed(key).unwrap().pem(),
            "notBefore": now.to_string(), "notAfter": (now + seconds(life_s)).to_string(), "beginRefreshAt": (now + seconds(refresh_s)).to_string()}}),
        )
    };
    let target = of("podcertificaterequests", "d", "r").subresource("status");
    let ann = Caller { user: "ann".into(), ..Caller::default() };
    let refused = world.patch_as(&ann, &target, issued(&key, 3600, 1800)).await.unwrap_err();
    assert!(refused.message.contains("not permitted to \"sign\""), "{refused}");
    for (status, expect) in [
        (issued(&key_pair::generate().unwrap(), 3600, 1800), "not issued to the requested public key"),
        (issued(&key, 3599, 1800), "must be >= 1 hour"),
        (issued(&key, 86_401, 1800), "must be <= spec.maxExpirationSeconds"),
        (issued(&key, 3600, 3001), "10 minutes before"),
        (issued(&key, 3600, 1800), ""),
        (issued(&key, 7200, 1800), "immutable after"),
    ] {
        let refusal =
            world.patch(&target, status).await.err().map(|status| status.message).unwrap_or_default();
        assert!(refusal.contains(expect) && refusal.is_empty() == expect.is_empty(), "{expect}: {refusal}");
    }
}

#[tokio::test]
async fn projection_path_and_lifetime_are_validated() {
    let world = world().await;
    for (change, expect) in [
        (json!({"keyPath": "../key"}), "must not contain '..'"),
        (json!({"keyPath": "..data"}), "must not start with '..'"),
        (json!({"certificateChainPath": "key"}), "conflicting duplicate paths"),
        (json!({"maxExpirationSeconds": 3599}), "maxExpirationSeconds must be >= 3600"),
        (json!({"maxExpirationSeconds": 7_862_401}), "maxExpirationSeconds must be <= 7862400"),
        (json!({"maxExpirationSeconds": 86_401, "signerName": "kubernetes.io/ca"}), "must be <= 86400"),
    ] {
        let mut source = json!({"signerName": "a.io/ca", "keyType": "ED25519", "keyPath": "key"});
        source.as_object_mut().unwrap().extend(change.as_object().unwrap().clone());
        let mut pod = support::pod("p");
        pod["spec"]["volumes"] =
            json!([{"name": "v", "projected": {"sources": [{"podCertificate": source}]}}]);
        let refused = world.create("pods", pod).await.unwrap_err();
        assert!(refused.message.contains(expect), "{change}: {refused}");
    }
}

#[tokio::test]
async fn a_migration_needs_no_right_to_revoke_certificates_or_to_delete_nodes() {
    let world = world().await;
    let migrator = Caller::new("system:serviceaccount:kube-system:storage-version-migrator-controller", &[]);
    for (namespace, name) in
        [(api::revocation::NAMESPACE, api::revocation::NAME), (api::identity::LEFT_NAMESPACE, "n")]
    {
        _ = world.create("namespaces", json!({"metadata": {"name": namespace}})).await;
        let at = |name: &str| Target::new(support::gvr("configmaps"), namespace, name);
        world.create_at(&at(""), json!({"metadata": {"name": name}})).await.unwrap();
        let patch = async |patch: Value| world.patch_as(&migrator, &at(name), PatchBody::Merge(patch)).await;
        patch(json!({})).await.unwrap();
        let owner = json!({"apiVersion": "v1", "kind": "Node", "name": "gone", "uid": "gone"});
        for change in [json!({"data": {"a": "b"}}), json!({"metadata": {"ownerReferences": [owner]}})] {
            assert_eq!(patch(change).await.unwrap_err().code, 403, "{name}");
        }
    }
}

#[tokio::test]
async fn a_trust_bundle_is_replaced_only_with_its_resource_version() {
    let world = world().await;
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let pem = params.self_signed(&key_pair::generate().unwrap()).unwrap().pem();
    let bundle = json!({"metadata": {"name": "b"}, "spec": {"trustBundle": pem}});
    let created = world.create_at(&of("clustertrustbundles", "", ""), bundle.clone()).await.unwrap();
    let target = of("clustertrustbundles", "", "b");
    assert_eq!(world.update_at(&target, bundle).await.unwrap_err().code, 422);
    world.update_at(&target, created).await.unwrap();
}

#[tokio::test]
async fn an_update_of_a_subresource_removes_the_last_label_of_a_request() {
    for subresource in ["status", "approval"] {
        let world = world().await;
        let mut labeled = request("example.com/own", "dev");
        labeled["metadata"]["labels"] = json!({"a": "b"});
        let mut object = world.create_at(&at(""), labeled).await.unwrap();
        object["metadata"].as_object_mut().unwrap().remove("labels");
        let updated = world.update_at(&at("r").subresource(subresource), object).await.unwrap();
        assert!(updated["metadata"]["labels"].is_null(), "{subresource}: {updated}");
    }
}

#[tokio::test]
async fn an_applied_approval_does_not_own_the_spec() {
    let world = world().await;
    world.create_at(&at(""), request("example.com/own", "dev")).await.unwrap();
    let object = json!({"apiVersion": "certificates.k8s.io/v1", "kind": "CertificateSigningRequest",
        "metadata": {"name": "r"}, "spec": {"signerName": "example.com/other"},
        "status": {"conditions": [{"type": "Approved", "status": "True"}]}});
    let patch = PatchBody::Apply { object, force: false };
    let applied = world.patch(&at("r").subresource("approval"), patch).await.unwrap();
    let entries = applied["metadata"]["managedFields"].as_array().unwrap();
    let entry = entries.iter().find(|entry| entry["operation"] == "Apply").unwrap();
    assert!(entry["fieldsV1"]["f:spec"].is_null(), "{entry}");
}
