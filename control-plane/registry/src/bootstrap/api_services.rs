//! One APIService for each locally served group version, as kube-aggregator creates them.

use serde_json::{Value, json};

use crate::Catalog;

const AUTOMANAGED: &str = "kube-aggregator.kubernetes.io/automanaged";

/// The `groupPriorityMinimum` of each API group, as upstream.
const GROUPS: [(&str, i64); 23] = [
    ("", 18_000),
    ("apps", 17_800),
    ("events.k8s.io", 17_750),
    ("authentication.k8s.io", 17_700),
    ("authorization.k8s.io", 17_600),
    ("autoscaling", 17_500),
    ("batch", 17_400),
    ("certificates.k8s.io", 17_300),
    ("networking.k8s.io", 17_200),
    ("policy", 17_100),
    ("rbac.authorization.k8s.io", 17_000),
    ("storage.k8s.io", 16_800),
    ("apiextensions.k8s.io", 16_700),
    ("admissionregistration.k8s.io", 16_700),
    ("scheduling.k8s.io", 16_600),
    ("coordination.k8s.io", 16_500),
    ("node.k8s.io", 16_300),
    ("discovery.k8s.io", 16_200),
    ("resource.k8s.io", 16_200),
    ("flowcontrol.apiserver.k8s.io", 16_100),
    ("internal.apiserver.k8s.io", 16_000),
    ("storagemigration.k8s.io", 15_800),
    ("metrics.k8s.io", 100),
];

/// Returns the priority of a version within its group.
fn version_priority(group: &str, version: &str) -> i64 {
    match (group, version) {
        ("", _) => 1,
        ("autoscaling", "v2") => 30,
        ("metrics.k8s.io", _) => 100,
        ("flowcontrol.apiserver.k8s.io" | "resource.k8s.io", "v1") => 21,
        _ => 15,
    }
}

/// Returns the APIServices for a catalog. `apiregistration.k8s.io`, which defines APIService itself, has
/// none.
pub(super) fn all(catalog: &Catalog) -> Vec<Value> {
    let mut versions: Vec<(&str, &str)> =
        catalog.rows().iter().map(|row| (row.group.as_str(), row.version.as_str())).collect();
    versions.sort_unstable();
    versions.dedup();
    let service = |(group, version): (&str, &str)| {
        let (_, priority) = GROUPS.iter().find(|(known, _)| *known == group)?;
        Some(json!({
            "apiVersion": "apiregistration.k8s.io/v1", "kind": "APIService",
            "metadata": {
                "name": format!("{version}.{group}"),
                "labels": {AUTOMANAGED: "onstart"},
            },
            "spec": {
                "group": group, "version": version,
                "groupPriorityMinimum": priority, "versionPriority": version_priority(group, version),
            },
        }))
    };
    versions.into_iter().filter_map(service).collect()
}

/// Returns the merge patch that undoes an edit of a built-in APIService, if there was one. `metrics.k8s.io` is
/// exempt, because applying metrics-server's APIService leaves the label in place.
pub(super) fn restoring_patch(stored: &Value, wanted: &Value) -> Option<Value> {
    let mut spec = wanted["spec"].clone();
    let is_managed =
        api::meta::label(stored, AUTOMANAGED) == Some("onstart") && spec["group"] != "metrics.k8s.io";
    let is_edited = ["groupPriorityMinimum", "versionPriority", "service"]
        .iter()
        .any(|field| stored["spec"][field] != spec[field]);
    for remote_only in ["service", "caBundle", "insecureSkipTLSVerify"] {
        spec[remote_only] = Value::Null;
    }
    (is_managed && is_edited).then(|| json!({"spec": spec}))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_group_version_has_an_api_service() {
        let all = all(&Catalog::builtin());
        let names: Vec<&str> = all.iter().map(api::meta::name).collect();
        assert!(names.contains(&"v1.") && names.contains(&"v2.autoscaling") && names.contains(&"v1.apps"));
        let served = crate::Catalog::builtin();
        let mut groups: Vec<_> = served.rows().iter().map(|row| (&row.group, &row.version)).collect();
        groups.sort();
        groups.dedup();
        assert_eq!(all.len(), groups.len() - 1, "all but the group of APIServices");
    }
}
