//! Strategies for kinds that need only a few lines each.

use api::status::Cause;
use serde_json::{Value, json};

use super::{
    Context, NameRule, Strategy,
    rules::{self, immutable, non_negative, one_of},
    workload::{at_most_100_percent, int_or_percent},
};
use crate::tree::{items_mut, set, set_default, take};

pub(crate) struct ControllerRevision;

impl Strategy for ControllerRevision {
    fn defaults(&self, object: &mut Value) {
        set_default(object, &["revision"], 0);
    }

    fn validate_update(&self, old: &Value, new: &Value, causes: &mut Vec<Cause>) {
        immutable("data", "/data", old, new, causes);
    }
}

pub(crate) struct Lease;

/// The fields for coordinated leader election, which Kubernetes disables by default.
const COORDINATION_FIELDS: [&str; 2] = ["preferredHolder", "strategy"];

impl Strategy for Lease {
    fn prepare_create(&self, context: Context<'_>, object: &mut Value) {
        self.prepare_update(context, &Value::Null, object);
    }

    fn prepare_update(&self, _: Context<'_>, old: &Value, new: &mut Value) {
        for field in COORDINATION_FIELDS {
            if old["spec"][field].is_null() {
                take(new, &["spec", field]);
            }
        }
    }

    fn validate(&self, object: &Value, causes: &mut Vec<Cause>) {
        if let Some(seconds) = object.pointer("/spec/leaseDurationSeconds")
            && seconds.as_i64().is_none_or(|s| s <= 0)
        {
            causes.push(Cause::invalid("spec.leaseDurationSeconds", seconds, "must be greater than 0"));
        }
        non_negative("spec.leaseTransitions", object.pointer("/spec/leaseTransitions"), causes);
    }
}

pub(crate) struct PriorityClass;

impl Strategy for PriorityClass {
    fn defaults(&self, object: &mut Value) {
        set_default(object, &["preemptionPolicy"], "PreemptLowerPriority");
    }

    fn validate(&self, object: &Value, causes: &mut Vec<Cause>) {
        const USER_MAX: i64 = 1_000_000_000;
        let name = api::meta::name(object);
        let value = object.get("value").and_then(Value::as_i64).unwrap_or(0);
        if name.starts_with("system-") {
            if !matches!(
                (name, value),
                ("system-node-critical", 2_000_001_000) | ("system-cluster-critical", 2_000_000_000)
            ) {
                let why = "priority class names with 'system-' prefix are reserved for system use only. error: system priority class is not known";
                causes.push(Cause::forbidden("metadata.name", why));
            }
        } else if value > USER_MAX {
            let why = format!("maximum allowed value of a user defined priority is {USER_MAX}");
            causes.push(Cause::forbidden("value", &why));
        }
        one_of(
            "preemptionPolicy",
            object.get("preemptionPolicy"),
            &["Never", "PreemptLowerPriority"],
            causes,
        );
    }

    /// As upstream, an update may still make a system class the default.
    fn validate_create(&self, object: &Value, causes: &mut Vec<Cause>) {
        if api::meta::name(object).starts_with("system-") && object["globalDefault"] == true {
            causes.push(Cause::forbidden(
                "metadata.name",
                "a system priority class cannot be created with globalDefault",
            ));
        }
    }

    fn validate_update(&self, old: &Value, new: &Value, causes: &mut Vec<Cause>) {
        if old.get("value") != new.get("value") {
            causes.push(Cause::forbidden("value", "may not be changed in an update."));
        }
        immutable("preemptionPolicy", "/preemptionPolicy", old, new, causes);
    }
}

pub(crate) struct DisruptionBudget;

impl Strategy for DisruptionBudget {
    /// `policy/v1beta1` used a reserved label to express an empty selector. It is valid only on its own.
    fn defaults(&self, object: &mut Value) {
        const RESERVED: &str = "pdb.kubernetes.io/deprecated-v1beta1-empty-selector-match";
        let Some(selector) = object.pointer_mut("/spec/selector") else { return };
        if *selector != json!({"matchExpressions": [{"key": RESERVED, "operator": "Exists"}]})
            && let Some(Value::Array(terms)) = selector.get_mut("matchExpressions")
        {
            terms.retain(|term| term["key"] != RESERVED);
            if terms.is_empty() {
                crate::tree::take(selector, &["matchExpressions"]);
            }
        }
    }

