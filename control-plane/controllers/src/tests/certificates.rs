//! Tests that the cluster CA is published as a ClusterTrustBundle.

use k8s_openapi::api::certificates::v1::ClusterTrustBundle;
use serde_json::json;

use super::Cluster;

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
