//! Job defaulting, selector generation and validation.
//!
//! Rules and messages follow upstream's `pkg/apis/batch/validation`.

use std::collections::BTreeSet;

use api::{selector::LabelSelector, status::Cause};
use serde_json::{Value, json};

use super::{
    NameRule,
    rules::{self, IMMUTABLE, immutable, items, non_negative, one_of, text},
};
use crate::{
    limits,
    tree::{copy, items_mut, set_default, take},
};

const UID_LABEL: &str = "batch.kubernetes.io/controller-uid";
const ACTIONS: &[&str] = &["Count", "FailIndex", "FailJob", "Ignore"];

pub(super) fn defaults(object: &mut Value) {
    let Some(spec) = object.get_mut("spec").filter(|s| s.is_object()) else { return };
    if spec.get("completions").is_none() && spec.get("parallelism").is_none() {
        set_default(spec, &["completions"], 1);
    }
    set_default(spec, &["parallelism"], 1);
    // With a per-index limit, the overall backoff limit defaults to unlimited.
    let backoff_limit = if spec.get("backoffLimitPerIndex").is_some() { i32::MAX } else { 6 };
    set_default(spec, &["backoffLimit"], backoff_limit);
    set_default(spec, &["suspend"], false);
    set_default(spec, &["manualSelector"], false);
    let replacement = if spec.get("podFailurePolicy").is_some() { "Failed" } else { "TerminatingOrFailed" };
    set_default(spec, &["podReplacementPolicy"], replacement);
    set_default(spec, &["completionMode"], "NonIndexed");
    policy_defaults(spec);
}

/// Applies the defaults shared with a CronJob's job template.
pub(super) fn policy_defaults(spec: &mut Value) {
    for rule in items_mut(spec, "/podFailurePolicy/rules") {
        for pattern in items_mut(rule, "/onPodConditions") {
            set_default(pattern, &["status"], "True");
        }
    }
}

/// Generates a selector based on the Job's UID, unless `manualSelector` is set.
pub(super) fn generate_selector(object: &mut Value) {
    if object.pointer("/spec/manualSelector") == Some(&Value::Bool(true)) {
        return;
    }
    let labels = generated_labels(object);
    for (key, value) in rules::entries(Some(&labels)) {
        set_default(object, &["spec", "template", "metadata", "labels", key], value.clone());
    }
    set_default(object, &["spec", "selector", "matchLabels", UID_LABEL], labels[UID_LABEL].clone());
}

fn generated_labels(object: &Value) -> Value {
    let (uid, name) = (api::meta::uid(object), api::meta::name(object));
    json!({UID_LABEL: uid, "controller-uid": uid, "batch.kubernetes.io/job-name": name, "job-name": name})
}

/// Validates the labels and pod hostnames derived from a Job's name.
pub(super) fn validate_names(object: &Value, causes: &mut Vec<Cause>) {
    let (spec, name) = (&object["spec"], api::meta::name(object));
    if let Some(last) = spec["completions"].as_i64().filter(|n| *n > 0 && spec["completionMode"] == "Indexed")
    {
        let host = format!("{name}-{}", last - 1);
        if !rules::name_faults(NameRule::Label, &host).is_empty() {
            let why = format!("will not able to create pod with invalid DNS label: {host}");
            causes.push(Cause::invalid("metadata.name", &name.into(), &why));
        }
    }
    if spec["manualSelector"] == true {
        return;
    }
    let (expected, labels) = (generated_labels(object), &spec["template"]["metadata"]["labels"]);
    for (key, value) in rules::entries(Some(&expected)).filter(|(key, value)| labels[*key] != **value) {
        let why = format!("must be '{}'", text(value, ""));
        causes.push(Cause::invalid(format!("spec.template.metadata.labels[{key}]"), &labels[key], &why));
    }
    if LabelSelector::from_object(&spec["selector"]).is_ok_and(|selector| !selector.matches_value(&expected))
    {
        causes.push(Cause::invalid("spec.selector", &spec["selector"], "`selector` not auto-generated"));
    }
}

