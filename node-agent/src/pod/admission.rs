//! Pod admission on the node.
//!
//! Rejects pods whose requirements the node cannot enforce, or that would alter the node itself. Reasons and
//! messages match upstream. [`super::fit`] decides whether there is room for a pod.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{Pod, Taint};

use super::{
    fit::Shortage,
    resources::{self, Qos},
    security,
};
use crate::{spec, sys::Pressure};

/// The node state that admission depends on.
#[derive(Clone, Copy, Debug)]
pub struct Node<'a> {
    /// Whether the kernel supports AppArmor.
    pub apparmor: bool,
    /// Whether the runtime is known to support `supplementalGroupsPolicy: Strict`.
    pub strict_groups: bool,
    /// Allowed unsafe sysctls. A trailing `*` matches any suffix.
    pub sysctls: &'a [String],
    /// Whether the machine is shutting down.
    pub shutting_down: bool,
    /// The active pressure conditions.
    pub pressure: &'a BTreeSet<Pressure>,
}

/// Why a pod is rejected, or its resize deferred.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Rejection {
    #[error("The node had condition: [{}]. ", .0.join(" "))]
    Pressure(Vec<&'static str>),
    #[error("forbidden sysctl: {0:?} {1}")]
    Sysctl(String, &'static str),
    #[error("Failed to admit pod as the `kubernetes.io/os` label doesn't match node label")]
    OsLabel,
    #[error("Failed to admit pod as the OS field doesn't match node OS")]
    Os,
    #[error("SupplementalGroupsPolicy=Strict is not supported in this node")]
    StrictGroups,
    #[error("Cannot enforce AppArmor: AppArmor is not enabled on the host")]
    AppArmor,
    #[error("Pod was rejected as the node is shutting down.")]
    Shutdown,
    #[error("Allocate failed due to {0}, which is unexpected")]
    Allocation(String),
    #[error("{0}")]
    Shortage(Shortage),
    #[error("Predicate NodeAffinity failed: node(s) didn't match Pod's node affinity/selector")]
    NodeAffinity,
    #[error("Predicate NodePorts failed: node(s) didn't have free ports for the requested pod ports")]
    NodePorts,
    #[error("Predicate TaintToleration failed: node(s) had taints that the pod didn't tolerate")]
    Taint,
    #[error("preemption: no set of running pods found to reclaim resources: {0}")]
    NoVictims(Shortage),
}

impl Rejection {
    /// Creates the rejection for a failure to allocate resources that the scheduler considered available.
    pub fn unexpected(error: impl std::error::Error) -> Self {
        Self::Allocation(client::error::chain(&error))
    }

    /// Returns the value for `status.reason`.
    pub fn reason(&self) -> String {
        let reason = match self {
            Self::Pressure(_) => "Evicted",
            Self::Sysctl(..) => "SysctlForbidden",
            Self::OsLabel => "PodOSSelectorNodeLabelDoesNotMatch",
            Self::Os => "PodOSNotSupported",
            Self::StrictGroups => "SupplementalGroupsPolicyNotSupported",
            Self::AppArmor => "AppArmor",
            Self::Shutdown => "NodeShutdown",
            Self::Allocation(_) | Self::NoVictims(_) => "UnexpectedAdmissionError",
            Self::Shortage(shortage) => return format!("OutOf{}", shortage.resource),
            Self::NodeAffinity => "NodeAffinity",
            Self::NodePorts => "NodePorts",
            Self::Taint => "TaintToleration",
        };
        reason.to_owned()
    }

    /// Whether the rejection must be confirmed with the current Node and runtime. The agent's Node cache may
    /// lag behind the scheduler's, and the runtime's features are not cached. Devices and exclusive CPUs may
    /// be about to be released.
    pub fn needs_confirmation(&self) -> bool {
        match self {
            Self::NodeAffinity | Self::Taint | Self::StrictGroups | Self::Allocation(_) => true,
            Self::Shortage(shortage) | Self::NoVictims(shortage) => {
                resources::is_extended(&shortage.resource)
            }
            Self::Pressure(_)
            | Self::Sysctl(..)
            | Self::OsLabel
            | Self::Os
            | Self::AppArmor
            | Self::Shutdown
            | Self::NodePorts => false,
        }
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

/// Runs the checks that do not depend on other pods, in the kubelet's order.
pub fn check_pod(pod: &Pod, node: Node<'_>) -> Result<(), Rejection> {
    let spec = spec::of(pod);
    if is_blocked_by_pressure(pod, node.pressure) {
        return Err(Rejection::Pressure(node.pressure.iter().map(|pressure| pressure.condition()).collect()));
    }
    let (host_network, host_ipc) = (spec::host_network(pod), spec.host_ipc.unwrap_or(false));
    let context = spec.security_context.as_ref();
    for sysctl in context.into_iter().flat_map(|context| context.sysctls.iter().flatten()) {
        check_sysctl(&api::names::sysctl_name(&sysctl.name), node.sysctls, host_network, host_ipc)?;
    }
    let os_label = spec::labels(&pod.metadata).get("kubernetes.io/os");
    let groups_policy = context.and_then(|context| context.supplemental_groups_policy.as_deref());
    let checks = [
        (os_label.is_some_and(|os| os != "linux"), Rejection::OsLabel),
        (spec.os.as_ref().is_some_and(|os| os.name != "linux"), Rejection::Os),
        (groups_policy == Some("Strict") && !node.strict_groups, Rejection::StrictGroups),
        (!node.apparmor && needs_apparmor(pod), Rejection::AppArmor),
        (node.shutting_down, Rejection::Shutdown),
    ];
    checks.into_iter().find(|(fails, _)| *fails).map_or(Ok(()), |(_, rejection)| Err(rejection))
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
    let forbidden = |why| Err(Rejection::Sysctl(name.to_owned(), why));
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
        let node = Node {
            apparmor,
            strict_groups: false,
            sysctls,
            shutting_down: false,
            pressure: &BTreeSet::new(),
        };
        check_pod(&pod, node).err().map(|r| (r.reason(), r.to_string()))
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
                check_pod(
                    &pod,
                    Node {
                        apparmor: false,
                        strict_groups: false,
                        sysctls: &[],
                        shutting_down: false,
                        pressure,
                    },
                )
                .is_ok()
            };
            assert_eq!((takes(Pressure::Memory), takes(Pressure::Disk)), (memory, disk), "{spec}");
        }
    }

    #[test]
    fn a_pod_is_rejected_for_another_os_or_an_unsupported_groups_policy() {
        for (os, policy, strict_groups, expected) in [
            ("linux", "Merge", false, Ok(())),
            ("linux", "Strict", true, Ok(())),
            ("linux", "Strict", false, Err(Rejection::StrictGroups)),
            ("windows", "Strict", false, Err(Rejection::OsLabel)),
        ] {
            let pod = json!({"metadata": {"labels": {"kubernetes.io/os": os}},
                "spec": {"containers": [], "securityContext": {"supplementalGroupsPolicy": policy}}});
            let pressure = &BTreeSet::new();
            let node = Node { apparmor: false, strict_groups, sysctls: &[], shutting_down: false, pressure };
            assert_eq!(check_pod(&serde_json::from_value(pod).unwrap(), node), expected);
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
