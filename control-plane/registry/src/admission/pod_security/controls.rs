//! The table of Pod Security controls, and the evaluation of a pod against a standard.

use super::{
    baseline,
    level::{
        Level::{self, Baseline, Restricted},
        Standard,
    },
    pod::{Finding, Pod, flag},
    restricted,
};
use crate::strategy::rules::text;

/// Checks a pod against one control at the given minor version.
type Check = fn(Pod<'_>, u64) -> Option<Finding>;
/// Whether a pod is exempt from a control.
type Exempt = fn(Pod<'_>) -> bool;

/// One control of the Pod Security Standards.
struct Control {
    /// The upstream check ID. It determines the order of the table and of the messages.
    id: &'static str,
    level: Level,
    /// The checks, each with the minor version that introduced it.
    versions: &'static [(u64, Check)],
    /// An exemption, with the minor version that introduced it.
    spared: Option<(u64, Exempt)>,
    /// The ID of the weaker `baseline` control that this one overrides.
    replaces: &'static str,
}

const fn control(level: Level, id: &'static str, versions: &'static [(u64, Check)]) -> Control {
    Control { id, level, versions, spared: None, replaces: "" }
}

/// Returns whether the pod runs on Windows. Such pods are exempt from controls that require Linux-specific
/// fields, which they cannot set.
fn is_for_windows(pod: Pod<'_>) -> bool {
    text(pod.spec, "/os/name") == "windows"
}

/// Returns whether the pod has its own user namespace. Some controls exempt such pods, because their root
/// user is unprivileged on the host.
fn has_user_namespace(pod: Pod<'_>) -> bool {
    flag(pod.spec, "hostUsers") == Some(false)
}

static CONTROLS: [Control; 19] = [
    control(Baseline, "appArmorProfile", &[(0, baseline::app_armor)]),
    control(Baseline, "capabilities_baseline", &[(0, baseline::capabilities)]),
    control(Baseline, "hostNamespaces", &[(0, baseline::host_namespaces)]),
    control(Baseline, "hostPathVolumes", &[(0, baseline::host_path_volumes)]),
    control(Baseline, "hostPorts", &[(0, baseline::host_ports)]),
    control(Baseline, "hostProbesAndHostLifecycle", &[(34, baseline::hosts_of_probes)]),
    control(Baseline, "privileged", &[(0, baseline::privileged)]),
    Control {
        spared: Some((35, has_user_namespace)),
        ..control(Baseline, "procMount", &[(0, baseline::proc_mount)])
    },
    control(Baseline, "seLinuxOptions", &[(0, baseline::selinux)]),
    control(
        Baseline,
        "seccompProfile_baseline",
        &[(0, baseline::seccomp_annotations), (19, baseline::seccomp)],
    ),
    control(Baseline, "sysctls", &[(0, baseline::sysctls)]),
    control(Baseline, "windowsHostProcess", &[(0, baseline::host_process)]),
    Control {
        spared: Some((25, is_for_windows)),
        ..control(Restricted, "allowPrivilegeEscalation", &[(8, restricted::privilege_escalation)])
    },
    Control {
        spared: Some((25, is_for_windows)),
        replaces: "capabilities_baseline",
        ..control(Restricted, "capabilities_restricted", &[(22, restricted::capabilities)])
    },
    Control {
        replaces: "procMount",
        ..control(Restricted, "procMount_restricted", &[(35, baseline::proc_mount)])
    },
    Control {
        replaces: "hostPathVolumes",
        ..control(Restricted, "restrictedVolumes", &[(0, restricted::volumes)])
    },
    Control {
        spared: Some((35, has_user_namespace)),
        ..control(Restricted, "runAsNonRoot", &[(0, restricted::run_as_non_root)])
    },
    Control {
        spared: Some((35, has_user_namespace)),
        ..control(Restricted, "runAsUser", &[(23, restricted::run_as_user)])
    },
    Control {
        spared: Some((25, is_for_windows)),
        replaces: "seccompProfile_baseline",
        ..control(Restricted, "seccompProfile_restricted", &[(19, restricted::seccomp_set)])
    },
];

impl Control {
    /// Returns the check that applies at the given level and version, if any.
    fn check(&self, standard: Standard) -> Option<Check> {
        let minor = standard.version.minor();
        let known = self.versions.iter().rev().find(|(since, _)| *since <= minor);
        known.filter(|_| self.level <= standard.level).map(|(_, check)| *check)
    }
}

/// The result of evaluating a pod against a standard.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Verdict(Vec<Finding>);

impl Verdict {
    /// Evaluates every control of the standard.
    pub(super) fn of(standard: Standard, pod: Pod<'_>) -> Self {
        if standard.level == Level::Privileged {
            return Self::default();
        }
        let minor = standard.version.minor();
        let is_replaced = |id: &str| CONTROLS.iter().any(|c| c.replaces == id && c.check(standard).is_some());
        let is_spared =
            |control: &Control| control.spared.is_some_and(|(since, is)| since <= minor && is(pod));
        let findings = CONTROLS.iter().filter_map(|control| {
            let check = control.check(standard)?;
            if is_replaced(control.id) || is_spared(control) { None } else { check(pod, minor) }
        });
        Self(findings.collect())
    }

    pub(super) fn is_allowed(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the short reasons, such as `privileged, hostPort`. Pods with the same violations produce the
    /// same text.
    pub(super) fn reasons(&self) -> String {
        self.0.iter().map(|finding| &*finding.reason).collect::<Vec<_>>().join(", ")
    }

    /// Returns the reasons with details, such as `privileged (container "a" must not ...), hostPort (...)`.
    pub(super) fn details(&self) -> String {
        let render = |finding: &Finding| match finding.detail.as_str() {
            "" => finding.reason.to_string(),
            detail => format!("{} ({detail})", finding.reason),
        };
        self.0.iter().map(render).collect::<Vec<_>>().join(", ")
    }
}

#[cfg(test)]
mod tests;
