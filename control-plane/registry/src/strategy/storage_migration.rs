//! StorageVersionMigrations. The target resource is immutable, and so is the outcome once the migration has
//! finished.

use api::status::Cause;
use serde_json::Value;

use super::{
    Context, NameRule, Strategy,
    conditions::{self, is_true},
    rules::{immutable, subdomain, text, validate_name},
};

/// The StorageVersionMigration strategy.
pub(crate) struct Migration;

impl Strategy for Migration {
    fn validate(&self, object: &Value, causes: &mut Vec<Cause>) {
        let resource = &object["spec"]["resource"];
        match text(resource, "/resource") {
            "" => causes.push(Cause::required("spec.resource.resource", "resource is required to be set")),
            _ => validate_name(NameRule::Label1035, "spec.resource.resource", &resource["resource"], causes),
        }
        if !text(resource, "/group").is_empty() {
            subdomain("spec.resource.group", &resource["group"], causes);
        }
    }

    fn validate_update(&self, old: &Value, new: &Value, causes: &mut Vec<Cause>) {
        immutable("spec", "/spec", old, new, causes);
    }

    fn validate_status(&self, _: Context<'_>, old: &Value, new: &Value, causes: &mut Vec<Cause>) {
        conditions::validate(new, causes);
        let (before, after) = (text(old, "/status/resourceVersion"), text(new, "/status/resourceVersion"));
        let mut invalid =
            |why: &str| causes.push(Cause::invalid("status.resourceVersion", &after.into(), why));
        if !before.is_empty() && before != after {
            invalid("field is immutable");
        } else if after.starts_with('0') || !after.bytes().all(|byte| byte.is_ascii_digit()) {
            invalid("must be a positive integer");
        }
        let mut invalid =
            |why: &str| causes.push(Cause::invalid("status.conditions", &new["status"]["conditions"], why));
        if is_true(new, "Succeeded") && is_true(new, "Failed") {
            invalid("Both success and failed conditions cannot be true at the same time");
        }
        for (kind, name) in [("Succeeded", "Success"), ("Failed", "Failed")] {
            if is_true(old, kind) && !is_true(new, kind) {
                invalid(&format!("{name} condition cannot be set to false once it is true"));
            }
        }
    }
}
