//! The default roles and bindings, parsed from `roles.txt`, and their reconciliation after an upgrade.
//!
//! | line | means |
//! |---|---|
//! | `role NAME`, `role NAMESPACE/NAME` | a ClusterRole or a Role; the lines below belong to it |
//! | `rule GROUPS \| RESOURCES \| VERBS \| NAMES` | a rule, with or without names. `core` is the group without a name |
//! | `paths PATHS \| VERBS` | a rule for non-resource URLs |
//! | `aggregates` | the role aggregates the rules of other roles |
//! | `into ROLES` | the role is aggregated into these roles |
//! | `since VERSION` | the role's lines below are left out while an earlier version is emulated; as its first line, the whole role is |
//! | `bind KIND=NAME ...` | a binding with the role's name, or that after `as=`. Service accounts are those of `kube-system` |

use api::{KubernetesVersion, meta};
use serde_json::{Value, json};

use crate::{
    Apis,
    strategy::rules::{entries, items, same},
    tree::{set, set_default, take},
};

const TABLE: &str = include_str!("roles.txt");
const RBAC: &str = "rbac.authorization.k8s.io";
/// Setting this annotation to `false` excludes a default role or binding from reconciliation.
const AUTOUPDATE: &str = "rbac.authorization.kubernetes.io/autoupdate";

/// Returns all bootstrap roles and bindings for a Kubernetes version.
pub(super) fn all(apis: Apis, version: KubernetesVersion) -> Vec<Value> {
    let roles = TABLE.split("\nrole ").skip(1).filter_map(|text| at(version, text)).map(|text| read(&text));
    roles.filter(|objects| is_needed(&objects[0], apis)).flatten().collect()
}

/// Returns the lines of one role that apply at `version`, or `None` if the role was introduced later.
fn at(version: KubernetesVersion, text: &str) -> Option<String> {
    let mut kept = Vec::new();
    for line in text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#')) {
        match line.strip_prefix("since ").map(KubernetesVersion::parse) {
            None => kept.push(line),
            Some(since) if since.expect("the table names known versions") <= version => {}
            Some(_) => return (kept.len() > 1).then(|| kept.join("\n")),
        }
    }
    Some(kept.join("\n"))
}

/// Whether to create a role. A role that references an unserved resource is skipped, because its component
/// does not run. User-facing roles and the shared controller role are always created.
fn is_needed(role: &Value, apis: Apis) -> bool {
    let is_served = |rule: &Value| {
        let words = |field: &'static str| {
            items(rule.get(field)).filter_map(Value::as_str).filter(|word| *word != "*")
        };
        let mut resources = words("resources").filter_map(|resource| resource.split('/').next());
        resources.all(|resource| words("apiGroups").all(|group| apis.serves(group, resource)))
    };
    let name = meta::name(role);
    name.starts_with("system:aggregate-to-")
        || name == "system:kube-controller-manager"
        || items(role.get("rules")).all(is_served)
}

/// Parses one role and its bindings from their entry in `roles.txt`.
fn read(text: &str) -> Vec<Value> {
    let mut lines = text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
    let title = lines.next().expect("a role has a name");
    let (namespace, name) = title.split_once('/').unwrap_or(("", title));
    let (mut rules, mut all) = (Vec::new(), vec![role(name, Value::Null)]);
    for line in lines {
        let (word, rest) = line.split_once(' ').unwrap_or((line, ""));
        match word {
            "rule" => rules.push(rule(&["apiGroups", "resources", "verbs", "resourceNames"], rest)),
            "paths" => rules.push(rule(&["nonResourceURLs", "verbs"], rest)),
            "aggregates" => {
                let wanted = json!({ (aggregate_to(name)): "true" });
                all[0]["aggregationRule"] = json!({"clusterRoleSelectors": [{"matchLabels": wanted}]});
            }
            "into" => rest
                .split(' ')
                .for_each(|other| all[0]["metadata"]["labels"][aggregate_to(other)] = json!("true")),
            "bind" => {
                let pairs = rest.split(' ').filter_map(|pair| pair.split_once('='));
                let (named, subjects): (Vec<_>, Vec<_>) = pairs.partition(|(kind, _)| *kind == "as");
                all.push(binding(named.first().map_or(name, |(_, name)| name), name, &subjects));
            }
            _ => unreachable!("unknown directive in roles.txt: {line:?}"),
        }
    }
    all[0]["rules"] = rules.into();
    if !namespace.is_empty() {
        all.iter_mut().for_each(|object| move_to(namespace, object));
    }
    all
}

