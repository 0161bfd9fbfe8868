//! Pod spec accessors that apply the API's defaults.

use std::hash::Hasher as _;
use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
    str::FromStr,
};

use api::quantity::Quantity;
use client::informer::Selection;
use k8s_openapi::{
    api::core::v1::{Container, ContainerPort, Pod, PodSpec, PodStatus, ResourceRequirements, Volume},
    apimachinery::pkg::{api::resource::Quantity as Text, apis::meta::v1::ObjectMeta},
};

use crate::{limits, manifest};

/// The restart rule action that restarts all of a pod's containers in the same sandbox.
pub const RESTART_ALL: &str = "RestartAllContainers";

/// A container's restart policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestartPolicy {
    /// Restart regardless of the exit code.
    Always,
    /// Restart after a nonzero exit code.
    OnFailure,
    /// Never restart.
    Never,
}

/// A container's role in its pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// An init container, which runs to completion before the next starts.
    Init,
    /// An init container that keeps running for the pod's lifetime.
    Sidecar,
    /// An application container.
    Regular,
    /// A debugging container added to a running pod. Never restarted.
    Ephemeral,
}

/// Formats a pod as `name_namespace(uid)` for logs and messages.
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

/// Returns the pod's spec, or an empty one if unset.
pub fn of(pod: &Pod) -> &PodSpec {
    static EMPTY: std::sync::LazyLock<PodSpec> = std::sync::LazyLock::new(PodSpec::default);
    pod.spec.as_ref().unwrap_or(&EMPTY)
}

/// Returns the pod's status from the API, or an empty one if unset.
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

/// Converts the ephemeral containers to `Container`s. Only `targetContainerName` is dropped; see
/// [`target_of`].
pub fn ephemeral(pod: &Pod) -> Vec<Container> {
    let all = of(pod).ephemeral_containers.iter().flatten();
    all.filter_map(|e| api::json::from_value(serde_json::to_value(e).ok()?).ok()).collect()
}

/// Selects the objects that are bound to a node.
pub fn on_node(name: &str) -> Selection {
    Selection::of_fields(&format!("spec.nodeName={name}"))
}

/// Returns the volumes to set up. Like the kubelet, this omits volumes that no container uses, so they cannot
/// keep the pod from starting. A `fileKeyRef` uses its volume without a mount.
pub fn needed_volumes(pod: &Pod) -> Vec<&Volume> {
    let ephemeral = ephemeral(pod);
    let mut used = BTreeSet::new();
    for container in init(pod).iter().chain(regular(pod)).chain(&ephemeral) {
        used.extend(container.volume_mounts.iter().flatten().map(|mount| &mount.name));
        used.extend(container.volume_devices.iter().flatten().map(|device| &device.name));
        let sources = container.env.iter().flatten().filter_map(|variable| variable.value_from.as_ref());
        used.extend(sources.filter_map(|source| source.file_key_ref.as_ref()).map(|file| &file.volume_name));
    }
    let all = of(pod).volumes.iter().flatten();
    all.filter(|volume| used.contains(&volume.name)).collect()
}

/// Returns an ephemeral container's `targetContainerName`, if set.
pub fn target_of<'a>(pod: &'a Pod, ephemeral: &str) -> Option<&'a str> {
    let named = of(pod).ephemeral_containers.iter().flatten().find(|e| e.name == ephemeral);
    named?.target_container_name.as_deref().filter(|name| !name.is_empty())
}

/// Returns all non-ephemeral containers with their roles, init containers first.
pub fn containers(pod: &Pod) -> impl Iterator<Item = (Role, &Container)> {
    let first = init(pod).iter().map(|c| (if is_sidecar(c) { Role::Sidecar } else { Role::Init }, c));
    first.chain(regular(pod).iter().map(|c| (Role::Regular, c)))
}

/// Finds a container by name, including ephemeral containers.
pub fn container<'a>(pod: &'a Pod, name: &str) -> Option<(Role, Cow<'a, Container>)> {
    let known = containers(pod).find(|(_, c)| c.name == name).map(|(role, c)| (role, Cow::Borrowed(c)));
    known.or_else(|| {
        let added = ephemeral(pod).into_iter().find(|c| c.name == name)?;
        Some((Role::Ephemeral, Cow::Owned(added)))
    })
}

/// Whether an init container is a sidecar.
pub fn is_sidecar(container: &Container) -> bool {
    container.restart_policy.as_deref() == Some("Always")
}

/// Returns a container's restart policy, which defaults to the pod's.
pub fn restart_policy(pod: &Pod, container: &Container) -> RestartPolicy {
    match container.restart_policy.as_deref().or(of(pod).restart_policy.as_deref()) {
        Some("Never") => RestartPolicy::Never,
        Some("OnFailure") => RestartPolicy::OnFailure,
        _ => RestartPolicy::Always,
    }
}

