//! Rejects objects with lists that are disproportionately expensive to process (invariant C5). The limits are
//! [`ITEMS_MAX`] and [`NESTED_ITEMS_MAX`]. They apply wherever their type appears, including in templates.

use api::{
    schema::{Shape, Table, TypeId},
    status::Cause,
};
use serde_json::Value;

use crate::{
    catalog::Schema,
    limits::{ITEMS_MAX, NESTED_ITEMS_MAX},
};

/// The smallest of the list length limits. For a field with fewer items, no limit needs to be looked up.
const LOWEST: usize = 100;
const ROWS: usize = ITEMS_MAX.len() + NESTED_ITEMS_MAX.len();

/// Fails on the first field with too many items. A stored list that already exceeds its limit may keep its
/// length, but may not grow. Such a list can result from any user's write, because admission may add items
/// after this check.
pub(super) fn check(schema: &Schema, old: Option<&Value>, new: &Value) -> Result<(), Cause> {
    let mut counter = Counter { table: schema.table(), tolerated: [0; ROWS], is_stored: false };
    let mut counted = counter.count(schema.ty, new);
    if let Some(old) = old.filter(|_| counted.is_err()) {
        counter.is_stored = true;
        _ = counter.count(schema.ty, old);
        counter.is_stored = false;
        counted = counter.count(schema.ty, new);
    }
    match counted {
        Ok(_) => Ok(()),
        Err(Excess { path, found, max }) => Err(Cause::too_many(path.trim_start_matches('.'), found, max)),
    }
}

struct Excess {
    path: String,
    found: usize,
    max: usize,
}

impl Excess {
    fn below(self, step: &str) -> Self {
        Self { path: format!("{step}{}", self.path), ..self }
    }
}

struct Counter<'a> {
    table: &'a Table,
    /// For each list length limit, the length of the longest list in the stored object that already exceeds
    /// it.
    tolerated: [usize; ROWS],
    /// Whether this pass counts the stored object, which is never rejected.
    is_stored: bool,
}

impl Counter<'_> {
    /// Counts the items of all lists and maps in a value, and checks their limits.
    fn count(&mut self, ty: TypeId, value: &Value) -> Result<usize, Excess> {
        let (table, mut total) = (self.table, 0);
        match (&table.get(ty).shape, value) {
            (Shape::Object { .. }, Value::Object(fields)) => {
                for (name, value) in fields.iter().filter(|(_, value)| value.is_array() || value.is_object())
                {
                    let Some(field) = table.field(ty, name) else { continue };
                    let judged = self
                        .count(field.ty, value)
                        .and_then(|nested| self.check_limits(ty, name, value, nested));
                    total += judged.map_err(|excess| excess.below(&format!(".{name}")))?;
                }
            }
            (Shape::List { item, .. }, Value::Array(items)) => {
                for (at, value) in items.iter().enumerate() {
                    total +=
                        1 + self.count(*item, value).map_err(|excess| excess.below(&format!("[{at}]")))?;
                }
            }
            (Shape::Map { .. }, Value::Object(entries)) => total = entries.len(),
            _ => {}
        }
        Ok(total)
    }

    fn check_limits(
        &mut self,
        ty: TypeId,
        name: &str,
        value: &Value,
        nested: usize,
    ) -> Result<usize, Excess> {
        if nested <= LOWEST {
            return Ok(nested);
        }
        let own = value.as_array().map(Vec::len).or(value.as_object().map(serde_json::Map::len)).unwrap_or(0);
        let limits =
            ITEMS_MAX.iter().map(|row| (row, own)).chain(NESTED_ITEMS_MAX.iter().map(|row| (row, nested)));
        for ((&(of, field, max), found), tolerated) in limits.zip(&mut self.tolerated) {
            if found > max + *tolerated && field == name && of == self.table.get(ty).short_name() {
                if !self.is_stored {
                    return Err(Excess { path: String::new(), found, max });
                }
                *tolerated = found - max;
            }
        }
        Ok(nested)
    }
}

#[cfg(test)]
mod tests {
    use api::GroupVersionKind;
    use serde_json::json;

    use super::*;

    #[test]
    fn every_limit_names_a_field_that_exists() {
        let table = Table::builtin();
        for (of, field, max) in ITEMS_MAX.iter().chain(&NESTED_ITEMS_MAX) {
            let has =
                table.types().any(|(id, ty)| ty.short_name() == *of && table.field(id, field).is_some());
            assert!(has && *max >= LOWEST, "{of}.{field}");
        }
    }

    #[test]
    fn lists_whose_items_are_compared_in_pairs_are_limited() {
        let many = vec![Value::Null; 501];
        for (group, kind, object) in [
            ("", "Pod", json!({"spec": {"containers": [{"resources": {"claims": many}}]}})),
            ("", "Pod", json!({"spec": {"dnsConfig": {"options": many}}})),
            ("", "Service", json!({"spec": {"ipFamilies": many}})),
            ("certificates.k8s.io", "CertificateSigningRequest", json!({"spec": {"usages": many}})),
            ("certificates.k8s.io", "CertificateSigningRequest", json!({"status": {"conditions": many}})),
        ] {
            let schema = Schema::builtin(&GroupVersionKind::new(group, "v1", kind)).unwrap();
            check(&schema, None, &object).unwrap_err();
        }
    }

    #[test]
    fn limits_apply_to_templates_and_exempt_stored_values() {
        let schema = Schema::builtin(&GroupVersionKind::new("apps", "v1", "Deployment")).unwrap();
        let with = |spec: Value| json!({"spec": {"template": {"spec": spec}}});
        let containers = |count: usize| with(json!({"containers": vec![json!({}); count]}));
        check(&schema, None, &containers(500)).unwrap();
        let cause = check(&schema, Some(&containers(1)), &containers(501)).unwrap_err();
        assert_eq!(cause, Cause::too_many("spec.template.spec.containers", 501, 500));
        check(&schema, Some(&containers(501)), &containers(501)).unwrap();
        check(&schema, Some(&containers(501)), &containers(502)).unwrap_err();
        let volumes = with(json!({"volumes": vec![json!({}); 2_001]}));
        check(&schema, Some(&volumes), &containers(501)).unwrap_err();
        let terms = vec![json!({"namespaces": vec!["n"; 100]}); 20];
        let far = json!({"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": terms}});
        let cause = check(&schema, None, &with(json!({"affinity": far}))).unwrap_err();
        assert_eq!(cause.field, "spec.template.spec.affinity.podAntiAffinity");
    }

    #[test]
    fn printer_columns_and_the_resources_of_a_limit_range_are_limited() {
        let refuses = |group: &str, kind: &str, spec: Value| {
            let schema = Schema::builtin(&GroupVersionKind::new(group, "v1", kind)).unwrap();
            check(&schema, None, &json!({"spec": spec})).is_err()
        };
        let spec = json!({"versions": [{"additionalPrinterColumns": vec![json!({}); 101]}]});
        assert!(refuses("apiextensions.k8s.io", "CustomResourceDefinition", spec));
        let many: Value = (0..101).map(|at| (at.to_string(), "1")).collect();
        for field in ["default", "defaultRequest", "max", "maxLimitRequestRatio", "min"] {
            assert!(refuses("", "LimitRange", json!({"limits": [{field: many}]})), "{field}");
        }
    }
}
