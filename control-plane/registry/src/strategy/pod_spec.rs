//! Pod spec defaulting, for pods and pod templates.

use api::{
    pointer::Pointer as _,
    quota::{Basis, ResourceField, pod_total},
};
use serde_json::{Value, json};

use super::{
    claim_spec::round_up_claim,
    container, image,
    rules::{round_up, text},
};
use crate::tree::{items_mut, object_at, set, set_default, take_annotation};

/// The pod spec fields that list containers.
pub(crate) const CONTAINERS: [&str; 3] = ["initContainers", "containers", "ephemeralContainers"];

/// Applies the pod spec defaults shared by pods and templates.
pub(crate) fn defaults(spec: &mut Value) {
    set_default(spec, &["restartPolicy"], "Always");
    set_default(spec, &["terminationGracePeriodSeconds"], 30);
    set_default(spec, &["dnsPolicy"], "ClusterFirst");
    set_default(spec, &["schedulerName"], "default-scheduler");
    set_default(spec, &["securityContext"], json!({}));
    if let Some(account) =
        spec.get("serviceAccountName").filter(|a| a.as_str().is_some_and(|a| !a.is_empty())).cloned()
    {
        // Keep the deprecated `serviceAccount` field in sync. Otherwise its old value would take effect again
        // when `serviceAccountName` is removed.
        set(spec, &["serviceAccount"], account);
    } else if let Some(account) = spec.get("serviceAccount").cloned() {
        set_default(spec, &["serviceAccountName"], account);
    }
    for list in CONTAINERS {
        items_mut(spec, &format!("/{list}")).for_each(container::defaults);
    }
    for amounts in ["/overhead", "/resources/limits", "/resources/requests"] {
        round_up(spec.at_mut(amounts));
    }
    items_mut(spec, "/volumes").for_each(volume_defaults);
}

/// Applies the defaults that are set on pods but not on templates.
pub(crate) fn pod_only_defaults(spec: &mut Value) {
    set_default(spec, &["enableServiceLinks"], true);
    if let Some(grace) = spec.get_mut("terminationGracePeriodSeconds")
        && grace.as_i64().is_some_and(|seconds| seconds < 0)
    {
        *grace = 1.into();
    }
    let host_network = spec.get("hostNetwork") == Some(&Value::Bool(true));
    for list in ["/initContainers", "/containers"] {
        items_mut(spec, list).for_each(|container| container::pod_defaults(container, host_network));
    }
    if spec.get("resources").is_some_and(Value::is_object) {
        pod_level_defaults(spec);
    }
}

/// Defaults pod-level resources from the container totals, and then from the pod-level limits.
fn pod_level_defaults(spec: &mut Value) {
    const HUGE_PAGES: &str = "hugepages-";
    let containers =
        json!({"spec": {"containers": spec["containers"], "initContainers": spec["initContainers"]}});
    let total = |half| pod_total(&containers, half, Basis::Containers);
    let own = |spec: &Value, half: ResourceField| half.of(spec.get("resources"));
    let (requests, limits) = (own(spec, ResourceField::Requests), own(spec, ResourceField::Limits));
    if requests.is_empty() && limits.is_empty() {
        return;
    }
    for (name, sum) in total(ResourceField::Limits).iter().filter(|(name, _)| name.starts_with(HUGE_PAGES)) {
        if requests.get(name).is_none() {
            set_default(spec, &["resources", "limits", name], sum.to_string());
        }
    }
    let limits = own(spec, ResourceField::Limits);
    if limits.is_empty() {
        return;
    }
    for (name, sum) in
        total(ResourceField::Requests).iter().filter(|(name, _)| matches!(*name, "cpu" | "memory"))
    {
        set_default(spec, &["resources", "requests", name], sum.to_string());
    }
    for (name, limit) in limits.iter() {
        if matches!(name, "cpu" | "memory") || name.starts_with(HUGE_PAGES) {
            set_default(spec, &["resources", "requests", name], limit.to_string());
        }
    }
}

fn volume_defaults(volume: &mut Value) {
    const MODE: i64 = 0o644;
    if let Some(fields) = volume.as_object()
        && fields.keys().all(|key| key == "name")
    {
        set_default(volume, &["emptyDir"], json!({}));
    }
    for source in ["configMap", "secret", "downwardAPI", "projected"] {
        if volume.get(source).is_some_and(Value::is_object) {
            set_default(volume, &[source, "defaultMode"], MODE);
        }
    }
    if volume.get("hostPath").is_some_and(Value::is_object) {
        set_default(volume, &["hostPath", "type"], "");
    }
    if let Some(claim) = volume.at_mut("/ephemeral/volumeClaimTemplate") {
        round_up_claim(claim);
    }
    if let Some(source) = volume.get_mut("image") {
        let policy = image::pull_policy(text(source, "/reference"));
        set_default(source, &["pullPolicy"], policy);
    }
    for source in items_mut(volume, "/projected/sources") {
        if source.get("serviceAccountToken").is_some_and(Value::is_object) {
            set_default(source, &["serviceAccountToken", "expirationSeconds"], 3600);
        }
        items_mut(source, "/downwardAPI/items").for_each(field_default);
    }
    items_mut(volume, "/downwardAPI/items").for_each(field_default);
}

/// Rounds up the resources in the status of a pod and of its containers.
pub(super) fn round_up_status(status: &mut Value) {
    let round = |status: &mut Value| {
        for amounts in ["/allocatedResources", "/resources/limits", "/resources/requests"] {
            round_up(status.at_mut(amounts));
        }
    };
    round(status);
    for list in ["/initContainerStatuses", "/containerStatuses", "/ephemeralContainerStatuses"] {
        items_mut(status, list).for_each(round);
    }
}

/// Removes the annotations that declared init containers before Kubernetes 1.8, from a pod or a template.
pub(super) fn drop_init_annotations(pod: &mut Value) {
    for key in [
        "pod.alpha.kubernetes.io/init-containers",
        "pod.alpha.kubernetes.io/init-container-statuses",
        "pod.beta.kubernetes.io/init-containers",
        "pod.beta.kubernetes.io/init-container-statuses",
    ] {
        take_annotation(pod, key);
    }
}

fn field_default(item: &mut Value) {
    if let Some(reference) = item.get_mut("fieldRef") {
        set_default(reference, &["apiVersion"], "v1");
    }
}

/// Applies defaults to a pod template.
pub(crate) fn template_defaults(template: &mut Value) {
    // Always include `metadata`, because upstream serializes it even when empty. Clients ignore its empty
    // creation timestamp when comparing templates.
    object_at(template, &["metadata"]);
    drop_init_annotations(template);
    if let Some(spec) = template.get_mut("spec").filter(|s| s.is_object()) {
        defaults(spec);
    }
}