/// Validates the Job spec at `path`, except for its selector and pod template.
pub(super) fn validate(path: &str, spec: &Value, causes: &mut Vec<Cause>) {
    const COUNTS: [&str; 7] = [
        "parallelism",
        "completions",
        "activeDeadlineSeconds",
        "backoffLimit",
        "ttlSecondsAfterFinished",
        "backoffLimitPerIndex",
        "maxFailedIndexes",
    ];
    for field in COUNTS {
        non_negative(&format!("{path}.{field}"), spec.get(field), causes);
    }
    if spec.get("maxFailedIndexes").is_some() && spec.get("backoffLimitPerIndex").is_none() {
        let why = "when maxFailedIndexes is specified";
        causes.push(Cause::required(format!("{path}.backoffLimitPerIndex"), why));
    }
    managed_by(&format!("{path}.managedBy"), spec.get("managedBy"), causes);
    one_of(&format!("{path}.completionMode"), spec.get("completionMode"), &["Indexed", "NonIndexed"], causes);
    if text(spec, "/completionMode") == "Indexed" {
        indexed(path, spec, causes);
    } else {
        for field in ["backoffLimitPerIndex", "maxFailedIndexes", "successPolicy"] {
            if let Some(value) = spec.get(field) {
                causes.push(Cause::invalid(
                    format!("{path}.{field}"),
                    value,
                    "requires indexed completion mode",
                ));
            }
        }
    }
    failure_policy(path, spec, causes);
    restart_policy(&format!("{path}.template.spec.restartPolicy"), spec, causes);
}

fn managed_by(path: &str, value: Option<&Value>, causes: &mut Vec<Cause>) {
    let Some(value) = value else { return };
    let name = value.as_str().unwrap_or("");
    if name.is_empty() {
        causes.push(Cause::required(path, ""));
        return;
    }
    rules::domain_prefixed_path(path, value, causes);
    if name.len() > limits::JOB_MANAGER_BYTES_MAX {
        causes.push(Cause::too_long(path, limits::JOB_MANAGER_BYTES_MAX));
    }
}

fn indexed(path: &str, spec: &Value, causes: &mut Vec<Cause>) {
    let number = |field: &str| spec.get(field).and_then(Value::as_i64);
    let (parallelism, failed) = (number("parallelism"), number("maxFailedIndexes"));
    let Some(completions) = number("completions") else {
        let why = "when completion mode is Indexed";
        causes.push(Cause::required(format!("{path}.completions"), why));
        return;
    };
    let mut at_most = |field: &str, value: Option<i64>, max: i64, why: String| {
        if let Some(value) = value.filter(|value| *value > max) {
            causes.push(Cause::invalid(format!("{path}.{field}"), &value.into(), &why));
        }
    };
    let (many, few) = (limits::JOB_INDEXES_MANY, limits::JOB_INDEXES_FEW);
    let why = format!("must be less than or equal to {many} when completion mode is Indexed");
    at_most("parallelism", parallelism, many, why);
    at_most("maxFailedIndexes", failed, completions, "must be less than or equal to completions".to_owned());
    at_most("maxFailedIndexes", failed, many, format!("must be less than or equal to {many}"));
    if completions > many && spec.get("backoffLimitPerIndex").is_some() {
        let why = format!(
            "must be less than or equal to {few} when completions are above {many} and used with backoff limit per index"
        );
        at_most("parallelism", parallelism, few, why.clone());
        at_most("maxFailedIndexes", failed, few, why);
        if failed.is_none() {
            let why = format!("must be specified when completions is above {many}");
            causes.push(Cause::required(format!("{path}.maxFailedIndexes"), &why));
        }
    }
    success_policy(&format!("{path}.successPolicy.rules"), spec, completions, causes);
}

