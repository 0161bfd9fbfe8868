//! Type-checks the expressions of ValidatingAdmissionPolicies against the kinds they match, and reports the
//! result in `status.typeChecking`.
//!
//! Type checking only produces warnings, because policies are evaluated with dynamic types. It runs once per
//! `metadata.generation` of a policy.

use std::collections::BTreeMap;

use api::{GroupVersionKind, GroupVersionResource};
use expressions::Type;
use registry::{Registry, Resource};
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use crate::reconcile;

/// Maximum kinds of one rule that a policy is checked against, as upstream. Later rules are skipped once a
/// rule has this many.
const KINDS_MAX: usize = 10;

/// Runs the controller until shutdown.
pub async fn follow(registry: Registry, shutdown: CancellationToken) {
    let resources =
        [GroupVersionResource::new("admissionregistration.k8s.io", "v1", "validatingadmissionpolicies")];
    let (registry, [resource]) = (&registry, &resources);
    let act = |[policies]: [Vec<Value>; 1]| async move {
        let mut outcome = Ok(());
        for mut policy in policies {
            let generation = policy["metadata"]["generation"].clone();
            if policy["status"]["observedGeneration"] == generation {
                continue;
            }
            let warnings = check(registry, &policy["spec"]);
            policy["status"]["observedGeneration"] = generation;
            policy["status"]["typeChecking"] =
                if warnings.is_empty() { json!({}) } else { json!({"expressionWarnings": warnings}) };
            let manager = "validatingadmissionpolicy-status";
            outcome = outcome.and(reconcile::write_status(registry, resource, manager, policy).await);
        }
        outcome
    };
    shutdown.run_until_cancelled(Box::pin(reconcile::run_loop(registry, &resources, act))).await;
}

/// Returns the type warnings for a policy spec. Rules with wildcards are skipped.
fn check(registry: &Registry, spec: &Value) -> Vec<Value> {
    let rules = spec["matchConstraints"]["resourceRules"].as_array().map_or(&[][..], Vec::as_slice);
    let catalog = registry.catalog();
    let mut named = BTreeMap::new();
    for rule in rules {
        let has = |field: &str, name: &str| {
            rule[field].as_array().is_some_and(|list| list.iter().any(|item| item == name))
        };
        let rows = catalog.rows().iter().filter(|row| {
            has("apiGroups", &row.group) && has("apiVersions", &row.version) && has("resources", &row.plural)
        });
        let rows: Vec<_> = rows.take(KINDS_MAX).collect();
        named.extend(rows.iter().map(|&row| ((&row.group, &row.version, &row.kind), row)));
        if rows.len() == KINDS_MAX {
            break;
        }
    }
    let kinds: Vec<_> = named.values().filter_map(|row| Some((row.gvk(), type_of(registry, row)?))).collect();
    let text = |field: &str| spec["paramKind"][field].as_str().unwrap_or_default();
    let parameters = catalog.by_kind(&GroupVersionKind::from_api_version(text("apiVersion"), text("kind")));
    registry::type_warnings(
        spec,
        &kinds,
        &parameters.and_then(|row| type_of(registry, row)).unwrap_or(Type::Dyn),
    )
}

fn type_of(registry: &Registry, row: &Resource) -> Option<Type> {
    if !row.is_custom() {
        return Type::of_kind(&row.gvk());
    }
    let definitions = registry.cached(&GroupVersionResource::new(
        "apiextensions.k8s.io",
        "v1",
        "customresourcedefinitions",
    ))?;
    let definition = definitions.get("", &format!("{}.{}", row.plural, row.group))?;
    let definition: Value = api::json::trusted::from_slice(&definition.json.bytes()).ok()?;
    let version =
        definition["spec"]["versions"].as_array()?.iter().find(|version| version["name"] == *row.version)?;
    Type::of_schema(&version["schema"]["openAPIV3Schema"], true)
}
