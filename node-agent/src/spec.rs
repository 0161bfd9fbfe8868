//! Questions to a pod's specification that many parts ask, with the defaults of the API in one place.

use std::{borrow::Cow, collections::BTreeMap, str::FromStr};

use api::quantity::Quantity;
use k8s_openapi::{
    api::core::v1::{Container, Pod, PodSpec, PodStatus, ResourceRequirements},
    apimachinery::pkg::{api::resource::Quantity as Text, apis::meta::v1::ObjectMeta},
};

use crate::{limits, manifest};

/// The action of a restart rule that begins the pod anew in its sandbox.
pub const RESTART_ALL: &str = "RestartAllContainers";

/// When a container that ended is started again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestartPolicy {
    /// Whatever its exit code.
    Always,
    /// If it failed.
    OnFailure,
    /// Not at all.
    Never,
}

/// A container's place in the life of its pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Runs to its end before the next starts.
    Init,
    /// Starts in its turn among the init containers, then runs as long as the pod.
    Sidecar,
    /// What the pod is for.
    Regular,
    /// Added to a running pod to look at it; runs once.
    Ephemeral,
}

/// What a pod is called in logs and messages.
pub fn full_name(pod: &Pod) -> String {
    format!("{}_{}({})", name(pod), namespace(pod), uid(pod))
}

/// `metadata.name`.
pub fn name(pod: &Pod) -> &str {
    pod.metadata.name.as_deref().unwrap_or("")
}

/// `metadata.namespace`.
pub fn namespace(pod: &Pod) -> &str {
    pod.metadata.namespace.as_deref().unwrap_or("")
}

/// `metadata.uid`.
pub fn uid(pod: &Pod) -> &str {
    pod.metadata.uid.as_deref().unwrap_or("")
}

/// The specification; an empty one for a pod without.
pub fn of(pod: &Pod) -> &PodSpec {
    static EMPTY: std::sync::LazyLock<PodSpec> = std::sync::LazyLock::new(PodSpec::default);
    pod.spec.as_ref().unwrap_or(&EMPTY)
}

/// The status as the API last had it.
pub fn status(pod: &Pod) -> &PodStatus {
    static EMPTY: std::sync::LazyLock<PodStatus> = std::sync::LazyLock::new(PodStatus::default);
    pod.status.as_ref().unwrap_or(&EMPTY)
}

/// Init containers and sidecars, in order.
pub fn init(pod: &Pod) -> &[Container] {
    of(pod).init_containers.as_deref().unwrap_or(&[])
}

/// Regular containers.
pub fn regular(pod: &Pod) -> &[Container] {
    &of(pod).containers
}

/// Ephemeral containers, as ordinary ones: they have the same fields but for their target ([`target_of`]).
pub fn ephemeral(pod: &Pod) -> Vec<Container> {
    let all = of(pod).ephemeral_containers.iter().flatten();
    all.filter_map(|e| serde_json::from_value(serde_json::to_value(e).ok()?).ok()).collect()
}

/// The container whose processes an ephemeral container sees, if it names one.
pub fn target_of<'a>(pod: &'a Pod, ephemeral: &str) -> Option<&'a str> {
    let named = of(pod).ephemeral_containers.iter().flatten().find(|e| e.name == ephemeral);
    named?.target_container_name.as_deref().filter(|name| !name.is_empty())
}

/// All containers with their roles that a pod begins with, init containers first.
pub fn containers(pod: &Pod) -> impl Iterator<Item = (Role, &Container)> {
    let first = init(pod).iter().map(|c| (if is_sidecar(c) { Role::Sidecar } else { Role::Init }, c));
    first.chain(regular(pod).iter().map(|c| (Role::Regular, c)))
}

/// One container by name, an ephemeral one too.
pub fn container<'a>(pod: &'a Pod, name: &str) -> Option<(Role, Cow<'a, Container>)> {
    let known = containers(pod).find(|(_, c)| c.name == name).map(|(role, c)| (role, Cow::Borrowed(c)));
    known.or_else(|| {
        let added = ephemeral(pod).into_iter().find(|c| c.name == name)?;
        Some((Role::Ephemeral, Cow::Owned(added)))
    })
}

/// Whether an init container goes on running beside the regular ones.
pub fn is_sidecar(container: &Container) -> bool {
    container.restart_policy.as_deref() == Some("Always")
}

/// The policy of a container: its own, or else the pod's.
pub fn restart_policy(pod: &Pod, container: &Container) -> RestartPolicy {
    match container.restart_policy.as_deref().or(of(pod).restart_policy.as_deref()) {
        Some("Never") => RestartPolicy::Never,
        Some("OnFailure") => RestartPolicy::OnFailure,
        _ => RestartPolicy::Always,
    }
}

