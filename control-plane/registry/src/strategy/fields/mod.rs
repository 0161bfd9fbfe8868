//! Per-field validation rules, declared once for each schema type.
//!
//! A rule applies wherever its type occurs: for example, NFS volume rules apply in pods, pod templates and
//! persistent volumes. Cross-field rules belong in the kind's strategy. `metadata` and `status` are not
//! checked here.

pub(super) mod checks;
mod table;

use std::{collections::BTreeMap, fmt::Write as _, sync::LazyLock};

use api::{
    GroupVersionKind,
    schema::{Shape, Table, TypeId},
    status::Cause,
};
use serde_json::Value;

use super::rules::{same, text};

/// Validates the value at a path and appends any errors.
type Check = fn(&str, &Value, &mut Vec<Cause>);

/// A validation rule for one field of a type.
struct Rule {
    /// The dotted field path, or empty for the whole object. The rule is skipped if a parent is absent.
    field: &'static str,
    is_required: bool,
    check: Check,
}

/// A field that must be present and not empty.
const fn required(field: &'static str, check: Check) -> Rule {
    Rule { field, is_required: true, check }
}

/// A field that is checked only if present. Decoding has already removed empty values that mean unset.
const fn optional(field: &'static str, check: Check) -> Rule {
    Rule { field, is_required: false, check }
}

/// Creates a rule that validates several fields of a type together.
const fn cross_field(check: Check) -> Rule {
    optional("", check)
}

static RULES: LazyLock<BTreeMap<u32, &'static [Rule]>> = LazyLock::new(|| {
    let rows =
        table::TYPES.iter().flat_map(|(names, rules)| names.split(' ').map(move |name| (name, *rules)));
    rows.filter_map(|(name, rules)| Some((type_named(name)?.0, rules))).collect()
});

fn type_named(name: &str) -> Option<TypeId> {
    let packages = ["io.k8s.api", "io.k8s.kube-aggregator.pkg.apis"];
    packages.iter().find_map(|package| Table::builtin().by_name(&format!("{package}.{name}")))
}

/// Checks the fields of a built-in object in its stored version.
pub(crate) fn validate(object: &Value, causes: &mut Vec<Cause>) {
    let kind = GroupVersionKind::from_api_version(text(object, "/apiVersion"), text(object, "/kind"));
    if let Some(ty) = Table::builtin().kind(&kind) {
        walk(ty, object, &mut String::new(), causes);
    }
}

fn walk(ty: TypeId, value: &Value, path: &mut String, causes: &mut Vec<Cause>) {
    let (table, length) = (Table::builtin(), path.len());
    match (&table.get(ty).shape, value) {
        (Shape::Object { .. }, Value::Object(fields)) => {
            for rule in RULES.get(&ty.0).copied().unwrap_or_default() {
                rule.apply(path, value, causes);
            }
            for (name, inner) in fields.iter().filter(|(_, inner)| inner.is_object() || inner.is_array()) {
                if let Some(field) = table.field(ty, name).filter(|_| name != "metadata" && name != "status")
                {
                    append(path, name);
                    walk(field.ty, inner, path, causes);
                    path.truncate(length);
                }
            }
        }
        (Shape::List { item, .. }, Value::Array(list)) => {
            for (at, inner) in list.iter().enumerate().filter(|(_, inner)| inner.is_object()) {
                _ = write!(path, "[{at}]");
                walk(*item, inner, path, causes);
                path.truncate(length);
            }
        }
        _ => {}
    }
}

fn append(path: &mut String, name: &str) {
    if !path.is_empty() && !name.is_empty() {
        path.push('.');
    }
    path.push_str(name);
}

impl Rule {
    fn apply(&self, path: &mut String, object: &Value, causes: &mut Vec<Cause>) {
        let mut value = Some(object);
        for name in self.field.split('.').filter(|name| !name.is_empty()) {
            let Some(parent) = value else { return };
            value = parent.get(name);
        }
        let length = path.len();
        append(path, self.field);
        if self.is_required && same(value, None) {
            causes.push(Cause::required(path.as_str(), ""));
        } else if let Some(value) = value {
            (self.check)(path, value, causes);
        }
        path.truncate(length);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Checks the rule table against the schema, because a misspelled type or field name would silently
    /// disable its validation rules.
    #[test]
    fn every_rule_names_a_field_of_the_schema() {
        let mut count = 0;
        for (names, rules) in table::TYPES {
            for name in names.split(' ') {
                count += 1;
                let ty = type_named(name).unwrap_or_else(|| panic!("no type {name}"));
                for rule in *rules {
                    let mut way = rule.field.split('.').filter(|field| !field.is_empty());
                    let found = way.try_fold(ty, |ty, field| Some(Table::builtin().field(ty, field)?.ty));
                    assert!(found.is_some(), "{name} has no {}", rule.field);
                }
            }
        }
        assert_eq!(RULES.len(), count, "a type has two rows");
    }

    #[test]
    fn the_data_of_a_revision_is_an_object_that_may_be_empty() {
        let revision =
            |data: Value| json!({"apiVersion": "apps/v1", "kind": "ControllerRevision", "data": data});
        for (object, faults) in
            [(revision(json!({})), 0), (revision(json!(1)), 1), (revision(Value::Null), 1)]
        {
            let mut causes = Vec::new();
            validate(&object, &mut causes);
            assert_eq!(causes.len(), faults, "{object}");
        }
    }
}
