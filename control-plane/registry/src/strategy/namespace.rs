//! Namespaces, which have `spec.finalizers` and a phase.

use api::status::Cause;
use serde_json::{Value, json};

use super::{
    Context, NameRule, Selectable, Strategy,
    rules::{OLD_FINALIZERS, items},
};
use crate::tree::{copy, set, set_default, take};

/// The Namespace strategy.
pub(crate) struct Namespace;

const FIELDS: &[Selectable] = &[Selectable::text("status.phase", &["status", "phase"])];

/// Namespaces that cannot be deleted.
const IMMORTAL: [&str; 3] = ["default", "kube-system", "kube-public"];

impl Strategy for Namespace {
    fn name_rule(&self) -> NameRule {
        NameRule::Label
    }

    fn selectable(&self) -> &'static [Selectable] {
        FIELDS
    }

    /// Admission selects a namespace by its own labels, so the name label must be set first.
    fn defaults(&self, object: &mut Value) {
        if !api::meta::name(object).is_empty() {
            label(object);
        }
    }

    fn prepare_create(&self, _: Context<'_>, object: &mut Value) {
        set(object, &["status"], json!({"phase": "Active"}));
        set_default(object, &["spec", "finalizers"], json!([]));
        let Some(list) = object.pointer_mut("/spec/finalizers").and_then(Value::as_array_mut) else { return };
        if !list.iter().any(|f| f == "kubernetes") {
            list.push("kubernetes".into());
        }
        label(object);
    }

    fn prepare_update(&self, _: Context<'_>, old: &Value, new: &mut Value) {
        copy(old, new, &["spec", "finalizers"]);
        label(new);
    }

    fn prepare_status(&self, _: Context<'_>, _: &Value, new: &mut Value) {
        label(new);
    }

    fn status_defaults(&self, object: &mut Value) {
        set_default(object, &["status", "phase"], "Active");
    }

    fn validate(&self, object: &Value, causes: &mut Vec<Cause>) {
        for (at, finalizer) in items(object.pointer("/spec/finalizers")).enumerate() {
            if finalizer.as_str().is_none_or(|f| !api::names::is_qualified_name(f)) {
                causes.push(Cause::invalid(
                    format!("spec.finalizers[{at}]"),
                    finalizer,
                    "name is not a qualified name",
                ));
            } else if finalizer.as_str().is_some_and(|f| !f.contains('/') && !OLD_FINALIZERS.contains(&f)) {
                let why = "name is neither a standard finalizer name nor is it fully qualified";
                causes.push(Cause::invalid("spec.finalizers", finalizer, why));
            }
        }
    }

    fn prepare_terminating(&self, object: &mut Value) {
        set(object, &["status", "phase"], "Terminating");
        take(object, &["metadata", "deletionGracePeriodSeconds"]);
    }

    fn blocks_deletion(&self, object: &Value) -> bool {
        items(object.pointer("/spec/finalizers")).next().is_some()
    }
}

/// Sets the label that lets selectors match a namespace by name.
fn label(object: &mut Value) {
    let name = api::meta::name(object).to_owned();
    set(object, &["metadata", "labels", "kubernetes.io/metadata.name"], name);
}

/// Whether a namespace is protected from deletion.
pub(crate) fn is_immortal(name: &str) -> bool {
    IMMORTAL.contains(&name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_label_is_a_default_so_that_admission_sees_it() {
        let mut object = json!({"metadata": {"name": "a"}});
        Namespace.defaults(&mut object);
        assert_eq!(object["metadata"]["labels"], json!({"kubernetes.io/metadata.name": "a"}));
    }
}