/// The action of the first of a container's `restartPolicyRules` that matches an exit code.
pub fn restart_action(container: &Container, exit_code: i32) -> Option<&str> {
    let rule = container.restart_policy_rules.iter().flatten().find(|rule| {
        rule.exit_codes.as_ref().is_some_and(|codes| {
            let is_listed = codes.values.iter().flatten().any(|code| *code == exit_code);
            codes.operator == if is_listed { "In" } else { "NotIn" }
        })
    });
    rule.map(|rule| rule.action.as_str())
}

/// Whether a container that ended with this code runs again. Every action of a rule restarts at least the container itself.
pub fn restarts_after(pod: &Pod, container: &Container, exit_code: i32) -> bool {
    restart_action(container, exit_code).is_some()
        || match restart_policy(pod, container) {
            RestartPolicy::Always => true,
            RestartPolicy::OnFailure => exit_code != 0,
            RestartPolicy::Never => false,
        }
}

/// Whether the end of some container may restart all of them.
pub fn may_restart_all(pod: &Pod) -> bool {
    let mut rules = containers(pod).flat_map(|(_, c)| c.restart_policy_rules.iter().flatten());
    rules.any(|rule| rule.action == RESTART_ALL)
}

/// Seconds a container gets between its stop signal and SIGKILL.
pub fn grace_s(pod: &Pod) -> i64 {
    let asked = pod.metadata.deletion_timestamp.as_ref().and(pod.metadata.deletion_grace_period_seconds);
    let grace = asked.or(of(pod).termination_grace_period_seconds).unwrap_or(limits::GRACE_S_DEFAULT);
    grace.max(limits::GRACE_S_MIN)
}

/// The value of a resource, if it is set.
pub fn value(map: Option<&BTreeMap<String, Text>>, resource: &str) -> Option<Quantity> {
    Quantity::from_str(&map?.get(resource)?.0).ok()
}

/// A limit of a container.
pub fn limit(container: &Container, resource: &str) -> Option<Quantity> {
    value(container.resources.as_ref()?.limits.as_ref(), resource)
}

/// A request of a container; its limit if only that is set, as the API defaults it.
pub fn request(container: &Container, resource: &str) -> Option<Quantity> {
    let resources: &ResourceRequirements = container.resources.as_ref()?;
    value(resources.requests.as_ref(), resource).or_else(|| value(resources.limits.as_ref(), resource))
}

/// Whether the pod comes from a manifest on the node and not from the API, where everybody can write annotations.
pub fn is_static(pod: &Pod) -> bool {
    pod.metadata.resource_version.is_none()
        && annotations(&pod.metadata).get(manifest::SOURCE).is_some_and(|source| source == "file")
}

/// Whether the node itself needs the pod: it is not stopped for want of something.
pub fn is_critical(pod: &Pod) -> bool {
    is_static(pod) || of(pod).priority.is_some_and(|priority| priority >= limits::PRIORITY_SYSTEM)
}

/// Whether the pod shares the node's network.
pub fn host_network(pod: &Pod) -> bool {
    of(pod).host_network.unwrap_or(false)
}

/// The group that owns the pod's volumes.
pub fn fs_group(pod: &Pod) -> Option<u32> {
    u32::try_from(of(pod).security_context.as_ref()?.fs_group?).ok()
}

/// Whether the API asks for the pod to go.
pub fn is_deleting(pod: &Pod) -> bool {
    pod.metadata.deletion_timestamp.is_some()
}

/// Whether the API says the pod has ended for good.
pub fn is_terminal(pod: &Pod) -> bool {
    matches!(status(pod).phase.as_deref(), Some("Succeeded" | "Failed"))
}

/// A map of metadata; empty if absent.
pub fn map(map: &Option<BTreeMap<String, String>>) -> &BTreeMap<String, String> {
    static EMPTY: BTreeMap<String, String> = BTreeMap::new();
    map.as_ref().unwrap_or(&EMPTY)
}

/// Labels of an object.
pub fn labels(meta: &ObjectMeta) -> &BTreeMap<String, String> {
    map(&meta.labels)
}

/// Annotations of an object.
pub fn annotations(meta: &ObjectMeta) -> &BTreeMap<String, String> {
    map(&meta.annotations)
}

/// FNV-1a over what cannot change without a restart of the container: its name and image.
pub fn hash(container: &Container) -> String {
    let image = container.image.as_deref().unwrap_or("");
    let mut hash: u64 = 0xcbf2_9ce4_8422_2325;
    for byte in container.name.bytes().chain([0]).chain(image.bytes()) {
        hash = (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
    }
    format!("{hash:x}")
}