fn rule(fields: &[&str], columns: &str) -> Value {
    let words = |column: &str| -> Value {
        column.split_whitespace().map(|word| if word == "core" { "" } else { word }).collect()
    };
    fields.iter().zip(columns.split('|')).map(|(field, column)| (*field, words(column))).collect()
}

/// Converts a ClusterRole to a Role, or a ClusterRoleBinding to a RoleBinding.
fn move_to(namespace: &str, object: &mut Value) {
    object["metadata"]["namespace"] = namespace.into();
    if object["kind"] == "ClusterRole" {
        object["kind"] = "Role".into();
    } else {
        object["kind"] = "RoleBinding".into();
        object["roleRef"]["kind"] = "Role".into();
    }
}

/// Returns the label that aggregates a role into the role `name`.
fn aggregate_to(name: &str) -> String {
    format!("{RBAC}/aggregate-to-{name}")
}

/// Returns the name of the binding that `wanted` was split from.
pub(super) fn origin(wanted: &Value) -> Option<&'static str> {
    (wanted["kind"] == "ClusterRoleBinding" && meta::name(wanted) == "system:public-info-viewer")
        .then_some("system:discovery")
}

/// Gives a missing binding the subjects, labels and annotations of its [`origin`], so that a restriction of that
/// binding applies to both.
pub(super) fn inherit(wanted: Value, origin: Option<Value>) -> Value {
    let Some(origin) = origin else { return wanted };
    let mut new = wanted.clone();
    for field in ["labels", "annotations"] {
        new["metadata"][field] = origin["metadata"].get(field).cloned().unwrap_or_else(|| json!({}));
    }
    new["subjects"] = items(origin.get("subjects")).cloned().collect();
    add_missing(&new, &wanted).unwrap_or(new)
}

/// Whether a stored binding must be deleted and created again, because it has another immutable `roleRef`.
pub(super) fn must_be_replaced(stored: &Value, wanted: &Value) -> bool {
    meta::annotation(stored, AUTOUPDATE) != Some("false") && stored["roleRef"] != wanted["roleRef"]
}

/// Adds missing rules, subjects, selectors, labels and annotations to a stored role or binding. Removes only
/// an unexpected aggregation rule, which would overwrite the default rules. Returns `None` if nothing changes
/// or the object must not be updated.
pub(super) fn add_missing(stored: &Value, wanted: &Value) -> Option<Value> {
    if meta::annotation(stored, AUTOUPDATE) == Some("false") {
        return None;
    }
    let mut new = stored.clone();
    for field in ["labels", "annotations"] {
        for (key, value) in entries(wanted["metadata"].get(field)) {
            set_default(&mut new, &["metadata", field, key], value.clone());
        }
    }
    if wanted.get("aggregationRule").is_none() {
        take(&mut new, &["aggregationRule"]);
    }
    const SELECTORS: &str = "/aggregationRule/clusterRoleSelectors";
    for selector in items(wanted.pointer(SELECTORS)) {
        if !items(new.pointer(SELECTORS)).any(|had| had == selector) {
            let all: Value = items(new.pointer(SELECTORS)).chain([selector]).cloned().collect();
            set(&mut new, &["aggregationRule", "clusterRoleSelectors"], all);
        }
    }
    let has_subject = |subject: &Value| {
        items(stored.get("subjects")).any(|had| {
            ["kind", "name"].iter().all(|field| had[field] == subject[field])
                && same(had.get("namespace"), subject.get("namespace"))
        })
    };
    let has_rule = |rule: &Value| items(stored.get("rules")).any(|had| covers(had, rule));
    for (field, has) in [("subjects", &has_subject as &dyn Fn(&Value) -> bool), ("rules", &has_rule)] {
        let missing: Vec<&Value> = items(wanted.get(field)).filter(|item| !has(item)).collect();
        if !missing.is_empty() {
            set(&mut new, &[field], items(stored.get(field)).chain(missing).cloned().collect::<Value>());
        }
    }
    (new != *stored).then_some(new)
}

