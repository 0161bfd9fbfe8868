//! Tests that certificate volumes track the trust bundles and certificates from signers.

use std::{path::PathBuf, time::Duration};

use client::{clock::whole_seconds, refs};
use k8s_openapi::api::{
    certificates::v1::{ClusterTrustBundle, PodCertificateRequest},
    core::v1::{self, ServiceAccount},
};
use serde_json::{Value, from_value, json};

use super::{Node, is_ready};
use crate::sys::clock::after;

fn pem(body: &str) -> String {
    format!("-----BEGIN CERTIFICATE-----\n{body}\n-----END CERTIFICATE-----\n")
}

/// Creates a pod with a projected `source` and returns the host path of its file `f`.
async fn mount(node: &Node, source: Value) -> PathBuf {
    let volumes = json!([{"name": "v", "projected": {"sources": [source]}}]);
    let web = json!({"name": "web", "image": "web:1", "volumeMounts": [{"name": "v", "mountPath": "/v"}]});
    let pod = node.create(json!({"volumes": volumes, "containers": [web]})).await;
    node.dir.path().join(format!("pods/{}/volumes/kubernetes.io~projected/v/f", refs::uid(&pod)))
}

fn read(file: &std::path::Path) -> String {
    std::fs::read_to_string(file).unwrap_or_default()
}

/// Waits for a pending PodCertificateRequest and completes it with this condition and certificate chain.
async fn complete_request(node: &Node, outcome: &str, body: &str) {
    let open = async |_: &client::fake::Objects| {
        let all = node.client.namespaced::<PodCertificateRequest>("default").list().await.unwrap();
        all.into_iter().find(|one| one.status.as_ref().is_none_or(|status| status.conditions.is_none()))
    };
    let request =
        tokio::time::timeout(Duration::from_secs(3_600), node.objects.wait_for(open)).await.unwrap();
    let at = |seconds| whole_seconds(after(node.clock.now(), Duration::from_secs(seconds)));
    let condition = json!({"type": outcome, "status": "True", "reason": "Said", "message": "", "lastTransitionTime": at(0)});
    let status = json!({"status": {"conditions": [condition], "certificateChain": pem(body), "beginRefreshAt": at(1_800), "notAfter": at(3_600)}});
    node.client
        .namespaced::<PodCertificateRequest>("default")
        .merge_status(refs::name(&request), &status)
        .await
        .unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_pod_waits_for_its_trust_bundle_and_sees_it_change() {
    let node = Node::start().await;
    let file = mount(
        &node,
        json!({"clusterTrustBundle": {"signerName": "a.io/ca", "labelSelector": {}, "path": "f"}}),
    )
    .await;
    node.wait_for_event("FailedMount", "matched zero ClusterTrustBundles").await;
    for (name, signer, body) in
        [("other", "b.io/ca", "CCCC"), ("first", "a.io/ca", "AAAA"), ("second", "a.io/ca", "BBBB")]
    {
        let bundle =
            json!({"metadata": {"name": name}, "spec": {"signerName": signer, "trustBundle": pem(body)}});
        node.client.create::<ClusterTrustBundle>(&from_value(bundle).unwrap()).await.unwrap();
    }
    node.wait_for_pod("ready", is_ready).await;
    node.wait_until("both are there", || read(&file) == pem("AAAA") + &pem("BBBB")).await;
    node.client.all::<ClusterTrustBundle>().delete("first").await.unwrap();
    node.wait_until("one is left", || read(&file) == pem("BBBB")).await;
}

/// Starts a node and creates its Node object and the default service account.
async fn registered() -> Node {
    let node = Node::start().await;
    node.client.create::<v1::Node>(&from_value(json!({"metadata": {"name": "n1"}})).unwrap()).await.unwrap();
    let account = json!({"metadata": {"name": "default", "namespace": "default"}});
    node.client.create::<ServiceAccount>(&from_value(account).unwrap()).await.unwrap();
    node
}

#[tokio::test(start_paused = true)]
async fn a_pod_waits_for_its_certificate_and_keeps_it_until_the_next_is_issued() {
    let node = registered().await;
    let file = mount(&node, json!({"podCertificate": {"signerName": "a.io/ca", "keyType": "ED25519", "credentialBundlePath": "f"}})).await;
    node.wait_for_event("FailedMount", "has not issued").await;
    assert_eq!(node.count("create_container"), 0);
    complete_request(&node, "Issued", "AAAA").await;
    node.wait_for_pod("ready", is_ready).await;
    let first = read(&file);
    let key = first.strip_suffix(&pem("AAAA")).unwrap();
    key_pair::from_pem(key).unwrap();

    let issued_at = node.clock.now();
    complete_request(&node, "Denied", "CCCC").await;
    assert!(node.clock.now() > after(issued_at, Duration::from_secs(1_700)), "it is not refreshed early");
    node.wait_for_event("CertificateOverdueForRefresh", "denied the request: Said").await;
    node.wait_for_event("Denied", "Said").await;
    node.wait_for_event("CertificateExpired", "expired").await;
    assert_eq!(read(&file), first);
    complete_request(&node, "Issued", "BBBB").await;
    node.wait_until("the next is there", || read(&file).ends_with(&pem("BBBB"))).await;
    assert!(!read(&file).starts_with(key), "it has a new key");
}

#[tokio::test(start_paused = true)]
async fn a_restarted_agent_needs_no_signer_to_restart_a_container() {
    let mut node = registered().await;
    let source =
        json!({"signerName": "a.io/ca", "keyType": "ED25519", "credentialBundlePath": "f", "keyPath": "key"});
    let file = mount(&node, json!({"podCertificate": source})).await;
    complete_request(&node, "Issued", "AAAA").await;
    node.wait_for_pod("ready", is_ready).await;
    let files = || [read(&file), read(&file.with_file_name("key"))];
    let (before, since) = (files(), tokio::time::Instant::now());
    node.stop_agent().await;
    node.runtime.exit("web", 1);
    node.start_agent();
    node.wait_for_pod("restarted", |pod| is_ready(pod) && super::restarts(pod, "web") == 1).await;
    node.wait_for_event("CertificateOverdueForRefresh", "has not issued").await;
    assert!(since.elapsed().as_secs() >= 590);
    assert_eq!(files(), before);
    complete_request(&node, "Issued", "BBBB").await;
    node.wait_until("the next is there", || read(&file).ends_with(&pem("BBBB"))).await;
}