fn success_policy(path: &str, spec: &Value, completions: i64, causes: &mut Vec<Cause>) {
    if spec.get("successPolicy").is_none() {
        return;
    }
    let rules: Vec<&Value> = items(spec.pointer("/successPolicy/rules")).collect();
    if rules.is_empty() {
        let why = "at least one rules must be specified when the successPolicy is specified";
        causes.push(Cause::required(path, why));
    } else if rules.len() > limits::JOB_RULES_MAX {
        causes.push(Cause::too_many(path, rules.len(), limits::JOB_RULES_MAX));
    }
    for (at, rule) in rules.into_iter().enumerate() {
        let (path, count) = (format!("{path}[{at}]"), rule.get("succeededCount"));
        let indexes = rule.get("succeededIndexes").and_then(Value::as_str);
        if count.is_none() && indexes.is_none() {
            let why = "at least one of succeededCount or succeededIndexes must be specified";
            causes.push(Cause::required(path.clone(), why));
        }
        let total = indexes.map(|text| count_indexes(text, completions));
        if let (Some(Err(why)), Some(text)) = (&total, indexes) {
            let why = format!("error parsing succeededIndexes: {why}");
            causes.push(Cause::invalid(format!("{path}.succeededIndexes"), &text.into(), &why));
        }
        if indexes.is_some_and(|text| text.len() > limits::JOB_INDEXES_BYTES_MAX) {
            causes.push(Cause::too_long(format!("{path}.succeededIndexes"), limits::JOB_INDEXES_BYTES_MAX));
        }
        let Some(count) = count else { continue };
        let path = format!("{path}.succeededCount");
        non_negative(&path, Some(count), causes);
        let bounds = [
            (Some(completions), "the number of specified completions"),
            (total.and_then(Result::ok), "the number of indexes in the specified succeededIndexes field"),
        ];
        for (max, what) in bounds {
            if let Some(max) = max.filter(|max| count.as_i64().is_some_and(|count| count > *max)) {
                let why = format!("must be less than or equal to {max} ({what})");
                causes.push(Cause::invalid(path.clone(), count, &why));
            }
        }
    }
}

/// Counts the indexes in a list such as `0-2,5`. They must be increasing and less than `completions`.
pub(super) fn count_indexes(text: &str, completions: i64) -> Result<i64, String> {
    let (mut total, mut last) = (0, -1);
    for part in text.split(',').filter(|_| !text.is_empty()) {
        let limits: Vec<&str> = part.split('-').collect();
        if limits.len() > 2 {
            return Err(format!(
                "the fragment {part:?} violates the requirement that an index interval can have at most two parts separated by '-'"
            ));
        }
        for (at, limit) in limits.iter().enumerate() {
            let index: i64 = limit
                .parse()
                .map_err(|_| format!("cannot convert string to integer for index: {limit:?}"))?;
            if index >= completions {
                return Err(format!("too large index: {limit:?}"));
            }
            if index <= last {
                return Err(format!("non-increasing order, previous: {last}, current: {index}"));
            }
            total += if at == 0 { 1 } else { index - last };
            last = index;
        }
    }
    Ok(total)
}

fn failure_policy(path: &str, spec: &Value, causes: &mut Vec<Cause>) {
    let replacement = format!("{path}.podReplacementPolicy");
    let Some(policy) = spec.get("podFailurePolicy") else {
        let words = ["Failed", "TerminatingOrFailed"];
        one_of(&replacement, spec.get("podReplacementPolicy"), &words, causes);
        return;
    };
    one_of(&replacement, spec.get("podReplacementPolicy"), &["Failed"], causes);
    let path = format!("{path}.podFailurePolicy.rules");
    let rules: Vec<&Value> = items(policy.get("rules")).collect();
    if rules.len() > limits::JOB_RULES_MAX {
        causes.push(Cause::too_many(path.clone(), rules.len(), limits::JOB_RULES_MAX));
    }
    for (at, rule) in rules.into_iter().enumerate() {
        failure_rule(&format!("{path}[{at}]"), spec, rule, causes);
    }
}

