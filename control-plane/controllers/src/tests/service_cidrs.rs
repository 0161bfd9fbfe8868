//! Tests of the ServiceCIDR lifecycle.

use std::time::Duration;

use k8s_openapi::api::{
    core::v1::Service,
    networking::v1::{IPAddress, ServiceCIDR},
};
use serde_json::json;

use super::Cluster;
use crate::Options;

impl Cluster {
    /// Starts a cluster with this ServiceCIDR grace period. The grace period is measured on the wall clock,
    /// so Tokio's paused time does not affect it.
    async fn with_grace(service_cidr_grace_seconds: u64) -> Self {
        Self::start_with(Options { service_cidr_grace_seconds, ..Options::default() }).await
    }

    async fn add_range(&self, name: &str, range: &str) {
        self.create::<ServiceCIDR>(json!({"metadata": {"name": name}, "spec": {"cidrs": [range]}})).await;
        self.range_is_ready(name, "True").await;
    }

    async fn range_is_ready(&self, name: &str, status: &str) {
        self.wait("the condition", async |c| {
            let conditions = c.client.all::<ServiceCIDR>().get(name).await.unwrap().status?.conditions?;
            matches!(&conditions[..], [only] if only.type_ == "Ready" && only.status == status).then_some(())
        })
        .await;
    }

    /// Deletes a ServiceCIDR, and asserts that its deletion is blocked.
    async fn range_is_kept(&self, name: &str) {
        self.client.all::<ServiceCIDR>().delete(name).await.unwrap();
        tokio::time::sleep(Duration::from_secs(100)).await;
        self.range_is_ready(name, "False").await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_deleted_range_stays_until_its_services_are_gone_or_in_another_one() {
    let cluster = Cluster::with_grace(0).await;
    cluster.add_range("small", "10.8.0.0/24").await;
    let service =
        json!({"metadata": {"name": "web", "namespace": "ns"}, "spec": {"clusterIPs": ["10.8.0.9"]}});
    cluster.create::<Service>(service).await;
    cluster.range_is_kept("small").await;
    cluster.add_range("large", "10.8.0.0/16").await;
    cluster.gone::<ServiceCIDR>("", "small").await;
    cluster.range_is_kept("large").await;
    cluster.api::<Service>().delete("web").await.unwrap();
    cluster.gone::<ServiceCIDR>("", "large").await;
}

#[tokio::test(start_paused = true)]
async fn an_address_keeps_its_range_before_its_service_is_known() {
    let cluster = Cluster::with_grace(0).await;
    cluster.add_range("more", "10.8.0.0/24").await;
    let labels = json!({"ipaddress.kubernetes.io/managed-by": "ipallocator.k8s.io"});
    let spec = json!({"parentRef": {"resource": "services", "namespace": "ns", "name": "web"}});
    cluster
        .create::<IPAddress>(json!({"metadata": {"name": "10.8.0.9", "labels": labels}, "spec": spec}))
        .await;
    cluster.range_is_kept("more").await;
    cluster.client.all::<IPAddress>().delete("10.8.0.9").await.unwrap();
    cluster.gone::<ServiceCIDR>("", "more").await;
}

#[tokio::test(start_paused = true)]
async fn unused_range_is_retained_for_the_grace_period() {
    let cluster = Cluster::with_grace(3600).await;
    cluster.add_range("more", "10.8.0.0/24").await;
    cluster.client.all::<ServiceCIDR>().delete("more").await.unwrap();
    tokio::time::sleep(Duration::from_secs(100)).await;
    cluster.client.all::<ServiceCIDR>().get("more").await.unwrap();
}
