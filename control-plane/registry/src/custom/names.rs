//! CRD name conflict detection, and the `NamesAccepted` and `Established` conditions.
//!
//! Within a group, the first CRD to claim a name keeps it (apiextensions-apiserver `pkg/controller/status`).

use std::collections::BTreeSet;

use serde_json::{Value, json};

use crate::{
    strategy::{
        definition::{Approval, has_valid_ca_bundle},
        pod::set_condition,
        rules::{items, text},
    },
    tree::copy,
};

/// Names used by other CRDs in the group.
#[derive(Default)]
struct NamesInUse<'a> {
    resources: BTreeSet<&'a str>,
    kinds: BTreeSet<&'a str>,
}

/// Returns the CRD with up-to-date accepted names and conditions.
pub(super) fn settle<'a>(definition: &Value, all: impl Iterator<Item = &'a Value>, now: &str) -> Value {
    let mut settled = definition.clone();
    let (requested, has) = (&definition["spec"]["names"], &definition["status"]["acceptedNames"]);
    if wants_names(definition) {
        let group = &definition["spec"]["group"];
        let others = all.filter(|other| {
            other["spec"]["group"] == *group && api::meta::uid(other) != api::meta::uid(definition)
        });
        accept(&mut settled, requested, has, &names_in_use(others), now);
    }
    let is_accepted = is_true(&settled, "NamesAccepted");
    if is_accepted && !is_true(&settled, "Established") {
        // A manifest may hold a placeholder until a CA injector replaces it.
        let (status, why) = match has_valid_ca_bundle(definition) {
            true => ("True", ("InitialNamesAccepted", "the initial names have been accepted")),
            false => ("False", ("InvalidCABundle", "the conversion webhook's caBundle has no certificate")),
        };
        condition(&mut settled, "Established", status, why, now);
    }
    if let Some((approval, why)) = Approval::of(definition) {
        let (status, reason) = match approval {
            Approval::Approved => ("True", "ApprovedAnnotation"),
            Approval::Bypassed => ("False", "UnapprovedAnnotation"),
            Approval::Missing => ("False", "MissingAnnotation"),
            Approval::Invalid => ("False", "InvalidAnnotation"),
        };
        condition(&mut settled, "KubernetesAPIApprovalPolicyConformant", status, (reason, &why), now);
    }
    settled
}

/// Whether a CRD requests other names than those accepted.
pub(super) fn wants_names(definition: &Value) -> bool {
    definition["spec"]["names"] != definition["status"]["acceptedNames"]
}

/// Whether the given condition has status `True`.
pub(super) fn is_true(definition: &Value, kind: &str) -> bool {
    items(definition.pointer("/status/conditions"))
        .any(|condition| text(condition, "/type") == kind && text(condition, "/status") == "True")
}

fn names_in_use<'a>(others: impl Iterator<Item = &'a Value>) -> NamesInUse<'a> {
    let mut taken = NamesInUse::default();
    for other in others {
        let names = &other["status"]["acceptedNames"];
        let name = |field: &str| names[field].as_str().filter(|name| !name.is_empty());
        taken.resources.extend(["plural", "singular"].into_iter().filter_map(name));
        taken.resources.extend(items(names.get("shortNames")).filter_map(Value::as_str));
        taken.kinds.extend(["kind", "listKind"].into_iter().filter_map(name));
    }
    taken
}

fn accept(settled: &mut Value, requested: &Value, has: &Value, taken: &NamesInUse<'_>, now: &str) {
    let mut conflict: Option<(&str, String)> = None;
    let in_use = |name: &str| format!("{name:?} is already in use");
    for (field, names, reason) in [
        ("plural", &taken.resources, "PluralConflict"),
        ("singular", &taken.resources, "SingularConflict"),
        ("shortNames", &taken.resources, "ShortNamesConflict"),
        ("kind", &taken.kinds, "KindConflict"),
        ("listKind", &taken.kinds, "ListKindConflict"),
    ] {
        let had: Vec<&str> = items(has.get(field)).filter_map(Value::as_str).collect();
        let wanted: Vec<&str> = match &requested[field] {
            Value::Array(list) => {
                list.iter().filter_map(Value::as_str).filter(|name| !had.contains(name)).collect()
            }
            name if *name == has[field] => Vec::new(),
            name => name.as_str().into_iter().collect(),
        };
        let refused: Vec<String> =
            wanted.iter().filter(|name| names.contains(*name)).map(|name| in_use(name)).collect();
        match refused.as_slice() {
            [] => copy(requested, &mut settled["status"]["acceptedNames"], &[field]),
            [one] => conflict = Some((reason, one.clone())),
            many => conflict = Some((reason, format!("[{}]", many.join(", ")))),
        }
    }
    copy(requested, &mut settled["status"]["acceptedNames"], &["categories"]);
    match conflict {
        Some((reason, message)) => {
            condition(settled, "NamesAccepted", "False", (reason, &message), now);
            if !is_true(settled, "Established") {
                let why = ("NotAccepted", "not all names are accepted");
                condition(settled, "Established", "False", why, now);
            }
        }
        None => condition(settled, "NamesAccepted", "True", ("NoConflicts", "no conflicts found"), now),
    }
}

/// Sets a condition. `lastTransitionTime` changes only when the status does.
pub(super) fn condition(
    definition: &mut Value,
    kind: &str,
    status: &str,
    (reason, message): (&str, &str),
    now: &str,
) {
    set_condition(definition, kind, status, now, json!({"reason": reason, "message": message}));
}

#[cfg(test)]
mod tests {
    use super::*;

    fn definition(uid: &str, plural: &str, kind: &str, accepted: bool) -> Value {
        let names = json!({"plural": plural, "singular": kind.to_lowercase(), "kind": kind, "listKind": format!("{kind}List")});
        let mut definition = json!({"metadata": {"name": format!("{plural}.example.com"), "uid": uid},
            "spec": {"group": "example.com", "names": names}, "status": {"acceptedNames": {"plural": "", "kind": ""}}});
        if accepted {
            definition["status"]["acceptedNames"] = names;
        }
        definition
    }

    #[test]
    fn free_names_are_accepted_and_the_resource_is_established() {
        let (boat, raft) = (definition("1", "boats", "Boat", false), definition("2", "rafts", "Raft", true));
        let settled = settle(&boat, [&boat, &raft].into_iter(), "now");
        assert_eq!(settled["status"]["acceptedNames"], boat["spec"]["names"]);
        assert!(is_true(&settled, "NamesAccepted") && is_true(&settled, "Established"));
        assert_eq!(settle(&settled, [&settled, &raft].into_iter(), "later"), settled);
    }

    #[test]
    fn the_first_crd_to_claim_a_kind_keeps_it() {
        let (boat, other) = (definition("1", "boats", "Boat", false), definition("2", "ships", "Boat", true));
        let settled = settle(&boat, [&boat, &other].into_iter(), "now");
        assert!(!is_true(&settled, "Established"));
        let condition = &settled["status"]["conditions"][0];
        assert_eq!(
            (condition["reason"].as_str(), condition["message"].as_str()),
            (Some("ListKindConflict"), Some("\"BoatList\" is already in use"))
        );
        // Deleting the other CRD frees the names.
        let settled = settle(&settled, [&settled].into_iter(), "later");
        assert!(is_true(&settled, "Established"));
    }
}
