//! Tests of predicting where the replacements of pods fit.

use std::sync::Arc;

use client::{Client, Informers, fake};
use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use super::{merge, node};
use crate::Relocation;

fn pod(name: &str, node: &str, cpu: &str, extra: Value) -> Pod {
    let mut pod = json!({
        "metadata": {"namespace": "default", "name": name},
        "spec": {"nodeName": node, "containers": [{"name": "c", "resources": {"requests": {"cpu": cpu}}}]},
    });
    merge(&mut pod, &extra);
    serde_json::from_value(pod).unwrap()
}

/// Creates `pods` and nodes with four cores. Nodes `a` and `b` share a zone, and `d` is cordoned.
async fn read(pods: &mut [Pod]) -> Relocation {
    let objects = Arc::new(fake::Objects::new());
    let client = Client::new(objects.clone());
    for (name, zone) in [("a", "1"), ("b", "1"), ("c", "2"), ("d", "3")] {
        let extra = json!({"metadata": {"labels": {"zone": zone}}, "spec": {"unschedulable": name == "d"}});
        client.create(&node(name, extra)).await.unwrap();
    }
    for pod in pods {
        *pod = client.create(pod).await.unwrap();
    }
    Relocation::read(&Informers::new(objects, CancellationToken::new()), Vec::new()).await
}

fn fitting(relocation: Relocation, pods: &[Pod]) -> String {
    let ranked = relocation.rank(pods, &["b", "c", "d"].map(str::to_owned));
    ranked.into_iter().filter(|(_, refusal)| refusal.is_none()).map(|(node, _)| node).collect()
}

#[tokio::test(start_paused = true)]
async fn all_pods_must_fit_together_and_beside_arriving_ones() {
    let mut pods = [("p", "a"), ("q", "a"), ("r", "b")].map(|(name, node)| pod(name, node, "2", json!({})));
    assert_eq!(fitting(read(&mut pods.clone()).await, &[]), "cb");
    assert_eq!(fitting(read(&mut pods).await, &pods[..2]), "c");

    let mut pods = ["p", "q"].map(|name| pod(name, "a", "3", json!({})));
    let mut relocation = read(&mut pods).await;
    relocation.assume(&pods[1..], "c");
    assert_eq!(relocation.rank(&pods[..1], &["c".into()]), [("c".into(), Some("Insufficient cpu".into()))]);
}

#[tokio::test(start_paused = true)]
async fn a_pod_conflicts_with_its_replicas_but_not_with_its_predecessors() {
    let term = json!({"topologyKey": "zone", "labelSelector": {}});
    let affinity = json!({"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}});
    let extra = json!({"spec": {"affinity": affinity, "volumes": [{"name": "scratch", "ephemeral": {}}]}});
    let mut pods =
        [("old", "a"), ("new", ""), ("peer", "c")].map(|(name, node)| pod(name, node, "1", extra.clone()));
    let relocation = read(&mut pods).await;
    pods[0].metadata.deletion_timestamp = Some(client::clock::time());
    assert_eq!(fitting(relocation, &pods[..2]), "b");
}