/// Whether the first rule grants every permission that the second grants.
fn covers(had: &Value, rule: &Value) -> bool {
    let lists = |field: &str| {
        items(rule.get(field)).all(|word| items(had.get(field)).any(|own| own == word || own == "*"))
    };
    let is_for_all = |rule: &Value| items(rule.get("resourceNames")).next().is_none();
    ["apiGroups", "resources", "verbs", "nonResourceURLs"].into_iter().all(lists)
        && (is_for_all(had) || had["resourceNames"] == rule["resourceNames"])
}

pub(super) fn metadata(name: &str) -> Value {
    json!({"name": name, "labels": {"kubernetes.io/bootstrapping": "rbac-defaults"}, "annotations": {AUTOUPDATE: "true"}})
}

pub(super) fn role(name: &str, rules: Value) -> Value {
    json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "ClusterRole", "metadata": metadata(name), "rules": rules})
}

pub(super) fn binding(name: &str, role: &str, subjects: &[(&str, &str)]) -> Value {
    let subjects: Vec<Value> = subjects
        .iter()
        .map(|(kind, name)| match *kind {
            "ServiceAccount" => json!({"kind": kind, "name": name, "namespace": "kube-system"}),
            _ => json!({"kind": kind, "name": name, "apiGroup": RBAC}),
        })
        .collect();
    json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "ClusterRoleBinding", "metadata": metadata(name),
        "roleRef": {"apiGroup": RBAC, "kind": "ClusterRole", "name": role}, "subjects": subjects})
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_older_role_is_reconciled_additively() {
        let wanted = read("r\n rule core | pods | get\n rule apps | deployments | get list").remove(0);
        let mut stored = read("r\n rule core | * | get\n rule apps | deployments | get list | one").remove(0);
        let new = add_missing(&stored, &wanted).unwrap();
        assert_eq!(new["rules"], json!([stored["rules"][0], stored["rules"][1], wanted["rules"][1]]));
        assert_eq!(add_missing(&new, &wanted), None);
        stored["metadata"]["annotations"][AUTOUPDATE] = "false".into();
        assert_eq!(add_missing(&stored, &wanted), None);
    }

    #[test]
    fn aggregation_and_annotations_are_restored() {
        let (aggregated, plain) = (read("r\n aggregates").remove(0), read("r").remove(0));
        assert_eq!(add_missing(&aggregated, &plain).unwrap(), plain);
        let mut stored = aggregated.clone();
        stored["metadata"]["annotations"] = json!({});
        stored["aggregationRule"]["clusterRoleSelectors"] = json!([{}]);
        let new = add_missing(&stored, &aggregated).unwrap();
        let wanted = &aggregated["aggregationRule"]["clusterRoleSelectors"][0];
        assert_eq!(new["aggregationRule"]["clusterRoleSelectors"], json!([{}, wanted]));
        assert_eq!(new["metadata"], aggregated["metadata"]);
    }

    #[test]
    fn newer_rules_and_roles_are_left_out_of_an_emulated_version() {
        let (old, new) = (KubernetesVersion::V1_36, KubernetesVersion::V1_37);
        assert_eq!(at(old, "r\n rule a\n since 1.37\n rule b").unwrap(), "r\nrule a");
        assert_eq!(at(new, "r\n rule a\n since 1.37\n rule b").unwrap(), "r\nrule a\nrule b");
        assert_eq!(at(old, "r\n # Why.\n since 1.37\n rule b"), None);
    }

    #[test]
    fn the_table_has_roles_with_their_bindings() {
        let all = all(Apis::Kubernetes, KubernetesVersion::NEWEST);
        let find = |kind: &str, name: &str| {
            all.iter().find(|one| one["kind"] == kind && meta::name(one) == name).unwrap()
        };
        let reader = find("RoleBinding", "system::extension-apiserver-authentication-reader");
        assert_eq!((meta::namespace(reader), &reader["roleRef"]["kind"]), ("kube-system", &json!("Role")));
        assert_eq!(
            meta::label(find("ClusterRole", "system:aggregate-to-edit"), &aggregate_to("edit")),
            Some("true")
        );
        assert_eq!(find("ClusterRoleBinding", "system:node")["subjects"], json!([]));
        assert_eq!(find("ClusterRole", "system:node")["rules"][2]["apiGroups"], json!([""]));
    }
}
