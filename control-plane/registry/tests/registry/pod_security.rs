//! Pod Security enforcement and warnings.

use api::KubernetesVersion;
use registry::{Options, PatchBody, VersionSource, pod_security::PodSecurityConfiguration};
use serde_json::{Value, json};

use crate::support::{World, at, deployment, pod, with_options, world};

/// Creates an object and returns the warnings.
async fn warned(world: &World, plural: &str, object: Value) -> Vec<String> {
    world.create_with(plural, object, &World::strict()).await.unwrap().warnings
}

/// Labels the namespace, waits for the cache to catch up, and returns the warnings.
async fn set_level(world: &World, level: &str) -> Vec<String> {
    let labels =
        PatchBody::Merge(json!({"metadata": {"labels": {"pod-security.kubernetes.io/enforce": level}}}));
    let written = world.registry.patch(&world.caller, &at("namespaces", "d"), labels, &World::strict()).await;
    world.get("namespaces", "d").await.unwrap();
    written.unwrap().warnings
}

#[tokio::test]
async fn the_namespace_standard_is_enforced() {
    let world = world().await;
    let mut open = pod("open");
    open["spec"]["hostPID"] = json!(true);
    world.create("pods", open.clone()).await.unwrap();
    world.get("pods", "open").await.unwrap();
    assert_eq!(
        set_level(&world, "baseline").await,
        [
            "existing pods in namespace \"d\" violate the new PodSecurity enforce level \"baseline:latest\"",
            "open: host namespaces"
        ]
    );
    open["metadata"]["name"] = json!("late");
    let refused = world.create("pods", open).await.unwrap_err();
    assert_eq!(
        (refused.code, refused.message.as_str()),
        (
            403,
            "pods \"late\" is forbidden: violates PodSecurity \"baseline:latest\": host namespaces (hostPID=true)"
        )
    );
    // An existing violating pod can be relabeled, but its image cannot be changed.
    let target = at("pods", "open");
    let change = |patch: Value| world.patch(&target, PatchBody::Strategic(patch));
    change(json!({"metadata": {"labels": {"a": "b"}}})).await.unwrap();
    let refused = change(json!({"spec": {"containers": [{"name": "c", "image": "other"}]}})).await;
    assert!(refused.unwrap_err().message.contains("violates PodSecurity"));
    assert!(warned(&world, "pods", pod("plain")).await.is_empty());
    let wrong = json!({"metadata": {"labels": {"pod-security.kubernetes.io/warn": "strict"}}});
    let refused = world.merge(&at("namespaces", "d"), wrong).await;
    assert_eq!(
        refused.unwrap_err().message,
        "Namespace \"d\" is invalid: metadata.labels[pod-security.kubernetes.io/warn]: Invalid value: \"strict\": must be one of privileged, baseline, restricted"
    );
}

#[tokio::test]
async fn violating_pod_templates_produce_warnings() {
    let world = world().await;
    set_level(&world, "restricted").await;
    let warnings = warned(&world, "deployments", deployment("web")).await;
    let [warning] = warnings.as_slice() else { panic!("{warnings:?}") };
    let start = "would violate PodSecurity \"restricted:latest\": allowPrivilegeEscalation != false (containers \"web\", \"side\" must";
    assert!(warning.starts_with(start), "{warning}");
}

#[tokio::test]
async fn the_cluster_has_a_default_and_exemptions() {
    let pod_security: PodSecurityConfiguration = serde_json::from_value(json!({
        "defaults": {"enforce": "restricted"}, "exemptions": {"usernames": ["root"]}}))
    .unwrap();
    let mut world = with_options(Options { pod_security, ..Options::default() }).await;
    world.populate().await;
    assert!(world.create("pods", pod("p")).await.unwrap_err().message.contains("violates PodSecurity"));
    world.caller.user = "root".into();
    world.create("pods", pod("p")).await.unwrap();
}

#[tokio::test]
async fn decisions_are_audited_and_counted() {
    let pod_security = serde_json::from_value(json!({"exemptions": {"usernames": ["root"]}})).unwrap();
    let mut world = with_options(Options { pod_security, ..Options::default() }).await;
    world.populate().await;
    for (user, level, key, value, label) in [
        ("ann", "privileged", "enforce-policy", "privileged:latest", ("decision", "allow")),
        ("bob", "restricted", "enforce-policy", "restricted:latest", ("decision", "deny")),
        ("root", "restricted", "exempt", "user", ("request_operation", "create")),
    ] {
        set_level(&world, level).await;
        world.caller.user = user.into();
        let options =
            registry::WriteOptions { audit: registry::AuditAnnotations::recorded(false), ..World::strict() };
        _ = world.create_with("pods", pod(user), &options).await;
        assert_eq!(options.audit.all()[&format!("pod-security.kubernetes.io/{key}")], value);
        let counts = world.registry.pod_security_counts();
        let mut series = counts.values().flatten();
        assert!(
            series.any(|(labels, count)| (labels[0].0, labels[0].1.as_str()) == label && *count == 1),
            "{counts:?}"
        );
    }
}

#[tokio::test]
async fn the_latest_standard_is_that_of_the_served_version() {
    for (version, expected) in [(KubernetesVersion::V1_36, Err(403)), (KubernetesVersion::V1_37, Ok(()))] {
        let world =
            with_options(Options { version: VersionSource::new(move || version), ..Options::default() })
                .await;
        world.populate().await;
        set_level(&world, "baseline").await;
        let mut tuned = pod("p");
        tuned["spec"]["securityContext"] =
            json!({"sysctls": [{"name": "net.ipv4.tcp_notsent_lowat", "value": "1"}]});
        assert_eq!(world.create("pods", tuned).await.map(drop).map_err(|refused| refused.code), expected);
    }
}
