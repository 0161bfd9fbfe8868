//! Roles and their bindings.

use api::status::Cause;
use serde_json::Value;

use super::{
    NameRule, Strategy,
    rules::{items, one_of, subdomain, text},
};
use crate::tree::{items_mut, set_default};

const GROUP: &str = "rbac.authorization.k8s.io";

/// The strategy for `Role` and `ClusterRole`.
pub(crate) struct Role;
/// The strategy for `RoleBinding` and `ClusterRoleBinding`.
pub(crate) struct Binding;

impl Strategy for Role {
    fn name_rule(&self) -> NameRule {
        NameRule::Path
    }

    fn validate(&self, object: &Value, causes: &mut Vec<Cause>) {
        for (at, rule) in items(object.get("rules")).enumerate() {
            let path = format!("rules[{at}]");
            let has = |field: &str| items(rule.get(field)).next().is_some();
            if !has("verbs") {
                causes
                    .push(Cause::required(format!("{path}.verbs"), "verbs must contain at least one value"));
            }
            if has("nonResourceURLs") {
                if !api::meta::namespace(object).is_empty() {
                    let why = "namespaced rules cannot apply to non-resource URLs";
                    causes.push(Cause::invalid(
                        format!("{path}.nonResourceURLs"),
                        &rule["nonResourceURLs"],
                        why,
                    ));
                }
                if has("apiGroups") || has("resources") || has("resourceNames") {
                    let bad_value = rule.get("nonResourceURLs").unwrap_or(&Value::Null);
                    let why = "rules cannot apply to both regular resources and non-resource URLs";
                    causes.push(Cause::invalid(format!("{path}.nonResourceURLs"), bad_value, why));
                }
                continue;
            }
            for (field, what) in [("apiGroups", "api group"), ("resources", "resource")] {
                if !has(field) {
                    let why = format!("resource rules must supply at least one {what}");
                    causes.push(Cause::required(format!("{path}.{field}"), &why));
                }
            }
        }
    }
}

impl Strategy for Binding {
    fn name_rule(&self) -> NameRule {
        NameRule::Path
    }

    fn defaults(&self, object: &mut Value) {
        if object.get("roleRef").is_some_and(Value::is_object) {
            set_default(object, &["roleRef", "apiGroup"], GROUP);
        }
        for subject in items_mut(object, "/subjects") {
            if matches!(text(subject, "/kind"), "User" | "Group") {
                set_default(subject, &["apiGroup"], GROUP);
            }
        }
    }

    fn validate(&self, object: &Value, causes: &mut Vec<Cause>) {
        let is_for_all = api::meta::namespace(object).is_empty();
        let kinds: &[&str] = if is_for_all { &["ClusterRole"] } else { &["Role", "ClusterRole"] };
        one_of("roleRef.kind", object.pointer("/roleRef/kind"), kinds, causes);
        for (at, subject) in items(object.get("subjects")).enumerate() {
            let path = format!("subjects[{at}]");
            if subject["kind"] == "ServiceAccount" && !text(subject, "/name").is_empty() {
                subdomain(&format!("{path}.name"), &subject["name"], causes);
            }
            one_of(
                &format!("{path}.kind"),
                subject.get("kind"),
                &["ServiceAccount", "User", "Group"],
                causes,
            );
            let group = match text(subject, "/kind") {
                "ServiceAccount" => "",
                "User" | "Group" => GROUP,
                _ => continue,
            };
            let given = text(subject, "/apiGroup");
            if given != group {
                causes.push(Cause::not_supported(format!("{path}.apiGroup"), &given.into(), &[group]));
            }
            // The namespace of a service account subject defaults to the binding's namespace. A
            // ClusterRoleBinding has none, so the subject must specify it.
            if group.is_empty() && is_for_all && text(subject, "/namespace").is_empty() {
                causes.push(Cause::required(format!("{path}.namespace"), ""));
            }
        }
    }

    fn validate_update(&self, old: &Value, new: &Value, causes: &mut Vec<Cause>) {
        if old.get("roleRef") != new.get("roleRef") {
            causes.push(Cause::invalid(
                "roleRef",
                new.get("roleRef").unwrap_or(&Value::Null),
                "cannot change roleRef",
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_service_account_defaults_to_the_binding_namespace() {
        let faults = |namespace: &str, subject: Value| {
            let mut binding = json!({"metadata": {"name": "b", "namespace": namespace},
                "roleRef": {"kind": "ClusterRole", "name": "r"}, "subjects": [subject]});
            Binding.defaults(&mut binding);
            let mut causes = Vec::new();
            Binding.validate(&binding, &mut causes);
            causes.into_iter().map(|cause| cause.field).collect::<Vec<_>>()
        };
        let account = || json!({"kind": "ServiceAccount", "name": "a"});
        assert!(faults("d", account()).is_empty());
        assert_eq!(faults("", account()), ["subjects[0].namespace"]);
        assert!(faults("", json!({"kind": "User", "name": "a"})).is_empty());
        let wrong = json!({"kind": "ServiceAccount", "name": "a", "apiGroup": GROUP});
        assert_eq!(faults("d", wrong), ["subjects[0].apiGroup"]);
    }
}
