//! The `baseline` controls, which prevent known container escapes.
//!
//! Each function reports a pod's violations in the wording of k8s.io/pod-security-admission (v1.36). `minor`
//! is the policy version, for controls whose allowed values grew over time.

use std::collections::BTreeSet;

use api::pointer::Pointer as _;
use serde_json::Value;

use super::pod::{Finding, Pod, flag, noun_with_names, object, plural, quoted};
use crate::strategy::rules::{items, text};

const APP_ARMOR_PREFIX: &str = "container.apparmor.security.beta.kubernetes.io/";
const SECCOMP_POD: &str = "seccomp.security.alpha.kubernetes.io/pod";
const SECCOMP_PREFIX: &str = "container.seccomp.security.alpha.kubernetes.io/";

const CAPABILITIES: [&str; 13] = [
    "AUDIT_WRITE",
    "CHOWN",
    "DAC_OVERRIDE",
    "FOWNER",
    "FSETID",
    "KILL",
    "MKNOD",
    "NET_BIND_SERVICE",
    "SETFCAP",
    "SETGID",
    "SETPCAP",
    "SETUID",
    "SYS_CHROOT",
];

/// Allowed SELinux types, each with the first minor version that allows it.
const SELINUX_TYPES: [(&str, u64); 5] = [
    ("", 0),
    ("container_t", 0),
    ("container_init_t", 0),
    ("container_kvm_t", 0),
    ("container_engine_t", 31),
];

/// Safe sysctls, which do not affect the rest of the node, each with the first minor version that allows it.
const SYSCTLS: [(&str, u64); 14] = [
    ("kernel.shm_rmid_forced", 0),
    ("net.ipv4.ip_local_port_range", 0),
    ("net.ipv4.tcp_syncookies", 0),
    ("net.ipv4.ping_group_range", 0),
    ("net.ipv4.ip_unprivileged_port_start", 0),
    ("net.ipv4.ip_local_reserved_ports", 27),
    ("net.ipv4.tcp_keepalive_time", 29),
    ("net.ipv4.tcp_fin_timeout", 29),
    ("net.ipv4.tcp_keepalive_intvl", 29),
    ("net.ipv4.tcp_keepalive_probes", 29),
    ("net.ipv4.tcp_rmem", 32),
    ("net.ipv4.tcp_wmem", 32),
    ("net.ipv4.tcp_slow_start_after_idle", 37),
    ("net.ipv4.tcp_notsent_lowat", 37),
];

fn is_allowed(table: &[(&str, u64)], word: &str, minor: u64) -> bool {
    table.iter().any(|(allowed, since)| *allowed == word && *since <= minor)
}

pub(super) fn app_armor(pod: Pod<'_>, _: u64) -> Option<Finding> {
    let (mut setters, kinds) = profiles(pod, "appArmorProfile");
    let is_free = |value: &str| matches!(value, "" | "runtime/default") || value.starts_with("localhost/");
    let annotations: BTreeSet<String> = pod
        .annotations()
        .filter(|(key, value)| key.starts_with(APP_ARMOR_PREFIX) && !is_free(value))
        .map(|(key, value)| format!("{key}={value:?}"))
        .collect();
    if !annotations.is_empty() {
        setters.push(plural("annotation", annotations.len()));
    }
    let values: Vec<&str> = kinds.into_iter().chain(annotations.iter().map(String::as_str)).collect();
    (!setters.is_empty()).then(|| {
        let subject = setters.join(" and ");
        let detail =
            format!("{subject} must not set AppArmor profile type to {}", quoted(values.iter().copied()));
        Finding::new(plural("forbidden AppArmor profile", values.len()), detail)
    })
}

/// Finds profile types other than `RuntimeDefault` and `Localhost`. Returns the pod or containers that set
/// them, and the types.
pub(super) fn profiles<'a>(pod: Pod<'a>, field: &str) -> (Vec<String>, BTreeSet<&'a str>) {
    let mut kinds = BTreeSet::new();
    let setters = pod.setters(|context| {
        let kind = object(context, field).map(|profile| text(profile, "/type"));
        let kind = kind.filter(|kind| !matches!(*kind, "RuntimeDefault" | "Localhost"));
        kinds.extend(kind);
        kind.is_some()
    });
    (setters, kinds)
}