    fn name_rule(&self) -> NameRule {
        NameRule::Path
    }

    fn prepare_create(&self, _: Context<'_>, object: &mut Value) {
        set(
            object,
            &["status"],
            json!({"disruptionsAllowed": 0, "currentHealthy": 0, "desiredHealthy": 0, "expectedPods": 0}),
        );
    }

    fn validate(&self, object: &Value, causes: &mut Vec<Cause>) {
        let (available, unavailable) =
            (object.pointer("/spec/minAvailable"), object.pointer("/spec/maxUnavailable"));
        if available.is_some() && unavailable.is_some() {
            let why = "minAvailable and maxUnavailable cannot be both set";
            causes.push(Cause::invalid("spec", object.get("spec").unwrap_or(&Value::Null), why));
        }
        for (path, value) in [("spec.minAvailable", available), ("spec.maxUnavailable", unavailable)] {
            int_or_percent(path, value, causes);
            at_most_100_percent(path, value, causes);
        }
        rules::selector("spec.selector", object.pointer("/spec/selector"), causes);
        let policy = object.pointer("/spec/unhealthyPodEvictionPolicy");
        one_of("spec.unhealthyPodEvictionPolicy", policy, &["AlwaysAllow", "IfHealthyBudget"], causes);
    }
}

pub(crate) struct ServiceAccount;

impl Strategy for ServiceAccount {
    /// Keeps only the `name` of each Secret reference, because the Secrets are in the account's own
    /// namespace.
    fn defaults(&self, object: &mut Value) {
        for secret in items_mut(object, "/secrets").filter_map(Value::as_object_mut) {
            secret.retain(|field, _| field == "name");
        }
    }

    fn warnings(&self, old: Option<&Value>, new: &Value) -> Vec<String> {
        let key = api::identity::ENFORCE_MOUNTABLE_SECRETS;
        let has_key = |account: &Value| api::meta::annotation(account, key).is_some();
        let why = "deprecated in v1.32+; prefer separate namespaces to isolate access to mounted secrets";
        Vec::from_iter(
            (has_key(new) && !old.is_some_and(has_key))
                .then(|| format!("metadata.annotations[{key}]: {why}")),
        )
    }
}

pub(crate) struct IpAddress;

impl Strategy for IpAddress {
    fn name_rule(&self) -> NameRule {
        NameRule::Address
    }

    fn validate(&self, object: &Value, causes: &mut Vec<Cause>) {
        if object.pointer("/spec/parentRef").is_none() {
            causes.push(Cause::required("spec.parentRef", ""));
        }
    }

    fn validate_update(&self, old: &Value, new: &Value, causes: &mut Vec<Cause>) {
        // Compare `parentRef` field by field, treating empty and absent as equal. The Service IP allocator
        // stores an empty `group`, which all other writes omit.
        let is_same = |field: &&str| {
            rules::same(old["spec"]["parentRef"].get(field), new["spec"]["parentRef"].get(field))
        };
        if !["group", "resource", "namespace", "name"].iter().all(is_same) {
            immutable("spec.parentRef", "/spec/parentRef", old, new, causes);
        }
    }
}

pub(crate) struct ApiService;

impl Strategy for ApiService {
    fn name_rule(&self) -> NameRule {
        NameRule::Path
    }

    fn defaults(&self, object: &mut Value) {
        if object.pointer("/spec/service").is_some_and(Value::is_object) {
            set_default(object, &["spec", "service", "port"], 443);
        }
    }

    fn prepare_create(&self, context: Context<'_>, object: &mut Value) {
        // Local APIServices are always available and need no health check.
        if object.pointer("/spec/service").is_none() {
            let local = json!({"type": "Available", "status": "True", "reason": "Local",
                "message": "Local APIServices are always available", "lastTransitionTime": context.now});
            set(object, &["status", "conditions"], json!([local]));
        }
    }
}