fn failure_rule(path: &str, spec: &Value, rule: &Value, causes: &mut Vec<Cause>) {
    let at = format!("{path}.action");
    match text(rule, "/action") {
        "" => causes.push(Cause::required(at, &format!("valid values: [{}]", quoted(ACTIONS)))),
        "FailIndex" if spec.get("backoffLimitPerIndex").is_none() => {
            let why = "requires the backoffLimitPerIndex to be set";
            causes.push(Cause::invalid(at, &"FailIndex".into(), why));
        }
        _ => one_of(&at, rule.get("action"), ACTIONS, causes),
    }
    let codes = rule.get("onExitCodes");
    let conditions: Vec<&Value> = items(rule.get("onPodConditions")).collect();
    let why = match (codes.is_some(), !conditions.is_empty()) {
        (true, true) => Some("specifying both OnExitCodes and OnPodConditions is not supported"),
        (false, false) => Some("specifying one of OnExitCodes and OnPodConditions is required"),
        (true, false) | (false, true) => None,
    };
    causes.extend(why.map(|why| Cause::invalid(path, rule, why)));
    if let Some(codes) = codes {
        exit_codes(&format!("{path}.onExitCodes"), spec, codes, causes);
    }
    if conditions.len() > limits::JOB_RULES_MAX {
        let path = format!("{path}.onPodConditions");
        causes.push(Cause::too_many(path, conditions.len(), limits::JOB_RULES_MAX));
    }
    for (at, pattern) in conditions.into_iter().enumerate() {
        let path = format!("{path}.onPodConditions[{at}]");
        one_of(&format!("{path}.status"), pattern.get("status"), &["False", "True", "Unknown"], causes);
    }
}

fn exit_codes(path: &str, spec: &Value, codes: &Value, causes: &mut Vec<Cause>) {
    let operator = text(codes, "/operator");
    if operator.is_empty() {
        let why = format!("valid values: [{}]", quoted(&["In", "NotIn"]));
        causes.push(Cause::required(format!("{path}.operator"), &why));
    } else {
        one_of(&format!("{path}.operator"), codes.get("operator"), &["In", "NotIn"], causes);
    }
    let template = spec.pointer("/template/spec").unwrap_or(&Value::Null);
    let containers = items(template.get("containers")).chain(items(template.get("initContainers")));
    let names: BTreeSet<&str> = containers.map(|c| text(c, "/name")).collect();
    if let Some(name) = codes.get("containerName")
        && !names.contains(name.as_str().unwrap_or(""))
    {
        let why = "must be one of the container or initContainer names in the pod template";
        causes.push(Cause::invalid(format!("{path}.containerName"), name, why));
    }
    let (path, list) = (format!("{path}.values"), codes.get("values").unwrap_or(&Value::Null));
    let values: Vec<i64> = items(Some(list)).filter_map(Value::as_i64).collect();
    if values.is_empty() {
        causes.push(Cause::invalid(path.clone(), list, "at least one value is required"));
    } else if values.len() > limits::JOB_EXIT_CODES_MAX {
        causes.push(Cause::too_many(path.clone(), values.len(), limits::JOB_EXIT_CODES_MAX));
    }
    let mut seen = BTreeSet::new();
    for (at, value) in values.iter().enumerate() {
        if operator == "In" && *value == 0 {
            let why = "must not be 0 for the In operator";
            causes.push(Cause::invalid(format!("{path}[{at}]"), &0.into(), why));
        }
        if !seen.insert(value) {
            causes.push(Cause::duplicate(format!("{path}[{at}]"), &(*value).into()));
        }
    }
    if !values.is_sorted() {
        causes.push(Cause::invalid(path, list, "must be ordered"));
    }
}

