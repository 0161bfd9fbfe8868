//! Deletions that cascade: custom resources with finalizers that own ConfigMaps, and namespaces.

use serde_json::json;

use crate::workloads::{
    manifests::{self, CONFIG_MAP, DEPLOYMENT, NAMESPACE, NAMESPACES, SERVICE, THING},
    object::Object,
    worker::{Worker, not_yet},
};

const FINALIZER: &str = "load.example/hold";

/// Creates and returns a `Thing` (the test's custom resource) with a finalizer, and a ConfigMap that it owns.
///
/// Adds the ConfigMap's UID to the monitor's `owners.protected` set. Until the caller removes it from that
/// set, a deletion of the ConfigMap is reported as premature garbage collection.
pub(crate) async fn family(worker: &Worker, name: &str) -> (Object, Object) {
    let owner = worker.ensure(THING, NAMESPACE, name, json!({"metadata": {"finalizers": [FINALIZER]}})).await;
    let reference = json!({
        "apiVersion": "load.example/v1",
        "kind": "Thing",
        "name": name,
        "uid": owner.metadata.uid,
        "blockOwnerDeletion": true,
    });
    let dependent = worker
        .ensure(CONFIG_MAP, NAMESPACE, name, json!({"metadata": {"ownerReferences": [reference]}}))
        .await;
    worker.monitor().state().owners.protected.insert(dependent.metadata.uid.clone());
    (owner, dependent)
}

pub(crate) async fn owners(worker: Worker) {
    let mut round = 0;
    while worker.should_continue().await {
        round += 1;
        let (owner, dependent) = family(&worker, &format!("owner-{round}")).await;
        let release = || worker.monitor().state().owners.protected.remove(&dependent.metadata.uid);
        worker.pause().await;
        let propagation = ["Background", "Foreground", "Orphan"][worker.below(3)];
        if propagation == "Foreground" {
            release();
        }
        worker.ensure_deleted(THING, &owner, propagation).await;
        worker.pause().await;
        if !worker.exists(THING, &owner).await {
            worker.monitor().report("owned", format!("{owner} is gone, although it has a finalizer"));
        }
        if propagation == "Background" {
            release();
        }
        finalize(&worker, &owner).await;
        if propagation == "Orphan" {
            worker.pause().await;
            release();
            worker.ensure_deleted(CONFIG_MAP, &dependent, "Background").await;
        }
        worker.wait_gone(CONFIG_MAP, &dependent).await;
        worker.monitor().count("owners deleted");
    }
}

/// Removes our finalizer once the garbage collector has removed its own.
pub(crate) async fn finalize(worker: &Worker, owner: &Object) {
    let target = &THING.target(&owner.metadata.namespace, &owner.metadata.name);
    let attempt = || async move {
        let Some(found) = worker.find(THING, owner).await? else { return Ok(()) };
        if found.metadata.finalizers != [FINALIZER] {
            return Err(not_yet(&found.metadata));
        }
        let patch =
            json!({"metadata": {"resourceVersion": found.metadata.revision.to_string(), "finalizers": null}});
        worker.patch(worker.any_server(), target, &patch, &Default::default()).await.map(drop)
    };
    worker.until(&format!("{owner} is finalized"), attempt).await;
}

pub(crate) async fn namespaces(worker: Worker) {
    let mut round = 0;
    while worker.should_continue().await {
        round += 1;
        let name = format!("{NAMESPACE}-doomed-{round}");
        let namespace = worker.ensure(NAMESPACES, "", &name, json!({})).await;
        let mut contents = Vec::new();
        for (kind, fields) in [
            (DEPLOYMENT, manifests::replicated("doomed", 1, worker.options())),
            (SERVICE, manifests::service("doomed")),
            (THING, json!({})),
        ] {
            contents.push((kind, worker.ensure(kind, &name, "doomed", fields).await));
        }
        worker.pause().await;
        worker.ensure_deleted(NAMESPACES, &namespace, "Background").await;
        worker.wait_gone(NAMESPACES, &namespace).await;
        for (kind, object) in contents {
            if worker.exists(kind, &object).await {
                worker
                    .monitor()
                    .report("namespace", format!("{} {object} has outlived its namespace", kind.plural));
            }
        }
        worker.monitor().count("namespaces deleted");
        // Pause longer, because namespace deletion lists every resource and is the most expensive workload.
        for _ in 0..3 {
            if !worker.should_continue().await {
                return;
            }
        }
    }
}