pub(super) fn capabilities(pod: Pod<'_>, _: u64) -> Option<Finding> {
    let (containers, added) = added_capabilities(pod, &CAPABILITIES)?;
    let detail = format!("{containers} must not include {added} in securityContext.capabilities.add");
    Some(Finding::new("non-default capabilities", detail))
}

/// Returns the containers that add capabilities outside `allowed`, and those capabilities, formatted for a
/// message.
pub(super) fn added_capabilities(pod: Pod<'_>, allowed: &[&str]) -> Option<(String, String)> {
    let mut added = BTreeSet::new();
    let containers = pod.containers_matching(|container| {
        let before = items(container.at("/securityContext/capabilities/add")).filter_map(Value::as_str);
        let forbidden: Vec<&str> = before.filter(|capability| !allowed.contains(capability)).collect();
        added.extend(forbidden.iter().copied());
        !forbidden.is_empty()
    });
    (!containers.is_empty()).then(|| (noun_with_names("container", &containers), quoted(added)))
}

pub(super) fn host_namespaces(pod: Pod<'_>, _: u64) -> Option<Finding> {
    let fields = ["hostNetwork", "hostPID", "hostIPC"].into_iter();
    let shared: Vec<String> = fields
        .filter(|field| flag(pod.spec, field) == Some(true))
        .map(|field| format!("{field}=true"))
        .collect();
    (!shared.is_empty()).then(|| Finding::new("host namespaces", shared.join(", ")))
}

pub(super) fn host_path_volumes(pod: Pod<'_>, _: u64) -> Option<Finding> {
    let volumes = items(pod.spec.get("volumes")).filter(|volume| object(volume, "hostPath").is_some());
    let volumes: Vec<&str> = volumes.map(|volume| text(volume, "/name")).collect();
    (!volumes.is_empty()).then(|| Finding::new("hostPath volumes", noun_with_names("volume", &volumes)))
}

pub(super) fn host_ports(pod: Pod<'_>, _: u64) -> Option<Finding> {
    let mut ports = BTreeSet::new();
    let containers = pod.containers_matching(|container| {
        let numbers = items(container.get("ports")).filter_map(|port| port.get("hostPort")?.as_i64());
        let numbers: Vec<String> =
            numbers.filter(|number| *number != 0).map(|number| number.to_string()).collect();
        let any = !numbers.is_empty();
        ports.extend(numbers);
        any
    });
    (!containers.is_empty()).then(|| {
        let ports: Vec<String> = ports.into_iter().collect();
        let noun = plural("hostPort", ports.len());
        let detail = format!(
            "{} {} {noun} {}",
            noun_with_names("container", &containers),
            uses(&containers),
            ports.join(", ")
        );
        Finding::new("hostPort", detail)
    })
}

/// Returns "uses" or "use" to agree with the number of subjects.
pub(super) fn uses(subject: &[&str]) -> &'static str {
    if subject.len() == 1 { "uses" } else { "use" }
}

/// Forbids `host` in probes and lifecycle handlers, which would direct the node's requests to targets other
/// than the pod.
pub(super) fn hosts_of_probes(pod: Pod<'_>, _: u64) -> Option<Finding> {
    const HANDLERS: [&str; 5] =
        ["/livenessProbe", "/readinessProbe", "/startupProbe", "/lifecycle/postStart", "/lifecycle/preStop"];
    let mut hosts = BTreeSet::new();
    let containers = pod.containers_matching(|container| {
        let handlers = HANDLERS.iter().filter_map(|pointer| container.at(pointer));
        let given = handlers.flat_map(|h| [text(h, "/httpGet/host"), text(h, "/tcpSocket/host")]);
        let given: Vec<&str> = given.filter(|host| !host.is_empty()).collect();
        hosts.extend(given.iter().copied());
        !given.is_empty()
    });
    let containers: Vec<&str> = containers.into_iter().collect::<BTreeSet<_>>().into_iter().collect();
    (!containers.is_empty()).then(|| {
        let hosts: Vec<&str> = hosts.into_iter().collect();
        let (subject, what) =
            (noun_with_names("container", &containers), noun_with_names("probe or lifecycle host", &hosts));
        Finding::new("probe or lifecycle host", format!("{subject} {} {what}", uses(&containers)))
    })
}

pub(super) fn privileged(pod: Pod<'_>, _: u64) -> Option<Finding> {
    let containers = pod.containers_matching(|container| {
        container.at("/securityContext/privileged") == Some(&Value::Bool(true))
    });
    (!containers.is_empty()).then(|| {
        let subject = noun_with_names("container", &containers);
        Finding::new("privileged", format!("{subject} must not set securityContext.privileged=true"))
    })
}