fn restart_policy(path: &str, spec: &Value, causes: &mut Vec<Cause>) {
    let value = spec.pointer("/template/spec/restartPolicy");
    match text(spec, "/template/spec/restartPolicy") {
        "" | "Always" => {
            causes.push(Cause::required(path, "valid values: \"OnFailure\", \"Never\""));
        }
        "OnFailure" if spec.get("podFailurePolicy").is_some() => {
            let why = "only \"Never\" is supported when podFailurePolicy is specified";
            causes.push(Cause::invalid(path, &"OnFailure".into(), why));
        }
        _ => one_of(path, value, &["OnFailure", "Never"], causes),
    }
}

fn quoted(words: &[&str]) -> String {
    words.iter().map(|word| format!("{word:?}")).collect::<Vec<_>>().join(" ")
}

/// Validates a Job update.
pub(super) fn validate_change(old: &Value, new: &Value, causes: &mut Vec<Cause>) {
    let number = |field: &str| new.pointer(field).and_then(Value::as_i64);
    if text(new, "/spec/completionMode") != "Indexed" {
        immutable("spec.completions", "/spec/completions", old, new, causes);
    } else if old.pointer("/spec/completions") != new.pointer("/spec/completions")
        && number("/spec/completions") != number("/spec/parallelism")
    {
        let value = new.pointer("/spec/completions").unwrap_or(&Value::Null);
        let why = "can only be modified in tandem with spec.parallelism";
        causes.push(Cause::invalid("spec.completions", value, why));
    }
    for field in ["completionMode", "podFailurePolicy", "backoffLimitPerIndex", "managedBy", "successPolicy"]
    {
        immutable(&format!("spec.{field}"), &format!("/spec/{field}"), old, new, causes);
    }
    template_change(old, new, causes);
}

/// Validates an update to a Job's pod template. The template is immutable, except for the scheduling
/// directives and resources of a suspended Job.
fn template_change(old: &Value, new: &Value, causes: &mut Vec<Cause>) {
    const DIRECTIVES: [&[&str]; 6] = [
        &["metadata", "annotations"],
        &["metadata", "labels"],
        &["spec", "affinity", "nodeAffinity"],
        &["spec", "nodeSelector"],
        &["spec", "schedulingGates"],
        &["spec", "tolerations"],
    ];
    let template = |object: &Value| object.pointer("/spec/template").cloned().unwrap_or_default();
    let (mut before, mut after) = (template(old), template(new));
    if is_idle(old) {
        for path in DIRECTIVES {
            copy(&after, &mut before, path);
        }
        for side in [&mut before, &mut after] {
            if side.pointer("/spec/affinity") == Some(&json!({})) {
                take(side, &["spec", "affinity"]);
            }
            for list in ["/spec/containers", "/spec/initContainers"] {
                items_mut(side, list).for_each(|container| _ = take(container, &["resources"]));
            }
        }
    }
    if before != after {
        let value = new.pointer("/spec/template").unwrap_or(&Value::Null);
        causes.push(Cause::invalid("spec.template", value, IMMUTABLE));
    }
}

