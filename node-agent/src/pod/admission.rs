//! Pod admission on the node.
//!
//! Rejects pods whose requirements the node cannot enforce, or that would alter the node itself. Reasons and
//! messages match upstream.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{Pod, Taint};

use super::{
    resources::{self, Qos},
    security,
};
use crate::{spec, sys::Pressure};

/// The node state that admission depends on.
#[derive(Clone, Copy, Debug)]
pub struct Node<'a> {
    /// Whether the kernel supports AppArmor.
    pub apparmor: bool,
    /// Allowed unsafe sysctls. A trailing `*` matches any suffix.
    pub sysctls: &'a [String],
    /// Whether the machine is shutting down.
    pub shutting_down: bool,
    /// The active pressure conditions.
    pub pressure: &'a BTreeSet<Pressure>,
}

/// The reason a pod was rejected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rejection {
    /// The value for `status.reason`.
    pub reason: String,
    /// The value for `status.message`.
    pub message: String,
}

impl Rejection {
    fn new(reason: &str, message: impl Into<String>) -> Self {
        Self { reason: reason.to_owned(), message: message.into() }
    }

    /// Creates the rejection for a failure to allocate resources that the scheduler considered available.
    pub fn unexpected(error: impl std::error::Error) -> Self {
        let why = client::error::chain(&error);
        Self::new("UnexpectedAdmissionError", format!("Allocate failed due to {why}, which is unexpected"))
    }
}

/// Safe sysctls, which are namespaced and cannot affect other pods.
const SAFE: [&str; 14] = [
    "kernel.shm_rmid_forced",
    "net.ipv4.ip_local_port_range",
    "net.ipv4.tcp_syncookies",
    "net.ipv4.ping_group_range",
    "net.ipv4.ip_unprivileged_port_start",
    "net.ipv4.ip_local_reserved_ports",
    "net.ipv4.tcp_keepalive_time",
    "net.ipv4.tcp_fin_timeout",
    "net.ipv4.tcp_keepalive_intvl",
    "net.ipv4.tcp_keepalive_probes",
    "net.ipv4.tcp_rmem",
    "net.ipv4.tcp_wmem",
    "net.ipv4.tcp_slow_start_after_idle",
    "net.ipv4.tcp_notsent_lowat",
];

/// Admits or rejects a pod.
pub fn check_pod(pod: &Pod, node: Node<'_>) -> Result<(), Rejection> {
    let spec = spec::of(pod);
    if spec.os.as_ref().is_some_and(|os| os.name != "linux") {
        let message = "Failed to admit pod as the OS field doesn't match node OS";
        return Err(Rejection::new("PodOSNotSupported", message));
    }
    if node.shutting_down {
        return Err(Rejection::new("NodeShutdown", "Pod was rejected as the node is shutting down."));
    }
    if is_blocked_by_pressure(pod, node.pressure) {
        let conditions: Vec<&str> = node.pressure.iter().map(|pressure| pressure.condition()).collect();
        let message = format!("The node had condition: [{}]. ", conditions.join(" "));
        return Err(Rejection::new("Evicted", message));
    }
    if !node.apparmor && needs_apparmor(pod) {
        let message = "Cannot enforce AppArmor: AppArmor is not enabled on the host";
        return Err(Rejection::new("AppArmor", message));
    }
    let (host_network, host_ipc) = (spec::host_network(pod), spec.host_ipc.unwrap_or(false));
    let sysctls = spec.security_context.iter().flat_map(|context| context.sysctls.iter().flatten());
    for sysctl in sysctls {
        check_sysctl(&api::names::sysctl_name(&sysctl.name), node.sysctls, host_network, host_ipc)?;
    }
    Ok(())
}

/// Whether a node satisfies the node selector and the required node affinity of a pod.
pub fn matches_node(pod: &Pod, name: &str, labels: &client::labels::Labels) -> bool {
    let spec = spec::of(pod);
    let affinity = spec.affinity.as_ref().and_then(|affinity| affinity.node_affinity.as_ref());
    let required =
        affinity.and_then(|affinity| affinity.required_during_scheduling_ignored_during_execution.as_ref());
    spec.node_selector.iter().flatten().all(|(key, value)| labels.get(key) == Some(value))
        && required.is_none_or(|selector| client::nodes::selects(selector, name, labels))
}

/// Whether node pressure prevents admitting a pod. Memory pressure alone rejects only BestEffort pods that do
/// not tolerate it.
fn is_blocked_by_pressure(pod: &Pod, pressure: &BTreeSet<Pressure>) -> bool {
    if pressure.is_empty() || spec::is_critical(pod) {
        return false;
    }
    let only_memory = pressure.iter().all(|pressure| *pressure == Pressure::Memory);
    let key = "node.kubernetes.io/memory-pressure".to_owned();
    let taint = Taint { key, effect: "NoSchedule".to_owned(), ..Taint::default() };
    let tolerates =
        client::taints::tolerates(spec::of(pod).tolerations.as_deref().unwrap_or_default(), &taint);
    !(only_memory && (resources::qos(pod) != Qos::BestEffort || tolerates))
}