pub(super) fn proc_mount(pod: Pod<'_>, _: u64) -> Option<Finding> {
    let mut kinds = BTreeSet::new();
    let containers = pod.containers_matching(|container| {
        let kind = container.at("/securityContext/procMount").and_then(Value::as_str);
        let kind = kind.filter(|kind| *kind != "Default");
        kinds.extend(kind);
        kind.is_some()
    });
    (!containers.is_empty()).then(|| {
        let subject = noun_with_names("container", &containers);
        Finding::new(
            "procMount",
            format!("{subject} must not set securityContext.procMount to {}", quoted(kinds)),
        )
    })
}

pub(super) fn selinux(pod: Pod<'_>, minor: u64) -> Option<Finding> {
    let mut kinds = BTreeSet::new();
    let (mut user, mut role) = (false, false);
    let setters = pod.setters(|context| {
        let Some(options) = object(context, "seLinuxOptions") else { return false };
        let kind = text(options, "/type");
        let is_bad = !is_allowed(&SELINUX_TYPES, kind, minor);
        kinds.extend(is_bad.then_some(kind));
        let (has_user, has_role) = (!text(options, "/user").is_empty(), !text(options, "/role").is_empty());
        user |= has_user;
        role |= has_role;
        is_bad || has_user || has_role
    });
    let kinds: Vec<&str> = kinds.into_iter().collect();
    let mut faults = Vec::new();
    faults.extend((!kinds.is_empty()).then(|| noun_with_names("type", &kinds)));
    faults.extend(user.then(|| "user may not be set".to_owned()));
    faults.extend(role.then(|| "role may not be set".to_owned()));
    (!setters.is_empty()).then(|| {
        let (subject, what) = (setters.join(" and "), faults.join("; "));
        Finding::new(
            "seLinuxOptions",
            format!("{subject} set forbidden securityContext.seLinuxOptions: {what}"),
        )
    })
}

/// Checks seccomp annotations, which configured profiles before v1.19.
pub(super) fn seccomp_annotations(pod: Pod<'_>, _: u64) -> Option<Finding> {
    let is_free = |value: &str| {
        matches!(value, "runtime/default" | "docker/default") || value.starts_with("localhost/")
    };
    let applies = |key: &str| {
        key == SECCOMP_POD
            || key
                .strip_prefix(SECCOMP_PREFIX)
                .is_some_and(|name| pod.containers().any(|container| text(container, "/name") == name))
    };
    let bad = pod.annotations().filter(|(key, value)| applies(key) && !is_free(value));
    let bad: BTreeSet<String> = bad.map(|(key, value)| format!("{key}={value:?}")).collect();
    (!bad.is_empty()).then(|| {
        let noun = plural("annotation", bad.len());
        let rendered: Vec<String> = bad.into_iter().collect();
        Finding::new("seccompProfile", format!("forbidden {noun} {}", rendered.join(", ")))
    })
}

pub(super) fn seccomp(pod: Pod<'_>, _: u64) -> Option<Finding> {
    let (setters, kinds) = profiles(pod, "seccompProfile");
    (!setters.is_empty()).then(|| {
        let subject = setters.join(" and ");
        let detail =
            format!("{subject} must not set securityContext.seccompProfile.type to {}", quoted(kinds));
        Finding::new("seccompProfile", detail)
    })
}

pub(super) fn sysctls(pod: Pod<'_>, minor: u64) -> Option<Finding> {
    let names = items(pod.spec.at("/securityContext/sysctls")).map(|sysctl| text(sysctl, "/name"));
    let forbidden: Vec<&str> = names.filter(|name| !is_allowed(&SYSCTLS, name, minor)).collect();
    (!forbidden.is_empty()).then(|| Finding::new("forbidden sysctls", forbidden.join(", ")))
}

pub(super) fn host_process(pod: Pod<'_>, _: u64) -> Option<Finding> {
    let setters =
        pod.setters(|context| context.at("/windowsOptions/hostProcess") == Some(&Value::Bool(true)));
    (!setters.is_empty()).then(|| {
        let subject = setters.join(" and ");
        Finding::new(
            "hostProcess",
            format!("{subject} must not set securityContext.windowsOptions.hostProcess=true"),
        )
    })
}