/// Returns the action of the first `restartPolicyRules` entry that matches `exit_code`.
pub fn restart_action(container: &Container, exit_code: i32) -> Option<&str> {
    let rule = container.restart_policy_rules.iter().flatten().find(|rule| {
        rule.exit_codes.as_ref().is_some_and(|codes| {
            let is_listed = codes.values.iter().flatten().any(|code| *code == exit_code);
            codes.operator == if is_listed { "In" } else { "NotIn" }
        })
    });
    rule.map(|rule| rule.action.as_str())
}

/// Whether a container restarts after exiting with this code. Any matching restart rule counts, because every
/// rule action restarts at least this container.
pub fn restarts_after(pod: &Pod, container: &Container, exit_code: i32) -> bool {
    restart_action(container, exit_code).is_some()
        || match restart_policy(pod, container) {
            RestartPolicy::Always => true,
            RestartPolicy::OnFailure => exit_code != 0,
            RestartPolicy::Never => false,
        }
}

/// Whether any container has a `RestartAllContainers` rule.
pub fn may_restart_all(pod: &Pod) -> bool {
    let mut rules = containers(pod).flat_map(|(_, c)| c.restart_policy_rules.iter().flatten());
    rules.any(|rule| rule.action == RESTART_ALL)
}

/// Seconds a container gets between its stop signal and SIGKILL.
pub fn grace_s(pod: &Pod) -> i64 {
    let requested = pod.metadata.deletion_timestamp.as_ref().and(pod.metadata.deletion_grace_period_seconds);
    requested.or(of(pod).termination_grace_period_seconds).unwrap_or(limits::GRACE_S_DEFAULT).max(0)
}

/// The value of a resource, if it is set.
pub fn value(map: Option<&BTreeMap<String, Text>>, resource: &str) -> Option<Quantity> {
    Quantity::from_str(&map?.get(resource)?.0).ok()
}

/// Returns a container's limit for a resource.
pub fn limit(container: &Container, resource: &str) -> Option<Quantity> {
    value(container.resources.as_ref()?.limits.as_ref(), resource)
}

/// Returns a container's request for a resource, which defaults to the limit as in the API.
pub fn request(container: &Container, resource: &str) -> Option<Quantity> {
    let resources: &ResourceRequirements = container.resources.as_ref()?;
    value(resources.requests.as_ref(), resource).or_else(|| value(resources.limits.as_ref(), resource))
}

/// Whether this is a static pod. Pods from the API never qualify, because any user can set the
/// `kubernetes.io/config.source` annotation.
pub fn is_static(pod: &Pod) -> bool {
    pod.metadata.resource_version.is_none()
        && annotations(&pod.metadata).get(manifest::SOURCE).is_some_and(|source| source == "file")
}

/// Whether the pod is static or has system-critical priority, which exempts it from node-pressure eviction.
pub fn is_critical(pod: &Pod) -> bool {
    is_static(pod) || of(pod).priority.is_some_and(|priority| priority >= limits::PRIORITY_SYSTEM)
}

/// Returns the ports of sidecars and regular containers. The scheduler reserves no others on the node.
pub fn ports(pod: &Pod) -> impl Iterator<Item = &ContainerPort> {
    let sidecars = init(pod).iter().filter(|c| is_sidecar(c));
    sidecars.chain(regular(pod)).flat_map(|c| c.ports.iter().flatten())
}

/// Whether the pod shares the node's network.
pub fn host_network(pod: &Pod) -> bool {
    of(pod).host_network.unwrap_or(false)
}

/// The group that owns the pod's volumes.
pub fn fs_group(pod: &Pod) -> Option<u32> {
    u32::try_from(of(pod).security_context.as_ref()?.fs_group?).ok()
}

/// Whether the pod has a deletion timestamp.
pub fn is_deleting(pod: &Pod) -> bool {
    pod.metadata.deletion_timestamp.is_some()
}

/// Whether the pod's phase in the API is `Succeeded` or `Failed`.
pub fn is_terminal(pod: &Pod) -> bool {
    has_ended(status(pod))
}

/// Whether the phase in a status is `Succeeded` or `Failed`.
pub fn has_ended(status: &PodStatus) -> bool {
    matches!(status.phase.as_deref(), Some("Succeeded" | "Failed"))
}

/// Whether the node must complete the pod's deletion. False for a pod that is only waiting for finalizers.
pub fn awaits_deletion(pod: &Pod) -> bool {
    let done_here = pod.metadata.deletion_grace_period_seconds == Some(0)
        && pod.metadata.finalizers.as_ref().is_some_and(|f| !f.is_empty());
    is_deleting(pod) && !done_here
}

/// Returns a label or annotation map, or an empty map if it is unset.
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

/// Returns the FNV-1a hash of the fields that require a restart to change: the container's name and image.
pub fn hash(container: &Container) -> String {
    let image = container.image.as_deref().unwrap_or("");
    let mut hasher = fnv::FnvHasher::default();
    hasher.write(container.name.as_bytes());
    hasher.write_u8(0);
    hasher.write(image.as_bytes());
    format!("{:x}", hasher.finish())
}
