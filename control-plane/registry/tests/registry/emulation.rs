//! Emulating the previous Kubernetes version, and then finalizing the upgrade.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use api::{GroupVersionResource, KubernetesVersion, Reason, objects::Target};
use registry::{Options, VersionSource, bootstrap};
use serde_json::json;

use crate::support::with_options;

#[tokio::test]
async fn resources_and_fields_of_the_new_version_wait_for_it_and_need_no_restart() {
    let is_finalized = Arc::new(AtomicBool::new(false));
    let flag = Arc::clone(&is_finalized);
    let version = VersionSource::new(move || match flag.load(Ordering::Relaxed) {
        true => KubernetesVersion::V1_37,
        false => KubernetesVersion::V1_36,
    });
    let world = with_options(Options { version, ..Options::default() }).await;
    bootstrap::ensure(&world.registry).await.unwrap();
    world.populate().await;
    let pod = json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "c", "image": "i"}],
        "volumes": [{"name": "v", "emptyDir": {"mode": 0o700}}]}});
    let rules = GroupVersionResource::new("resource.k8s.io", "v1", "devicetaintrules");
    let rule = json!({"metadata": {"name": "r"}, "spec": {"taint": {"key": "k", "effect": "NoSchedule"}}});
    let rules = Target::new(rules, "", "");
    let services = GroupVersionResource::new("apiregistration.k8s.io", "v1", "apiservices");
    let service = Target::new(services, "", "v1.storagemigration.k8s.io");

    let refused = world.create("pods", pod.clone()).await.unwrap_err();
    assert!(refused.message.contains("unknown field \"spec.volumes[0].emptyDir.mode\""), "{refused}");
    assert!(world.create_at(&rules, rule.clone()).await.unwrap_err().is(Reason::NotFound));
    assert!(world.registry.get(&service, "").await.unwrap_err().is(Reason::NotFound));

    is_finalized.store(true, Ordering::Relaxed);
    // The transport layer calls this before it reports that a resource does not exist.
    world.registry.definitions_current().await.unwrap();
    world.create_at(&rules, rule).await.unwrap();
    assert_eq!(world.create("pods", pod).await.unwrap()["spec"]["volumes"][0]["emptyDir"]["mode"], 0o700);
    bootstrap::ensure(&world.registry).await.unwrap();
    world.registry.get(&service, "").await.unwrap();
}