/// Whether the Job is suspended and has no active pods.
fn is_idle(job: &Value) -> bool {
    let suspended = super::conditions::is_true(job, "Suspended");
    job.pointer("/spec/suspend") == Some(&Value::Bool(true))
        && (suspended || job.pointer("/status/startTime").is_none())
        && job.pointer("/status/active").and_then(Value::as_i64).unwrap_or(0) == 0
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the validation errors of a Job spec, with paths relative to the spec.
    fn faults(changes: Value) -> Vec<String> {
        let mut spec =
            json!({"template": {"spec": {"restartPolicy": "Never", "containers": [{"name": "main"}]}}});
        spec.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
        let mut job = json!({"metadata": {}, "spec": spec});
        defaults(&mut job);
        let mut causes = Vec::new();
        validate("spec", &job["spec"], &mut causes);
        causes.into_iter().map(|c| format!("{}: {}", c.field, c.message)).collect()
    }

    #[test]
    fn policies_follow_upstreams_rules() {
        let rule = |rule: Value| json!({"podFailurePolicy": {"rules": [rule]}});
        let indexed = |more: Value| {
            let mut spec = json!({"completionMode": "Indexed", "completions": 5});
            spec.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
            spec
        };
        let right = [
            json!({}),
            rule(json!({"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget"}]})),
            rule(
                json!({"action": "FailJob", "onExitCodes": {"containerName": "main", "operator": "In", "values": [1, 42]}}),
            ),
            indexed(json!({"backoffLimitPerIndex": 1, "maxFailedIndexes": 5})),
            indexed(
                json!({"successPolicy": {"rules": [{"succeededIndexes": "0,2-4", "succeededCount": 4}]}}),
            ),
            json!({"managedBy": "example.com/queue"}),
        ];
        for spec in right {
            assert_eq!(faults(spec.clone()), Vec::<String>::new(), "{spec}");
        }
        let wrong = [
            (rule(json!({"action": "Ignore"})), "spec.podFailurePolicy.rules[0]: Invalid value"),
            (
                rule(json!({"action": "FailIndex", "onExitCodes": {"operator": "In", "values": [1]}})),
                "spec.podFailurePolicy.rules[0].action: Invalid value: \"FailIndex\": requires the backoffLimitPerIndex",
            ),
            (
                rule(json!({"action": "Count", "onExitCodes": {"operator": "In", "values": [0]}})),
                "spec.podFailurePolicy.rules[0].onExitCodes.values[0]: Invalid value: 0: must not be 0",
            ),
            (
                json!({"backoffLimitPerIndex": 1}),
                "spec.backoffLimitPerIndex: Invalid value: 1: requires indexed",
            ),
            (indexed(json!({"maxFailedIndexes": 1})), "spec.backoffLimitPerIndex: Required value"),
            (
                indexed(json!({"successPolicy": {"rules": [{"succeededIndexes": "3,1"}]}})),
                "spec.successPolicy.rules[0].succeededIndexes: Invalid value: \"3,1\": error parsing succeededIndexes: non-increasing order",
            ),
            (
                indexed(json!({"successPolicy": {"rules": [{"succeededCount": 6}]}})),
                "spec.successPolicy.rules[0].succeededCount: Invalid value: 6: must be less than or equal to 5 (the number of specified",
            ),
            (json!({"managedBy": "queue"}), "spec.managedBy: Invalid value"),
            (
                json!({"template": {"spec": {"restartPolicy": "Always"}}}),
                "spec.template.spec.restartPolicy: Required value: valid values: \"OnFailure\", \"Never\"",
            ),
        ];
        for (spec, expect) in wrong {
            let found = faults(spec.clone());
            assert!(found.len() == 1 && found[0].starts_with(expect), "{spec}: {found:?}");
        }
    }

    #[test]
    fn a_suspended_job_allows_scheduling_and_resource_changes() {
        let job = |suspend: bool, template: Value, status: Value| json!({"spec": {"suspend": suspend, "template": {"spec": template}}, "status": status});
        let plain = json!({"containers": [{"name": "a", "image": "x"}]});
        let placed = json!({"containers": [{"name": "a", "image": "x", "resources": {"limits": {"cpu": 1}}}],
            "nodeSelector": {"disk": "ssd"}, "affinity": {"nodeAffinity": {}}});
        let other = json!({"containers": [{"name": "a", "image": "y"}]});
        let started = json!({"startTime": "2026-01-01T00:00:00Z", "active": 1});
        let cases = [
            (true, &placed, json!({}), 0),
            (true, &placed, started, 1),
            (true, &other, json!({}), 1),
            (false, &placed, json!({}), 1),
        ];
        for (suspend, template, status, expect) in cases {
            let (old, new) =
                (job(suspend, plain.clone(), status.clone()), job(suspend, template.clone(), status));
            let mut causes = Vec::new();
            validate_change(&old, &new, &mut causes);
            assert_eq!(causes.len(), expect, "{new}: {causes:?}");
        }
    }
}
