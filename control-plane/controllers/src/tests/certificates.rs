//! Tests of the publication of the cluster CA, and of the removal of old CSRs.

use std::time::Duration;

use k8s_openapi::{
    ByteString,
    api::{
        certificates::v1::{CertificateSigningRequest, ClusterTrustBundle},
        core::v1::{ConfigMap, Namespace},
    },
};
use serde_json::json;

use super::Cluster;
use crate::{
    Options, Secret,
    certificates::tests::{authority, request},
};

#[tokio::test(start_paused = true)]
async fn the_signer_of_the_api_server_has_one_bundle_with_the_cluster_ca() {
    let cluster = Cluster::start().await;
    for (name, signer) in [("stale", "kubernetes.io/kube-apiserver-serving"), ("theirs", "example.com/ca")] {
        let spec = json!({"signerName": signer, "trustBundle": name});
        cluster.create::<ClusterTrustBundle>(json!({"metadata": {"name": name}, "spec": spec})).await;
    }
    let is_published = async |c: &Cluster| {
        let all = c.client.all::<ClusterTrustBundle>().list().await.unwrap();
        all.iter().map(|one| one.spec.trust_bundle.as_str()).eq(["PEM", "theirs"]).then_some(())
    };
    cluster.wait("the bundle", is_published).await;
}

#[tokio::test(start_paused = true)]
async fn edits_to_the_root_ca_config_map_are_reverted() {
    let cluster = Cluster::only("root-ca-cert-publisher").await;
    let published = async || {
        tokio::time::sleep(Duration::from_secs(1)).await;
        let bundle = cluster.api::<ConfigMap>().get("kube-root-ca.crt").await.unwrap();
        (bundle.data, bundle.metadata.annotations)
    };
    let original = published().await;
    for edit in [json!({"data": {"more": "x"}}), json!({"metadata": {"annotations": null}})] {
        cluster.api::<ConfigMap>().merge("kube-root-ca.crt", &edit).await.unwrap();
        assert_eq!(published().await, original, "{edit}");
    }
    let edit = json!({"data": null, "binaryData": {"ca.der": "eA=="}});
    cluster.api::<ConfigMap>().merge("kube-root-ca.crt", &edit).await.unwrap();
    assert_eq!(published().await, original);
    assert!(cluster.api::<ConfigMap>().get("kube-root-ca.crt").await.unwrap().binary_data.is_some());
}

#[tokio::test(start_paused = true)]
async fn a_certificate_that_is_issued_late_can_still_be_read() {
    let cluster = Cluster::only("csrcleaner").await;
    let approved = (client::clock::now() - Duration::from_secs(7200)).to_string();
    let request = json!({"metadata": {"name": "r"}, "spec": {"request": "", "signerName": "example.com/ca"},
        "status": {"conditions": [{"type": "Approved", "status": "True", "lastUpdateTime": approved}]}});
    cluster.create::<CertificateSigningRequest>(request).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    cluster.merge_status::<CertificateSigningRequest>("", "r", json!({"certificate": "eA=="})).await;
    tokio::time::sleep(Duration::from_secs(3500)).await;
    cluster.client.all::<CertificateSigningRequest>().get("r").await.unwrap();
    cluster.gone::<CertificateSigningRequest>("", "r").await;
}

#[tokio::test(start_paused = true)]
async fn an_approval_with_an_old_timestamp_is_signed() {
    let (root_ca, key) = authority();
    let cluster =
        Cluster::start_with(Options { root_ca, signing_key: Secret(key), ..Options::default() }).await;
    let spec = json!({"request": ByteString(request("ann", "dev", &[]).into_bytes()),
        "signerName": "kubernetes.io/kube-apiserver-client", "usages": ["client auth"]});
    cluster.create::<CertificateSigningRequest>(json!({"metadata": {"name": "r"}, "spec": spec})).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    let approved = json!({"type": "Approved", "status": "True", "lastUpdateTime": "2001-01-01T00:00:00Z"});
    cluster.merge_status::<CertificateSigningRequest>("", "r", json!({"conditions": [approved]})).await;
    let certificate = async |c: &Cluster| {
        c.client.all::<CertificateSigningRequest>().get("r").await.unwrap().status?.certificate
    };
    cluster.wait("the certificate", certificate).await;
}

#[tokio::test(start_paused = true)]
async fn the_pending_request_of_a_removed_node_is_denied() {
    let cluster = Cluster::only("csrapproving").await;
    cluster.create::<Namespace>(json!({"metadata": {"name": "kube-node-lease"}})).await;
    cluster.create::<ConfigMap>(json!({"metadata": {"name": "n1", "namespace": "kube-node-lease"}})).await;
    let spec = json!({"request": ByteString(request("system:node:n1", "system:nodes", &[]).into_bytes()),
        "signerName": "kubernetes.io/kube-apiserver-client-kubelet", "username": "system:node:n1",
        "groups": ["system:nodes"], "usages": ["digital signature", "client auth"]});
    cluster.create::<CertificateSigningRequest>(json!({"metadata": {"name": "r"}, "spec": spec})).await;
    let conditions = async |c: &Cluster| {
        c.client.all::<CertificateSigningRequest>().get("r").await.unwrap().status?.conditions
    };
    assert_eq!(cluster.wait("the decision", conditions).await[0].type_, "Denied");
}
