//! The additional `restricted` controls, which enforce pod hardening best practices.

use std::collections::BTreeSet;

use api::pointer::Pointer as _;
use serde_json::Value;

use super::{
    baseline::{added_capabilities, seccomp, uses},
    pod::{Finding, Pod, flag, noun_with_names, object},
};
use crate::strategy::rules::{items, text};

/// The allowed volume types. Their storage either belongs to the pod or was granted to the pod's namespace.
const VOLUMES: [&str; 9] = [
    "configMap",
    "csi",
    "downwardAPI",
    "emptyDir",
    "ephemeral",
    "image",
    "persistentVolumeClaim",
    "projected",
    "secret",
];
/// The volume types that the `restricted` level forbids: all types that are not in `VOLUMES`.
const RESTRICTED_VOLUMES: [&str; 21] = [
    "hostPath",
    "gcePersistentDisk",
    "awsElasticBlockStore",
    "gitRepo",
    "nfs",
    "iscsi",
    "glusterfs",
    "rbd",
    "flexVolume",
    "cinder",
    "cephfs",
    "flocker",
    "fc",
    "azureFile",
    "vsphereVolume",
    "quobyte",
    "azureDisk",
    "photonPersistentDisk",
    "portworxVolume",
    "scaleIO",
    "storageos",
];

pub(super) fn privilege_escalation(pod: Pod<'_>, _: u64) -> Option<Finding> {
    let containers = pod.containers_matching(|container| {
        container.at("/securityContext/allowPrivilegeEscalation") != Some(&Value::Bool(false))
    });
    (!containers.is_empty()).then(|| {
        let subject = noun_with_names("container", &containers);
        let detail = format!("{subject} must set securityContext.allowPrivilegeEscalation=false");
        Finding::new("allowPrivilegeEscalation != false", detail)
    })
}

pub(super) fn capabilities(pod: Pod<'_>, _: u64) -> Option<Finding> {
    let keeping = pod.containers_matching(|container| {
        items(container.at("/securityContext/capabilities/drop")).all(|dropped| dropped != "ALL")
    });
    let mut faults = Vec::new();
    if !keeping.is_empty() {
        let subject = noun_with_names("container", &keeping);
        faults.push(format!("{subject} must set securityContext.capabilities.drop=[\"ALL\"]"));
    }
    if let Some((subject, added)) = added_capabilities(pod, &["NET_BIND_SERVICE"]) {
        faults.push(format!("{subject} must not include {added} in securityContext.capabilities.add"));
    }
    (!faults.is_empty()).then(|| Finding::new("unrestricted capabilities", faults.join("; ")))
}

pub(super) fn volumes(pod: Pod<'_>, _: u64) -> Option<Finding> {
    let has = |volume: &Value, kinds: &[&'static str]| {
        kinds.iter().copied().find(|kind| object(volume, kind).is_some())
    };
    let bad: Vec<&Value> =
        items(pod.spec.get("volumes")).filter(|volume| has(volume, &VOLUMES).is_none()).collect();
    (!bad.is_empty()).then(|| {
        let names: Vec<&str> = bad.iter().map(|volume| text(volume, "/name")).collect();
        let kinds = bad.iter().map(|volume| has(volume, &RESTRICTED_VOLUMES).unwrap_or("unknown"));
        let kinds: Vec<&str> = kinds.collect::<BTreeSet<_>>().into_iter().collect();
        let (subject, what) =
            (noun_with_names("volume", &names), noun_with_names("restricted volume type", &kinds));
        Finding::new("restricted volume types", format!("{subject} {} {what}", uses(&names)))
    })
}

pub(super) fn run_as_non_root(pod: Pod<'_>, _: u64) -> Option<Finding> {
    const REASON: &str = "runAsNonRoot != true";
    let setters = pod.setters(|context| flag(context, "runAsNonRoot") == Some(false));
    if !setters.is_empty() {
        let subject = setters.join(" and ");
        return Some(Finding::new(
            REASON,
            format!("{subject} must not set securityContext.runAsNonRoot=false"),
        ));
    }
    let setting =
        |of: &Value| object(of, "securityContext").and_then(|context| flag(context, "runAsNonRoot"));
    if setting(pod.spec).is_some() {
        return None;
    }
    let silent = pod.containers_matching(|container| setting(container).is_none());
    (!silent.is_empty()).then(|| {
        let subject = noun_with_names("container", &silent);
        Finding::new(REASON, format!("pod or {subject} must set securityContext.runAsNonRoot=true"))
    })
}

pub(super) fn run_as_user(pod: Pod<'_>, _: u64) -> Option<Finding> {
    let setters = pod.setters(|context| context.get("runAsUser").and_then(Value::as_i64) == Some(0));
    (!setters.is_empty())
        .then(|| Finding::new("runAsUser=0", format!("{} must not set runAsUser=0", setters.join(" and "))))
}

/// Runs the `baseline` seccomp check, and also requires a profile on the pod or on every container.
pub(super) fn seccomp_set(pod: Pod<'_>, minor: u64) -> Option<Finding> {
    if let Some(finding) = seccomp(pod, minor) {
        return Some(finding);
    }
    let has = |of: &Value| of.at("/securityContext/seccompProfile").is_some_and(Value::is_object);
    if has(pod.spec) {
        return None;
    }
    let silent = pod.containers_matching(|container| !has(container));
    (!silent.is_empty()).then(|| {
        let subject = noun_with_names("container", &silent);
        let must = "must set securityContext.seccompProfile.type to \"RuntimeDefault\" or \"Localhost\"";
        Finding::new("seccompProfile", format!("pod or {subject} {must}"))
    })
}
