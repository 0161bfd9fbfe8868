//! DeviceTaintRules, which let an administrator taint devices independently of their driver.

use api::status::Cause;
use serde_json::Value;

use super::{driver_name, list, pool_name, taint};
use crate::{
    strategy::{
        Context, Strategy, conditions,
        rules::{dns_label, text},
    },
    tree::{copy, set, set_default},
};

const CONDITIONS_MAX: usize = 8;
const TIME_ADDED: [&str; 3] = ["spec", "taint", "timeAdded"];

pub(crate) struct DeviceTaintRule;

impl Strategy for DeviceTaintRule {
    fn prepare_create(&self, context: Context<'_>, object: &mut Value) {
        set_default(object, &TIME_ADDED, context.now);
    }

    /// Resets `timeAdded` when the effect changes, because toleration periods are measured from it.
    fn prepare_update(&self, context: Context<'_>, old: &Value, new: &mut Value) {
        if text(new, "/spec/taint/timeAdded").is_empty() {
            copy(old, new, &TIME_ADDED);
        }
        let is_same = |field: &str| old["spec"]["taint"][field] == new["spec"]["taint"][field];
        if is_same("timeAdded") && !is_same("effect") {
            set(new, &TIME_ADDED, context.now);
        }
    }

    fn validate(&self, object: &Value, causes: &mut Vec<Cause>) {
        let selector = &object["spec"]["deviceSelector"];
        if let Some(driver) = selector["driver"].as_str() {
            driver_name("spec.deviceSelector.driver", driver, causes);
        }
        if let Some(pool) = selector["pool"].as_str() {
            pool_name("spec.deviceSelector.pool", pool, causes);
        }
        if selector["device"].is_string() {
            dns_label("spec.deviceSelector.device", &selector["device"], causes);
        }
        taint("spec.taint", &object["spec"]["taint"], causes);
    }

    fn validate_status(&self, _: Context<'_>, _: &Value, new: &Value, causes: &mut Vec<Cause>) {
        if !list("status.conditions", &new["status"]["conditions"], CONDITIONS_MAX, causes).is_empty() {
            conditions::validate(new, causes);
        }
    }
}