fn needs_apparmor(pod: &Pod) -> bool {
    let mut profiles = spec::containers(pod).filter_map(|(_, c)| security::apparmor_profile(pod, c));
    profiles.any(|profile| profile.type_ != "Unconfined")
}

fn check_sysctl(name: &str, allowed: &[String], host_network: bool, host_ipc: bool) -> Result<(), Rejection> {
    let forbidden = |why| Err(Rejection::new("SysctlForbidden", format!("forbidden sysctl: {name:?} {why}")));
    let matches = |pattern: &String| match pattern.strip_suffix('*') {
        Some(prefix) => name.starts_with(&api::names::sysctl_name(prefix)),
        None => name == api::names::sysctl_name(pattern),
    };
    if !SAFE.contains(&name) && !allowed.iter().any(matches) {
        return forbidden("not allowlisted");
    }
    match name.starts_with("net.") {
        true if host_network => forbidden("not allowed with host Net enabled"),
        false if host_ipc => forbidden("not allowed with host IPC enabled"),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn refused(spec: Value, apparmor: bool) -> Option<(String, String)> {
        let pod: Pod = serde_json::from_value(json!({ "spec": spec })).unwrap();
        let sysctls = &["kernel/msg*".into()];
        let node = Node { apparmor, sysctls, shutting_down: false, pressure: &BTreeSet::new() };
        check_pod(&pod, node).err().map(|r| (r.reason, r.message))
    }

    #[test]
    fn unsafe_sysctls_are_rejected() {
        for (name, spec, expected) in [
            ("kernel.shm_rmid_forced", json!({}), None),
            ("net/ipv4/tcp_syncookies", json!({}), None),
            ("kernel.msgmax", json!({}), None),
            ("vm.swappiness", json!({}), Some("forbidden sysctl: \"vm.swappiness\" not allowlisted")),
            ("kernel.shmmax", json!({}), Some("forbidden sysctl: \"kernel.shmmax\" not allowlisted")),
            (
                "net.ipv4.tcp_syncookies",
                json!({"hostNetwork": true}),
                Some("forbidden sysctl: \"net.ipv4.tcp_syncookies\" not allowed with host Net enabled"),
            ),
            (
                "kernel.shm_rmid_forced",
                json!({"hostIPC": true}),
                Some("forbidden sysctl: \"kernel.shm_rmid_forced\" not allowed with host IPC enabled"),
            ),
        ] {
            let mut spec = spec;
            spec["securityContext"] = json!({"sysctls": [{"name": name, "value": "1"}]});
            let expected = expected.map(|message| ("SysctlForbidden".to_owned(), message.to_owned()));
            assert_eq!(refused(spec, false), expected, "{name}");
        }
    }

    #[test]
    fn node_pressure_restricts_admission() {
        let modest = json!({"containers": [{"name": "a", "resources": {"requests": {"memory": "1Mi"}}}]});
        for (spec, memory, disk) in [
            (json!({"containers": [{"name": "a"}]}), false, false),
            (modest, true, false),
            (
                json!({"containers": [{"name": "a"}], "tolerations": [{"key": "node.kubernetes.io/memory-pressure", "value": "x"}]}),
                false,
                false,
            ),
            (json!({"containers": [{"name": "a"}], "priority": 2_000_001_000}), true, true),
            (json!({"containers": [{"name": "a"}], "tolerations": [{"operator": "Exists"}]}), true, false),
        ] {
            let pod: Pod = serde_json::from_value(json!({ "spec": spec })).unwrap();
            let takes = |pressure: Pressure| {
                let pressure = &[pressure].into();
                check_pod(&pod, Node { apparmor: false, sysctls: &[], shutting_down: false, pressure })
                    .is_ok()
            };
            assert_eq!((takes(Pressure::Memory), takes(Pressure::Disk)), (memory, disk), "{spec}");
        }
    }

    #[test]
    fn an_unenforceable_apparmor_profile_is_rejected() {
        let with = |kind: &str| json!({"containers": [{"name": "a", "securityContext": {"appArmorProfile": {"type": kind}}}]});
        assert_eq!(refused(with("RuntimeDefault"), false).unwrap().0, "AppArmor");
        assert_eq!(refused(with("RuntimeDefault"), true), None);
        assert_eq!(refused(with("Unconfined"), false), None);
        assert_eq!(refused(json!({"os": {"name": "windows"}}), true).unwrap().0, "PodOSNotSupported");
    }
}
