//! Tests the Leases of a single server, which skips renewals while they are unnecessary.

use std::time::Duration;

use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use serde_json::json;

use super::{Cluster, wait_for};
use crate::{Client, ControlPlane};

const NAMESPACE: &str = "kube-system";

/// Reads a Lease with a list request, because the server treats a `get` as a sign of a competing leader
/// election candidate.
async fn observe(client: &Client, name: &str) -> Option<LeaseSpec> {
    let leases = client.namespaced::<Lease>(NAMESPACE).list().await.ok()?;
    leases.into_iter().find(|lease| lease.metadata.name.as_deref() == Some(name))?.spec
}

/// Waits until a Lease stays unchanged for its whole duration.
async fn wait_until_idle(client: &Client, name: &str) -> LeaseSpec {
    let unchanged = move || async move {
        let before = observe(client, name).await?;
        tokio::time::sleep(Duration::from_secs(3)).await;
        observe(client, name).await.filter(|after| *after == before)
    };
    wait_for("renewals to stop", unchanged).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lone_server_skips_renewals_until_a_rival_reads_or_takes_the_lease() {
    let control_plane = ControlPlane::builder().configure(|options| options.leadership_s = 3);
    let cluster = Cluster::builder().control_plane(control_plane).start().await.unwrap();
    let client = &cluster.servers()[0].client();
    let (read, taken) = ("kube-controller-manager", "kube-scheduler");
    let (before_read, before_taken) =
        &tokio::join!(wait_until_idle(client, read), wait_until_idle(client, taken));

    let renewed = move || async move {
        let lease = client.namespaced::<Lease>(NAMESPACE).get(read).await.ok()?;
        lease.spec.filter(|spec| spec.renew_time != before_read.renew_time)
    };
    let renewed = wait_for("a renewal", renewed).await.unwrap();
    assert_eq!(renewed.lease_transitions, before_read.lease_transitions);

    let takeover = json!({"spec": {"holderIdentity": "rival", "leaseDurationSeconds": 1}});
    client.namespaced::<Lease>(NAMESPACE).merge(taken, &takeover).await.unwrap();
    let regained = move || async move {
        observe(client, taken).await.filter(|spec| spec.lease_transitions > before_taken.lease_transitions)
    };
    wait_for("a new term", regained).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_publishes_an_identity_lease() {
    let cluster = Cluster::builder().start().await.unwrap();
    let client = &cluster.servers()[0].client();
    let published = move || async move {
        let leases = client.namespaced::<Lease>(NAMESPACE).list().await.ok()?;
        leases.into_iter().filter_map(|lease| lease.metadata.name).find(|name| name.starts_with("apiserver-"))
    };
    wait_for("the identity Lease", published).await.unwrap();
}
