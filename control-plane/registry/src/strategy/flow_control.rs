//! FlowSchemas and PriorityLevelConfigurations.

use api::{meta, status::Cause};
use serde_json::Value;

use super::{
    Strategy,
    rules::{dns_label, dns_subdomain, items, one_of, text},
};
use crate::flow_control::{self, CATCH_ALL, EXEMPT};

const PRECEDENCE_MAX: i64 = 10_000;
/// An annotation that only a removed API version may carry.
const BETA_ANNOTATION: &str = "flowcontrol.k8s.io/v1beta3-preserve-zero-concurrency-shares";
const QUEUES_MAX: i64 = 10_000_000;
/// The number of flow hash bits available for shuffle sharding.
const HASH_BITS: f64 = 60.0;
const VERBS: [&str; 9] =
    ["create", "delete", "deletecollection", "get", "list", "patch", "proxy", "update", "watch"];

pub(crate) struct FlowSchema;

impl Strategy for FlowSchema {
    fn validate(&self, object: &Value, causes: &mut Vec<Cause>) {
        let (name, spec) = (meta::name(object), &object["spec"]);
        let precedence = &spec["matchingPrecedence"];
        let fault = match precedence.as_i64().unwrap_or(0) {
            ..=0 => Some("must be a positive value"),
            1 if name != EXEMPT => Some("only the schema named 'exempt' may have matchingPrecedence 1"),
            1..=PRECEDENCE_MAX => None,
            _ => Some("must not be greater than 10000"),
        };
        causes.extend(fault.map(|why| Cause::invalid("spec.matchingPrecedence", precedence, why)));
        let method = spec.pointer("/distinguisherMethod/type");
        one_of("spec.distinguisherMethod.type", method, &["ByNamespace", "ByUser"], causes);
        let path = "spec.priorityLevelConfiguration.name";
        match text(spec, "/priorityLevelConfiguration/name") {
            "" => causes.push(Cause::required(path, "must reference a priority level")),
            level => dns_subdomain(path, &level.into(), causes),
        }
        for (at, one) in items(spec.get("rules")).enumerate() {
            rule(&format!("spec.rules[{at}]"), one, causes);
        }
        if name == EXEMPT || name == CATCH_ALL {
            mandatory(object, &flow_control::flow_schemas(), causes);
        }
    }
}

fn mandatory(object: &Value, known: &[Value], causes: &mut Vec<Cause>) {
    let (name, spec) = (meta::name(object), &object["spec"]);
    if known.iter().any(|fixed| meta::name(fixed) == name && fixed["spec"] != *spec) {
        causes.push(Cause::invalid("spec", spec, &format!("spec of '{name}' must equal the fixed value")));
    }
}

fn rule(path: &str, rule: &Value, causes: &mut Vec<Cause>) {
    let is_empty = |of: &Value, field: &str| items(of.get(field)).next().is_none();
    if is_empty(rule, "subjects") {
        causes.push(Cause::required(format!("{path}.subjects"), "subjects must contain at least one value"));
    }
    for (at, one) in items(rule.get("subjects")).enumerate() {
        subject(&format!("{path}.subjects[{at}]"), one, causes);
    }
    if is_empty(rule, "resourceRules") && is_empty(rule, "nonResourceRules") {
        let why = "at least one of resourceRules and nonResourceRules has to be non-empty";
        causes.push(Cause::required(path, why));
    }
    for (at, one) in items(rule.get("resourceRules")).enumerate() {
        let path = format!("{path}.resourceRules[{at}]");
        verbs(&path, one, causes);
        for (field, what) in [("apiGroups", "api group"), ("resources", "resource")] {
            if is_empty(one, field) {
                let why = format!("resource rules must supply at least one {what}");
                causes.push(Cause::required(format!("{path}.{field}"), &why));
            }
            non_wildcard_items(&path, one, field, &format!("{what}s"), causes);
        }
        if is_empty(one, "namespaces") && one["clusterScope"] != true {
            let why = "resource rules that are not cluster scoped must supply at least one namespace";
            causes.push(Cause::required(format!("{path}.namespaces"), why));
        }
        for (at, namespace) in
            non_wildcard_items(&path, one, "namespaces", "namespaces", causes).iter().enumerate()
        {
            dns_label(&format!("{path}.namespaces[{at}]"), namespace, causes);
        }
    }
    for (at, one) in items(rule.get("nonResourceRules")).enumerate() {
        let path = format!("{path}.nonResourceRules[{at}]");
        verbs(&path, one, causes);
        if is_empty(one, "nonResourceURLs") {
            let why = "nonResourceURLs must contain at least one value";
            causes.push(Cause::required(format!("{path}.nonResourceURLs"), why));
        }
        for (at, url) in
            non_wildcard_items(&path, one, "nonResourceURLs", "non-resource URLs", causes).iter().enumerate()
        {
            let fault = url_fault(url.as_str().unwrap_or_default());
            causes.extend(fault.map(|why| Cause::invalid(format!("{path}.nonResourceURLs[{at}]"), url, why)));
        }
    }
}

/// Returns the items of the list `field`, or an empty slice if the list contains `*`. Reports an error if `*`
/// is not the only item.
fn non_wildcard_items<'a>(
    path: &str,
    rule: &'a Value,
    field: &str,
    what: &str,
    causes: &mut Vec<Cause>,
) -> &'a [Value] {
    let all = rule[field].as_array().map_or(&[][..], Vec::as_slice);
    if !all.iter().any(|item| item == "*") {
        return all;
    }
    if all.len() > 1 {
        let why = format!("if '*' is present, must not specify other {what}");
        causes.push(Cause::invalid(format!("{path}.{field}"), &rule[field], &why));
    }
    &[]
}

fn verbs(path: &str, rule: &Value, causes: &mut Vec<Cause>) {
    if items(rule.get("verbs")).next().is_none() {
        causes.push(Cause::required(format!("{path}.verbs"), "verbs must contain at least one value"));
    }
    let verbs = non_wildcard_items(path, rule, "verbs", "verbs", causes);
    if !verbs.iter().all(|verb| VERBS.iter().any(|known| verb == known)) {
        causes.push(Cause::not_supported(format!("{path}.verbs"), &rule["verbs"], &VERBS));
    }
}

fn url_fault(url: &str) -> Option<&'static str> {
    Some(match url {
        "" => "must not be empty",
        _ if !url.starts_with('/') => "must start with slash",
        _ if url.contains(' ') => "must not contain white-space",
        _ if url.contains("//") => "must not contain double slash",
        _ if url.strip_suffix("/*").unwrap_or(url).contains('*') => "wildcard can only do suffix matching",
        _ => return None,
    })
}

fn subject(path: &str, subject: &Value, causes: &mut Vec<Cause>) {
    const KINDS: [(&str, &str); 3] =
        [("Group", "group"), ("ServiceAccount", "serviceAccount"), ("User", "user")];
    let (declared, known) = (text(subject, "/kind"), KINDS.map(|(kind, _)| kind));
    if !known.contains(&declared) {
        return causes.push(Cause::not_supported(format!("{path}.kind"), &declared.into(), &known));
    }
    for (kind, field) in KINDS {
        let (path, value) = (format!("{path}.{field}"), &subject[field]);
        match (kind == declared, value.is_object()) {
            (true, false) => {
                causes.push(Cause::required(
                    path,
                    &format!("{field} is required when subject kind is '{kind}'"),
                ));
            }
            (false, true) => {
                let why = format!("{field} is forbidden when subject kind is not '{kind}'");
                causes.push(Cause::forbidden(path, &why));
            }
            (true, true) => {
                if text(value, "/name").is_empty() {
                    causes.push(Cause::required(format!("{path}.name"), ""));
                }
                if kind == "ServiceAccount" {
                    dns_label(&format!("{path}.namespace"), &value["namespace"], causes);
                }
            }
            (false, false) => {}
        }
    }
}

pub(crate) struct PriorityLevel;

impl Strategy for PriorityLevel {
    fn validate(&self, object: &Value, causes: &mut Vec<Cause>) {
        let (name, spec) = (meta::name(object), &object["spec"]);
        if meta::annotation(object, BETA_ANNOTATION).is_some() {
            let why = format!("annotation '{BETA_ANNOTATION}' is forbidden");
            causes.push(Cause::forbidden("metadata.annotations", &why));
        }
        let kind = text(spec, "/type");
        if (name == EXEMPT) != (kind == "Exempt") {
            let why = "must be 'Exempt' if and only if `name` is 'exempt'";
            causes.push(Cause::invalid("spec.type", &kind.into(), why));
        }
        one_of("spec.type", Some(&kind.into()), &["Exempt", "Limited"], causes);
        match (kind, spec["limited"].is_object()) {
            ("Exempt", true) => {
                causes.push(Cause::forbidden("spec.limited", "must be nil if the type is not Limited"));
            }
            ("Limited", false) => {
                causes.push(Cause::required("spec.limited", "must not be empty when type is Limited"));
            }
            ("Limited", true) => limit_response(&spec["limited"]["limitResponse"], causes),
            _ => {}
        }
        if kind == "Limited" && spec["exempt"].is_object() {
            causes.push(Cause::forbidden("spec.exempt", "must be nil if the type is Limited"));
        }
        for part in ["exempt", "limited"] {
            for (field, max, why) in [
                ("nominalConcurrencyShares", i64::MAX, "must be a non-negative integer"),
                ("lendablePercent", 100, "must be between 0 and 100, inclusive"),
                ("borrowingLimitPercent", i64::MAX, "if specified, must be a non-negative integer"),
            ] {
                let value = &spec[part][field];
                if value.as_i64().is_some_and(|number| !(0..=max).contains(&number)) {
                    causes.push(Cause::invalid(format!("spec.{part}.{field}"), value, why));
                }
            }
        }
        // Compare only `catch-all` with its mandatory spec. For the `exempt` priority level, the checks above
        // already cover every field that must not change.
        if name == CATCH_ALL {
            mandatory(object, &flow_control::priority_levels(), causes);
        }
    }
}

fn limit_response(response: &Value, causes: &mut Vec<Cause>) {
    const PATH: &str = "spec.limited.limitResponse";
    let kind = text(response, "/type");
    one_of(&format!("{PATH}.type"), Some(&kind.into()), &["Queue", "Reject"], causes);
    let path = format!("{PATH}.queuing");
    match (kind, response["queuing"].is_object()) {
        ("Reject", true) => {
            causes.push(Cause::forbidden(path, "must be nil if limited.limitResponse.type is not Limited"));
        }
        ("Queue", false) => {
            causes.push(Cause::required(path, "must not be empty if limited.limitResponse.type is Limited"));
        }
        ("Queue", true) => queuing(&path, &response["queuing"], causes),
        _ => {}
    }
}

fn queuing(path: &str, queuing: &Value, causes: &mut Vec<Cause>) {
    let number = |field: &str| queuing[field].as_i64().unwrap_or(0);
    let mut wrong = |field: &str, why: &str| {
        causes.push(Cause::invalid(format!("{path}.{field}"), &number(field).into(), why));
    };
    for field in ["queueLengthLimit", "queues", "handSize"].into_iter().filter(|field| number(field) <= 0) {
        wrong(field, "must be positive");
    }
    let (queues, hand) = (number("queues"), number("handSize"));
    if queues > QUEUES_MAX {
        wrong("queues", &format!("must not be greater than {QUEUES_MAX}"));
    }
    if hand > queues {
        wrong("handSize", &format!("should not be greater than queues ({queues})"));
    } else if hand > 0 && ((queues as f64).log2() * hand as f64).ceil() > HASH_BITS {
        let why = format!(
            "required entropy bits of deckSize {queues} and handSize {hand} should not be greater than {HASH_BITS}"
        );
        wrong("handSize", &why);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Replaces one field of the named default FlowSchema or PriorityLevelConfiguration, and returns the
    /// field paths that then fail validation.
    fn faults(
        strategy: &dyn Strategy,
        all: &[Value],
        name: &str,
        pointer: &str,
        value: Value,
    ) -> Vec<String> {
        let mut object = all.iter().find(|object| meta::name(object) == name).unwrap().clone();
        let mut causes = Vec::new();
        strategy.validate(&object, &mut causes);
        assert!(causes.is_empty(), "{causes:?}");
        *object.pointer_mut(pointer).unwrap() = value;
        strategy.validate(&object, &mut causes);
        causes.into_iter().map(|cause| cause.field).collect()
    }

    #[test]
    fn wrong_schemas_are_refused() {
        let all = flow_control::flow_schemas();
        for (name, pointer, value, field) in [
            ("probes", "/spec/matchingPrecedence", json!(1), "spec.matchingPrecedence"),
            ("probes", "/spec/matchingPrecedence", json!(10_001), "spec.matchingPrecedence"),
            ("probes", "/spec/rules/0/subjects", json!([]), "spec.rules[0].subjects"),
            ("probes", "/spec/rules/0/subjects/0", json!({"kind": "User"}), "spec.rules[0].subjects[0].user"),
            (
                "probes",
                "/spec/rules/0/nonResourceRules/0/nonResourceURLs/1",
                json!("/a*"),
                "spec.rules[0].nonResourceRules[0].nonResourceURLs[1]",
            ),
            (
                "system-nodes",
                "/spec/rules/0/resourceRules/0/verbs",
                json!(["*", "get"]),
                "spec.rules[0].resourceRules[0].verbs",
            ),
            (
                "system-node-high",
                "/spec/rules/0/resourceRules/1/namespaces",
                json!([]),
                "spec.rules[0].resourceRules[1].namespaces",
            ),
            (CATCH_ALL, "/spec/matchingPrecedence", json!(9000), "spec"),
        ] {
            assert_eq!(faults(&FlowSchema, &all, name, pointer, value), [field]);
        }
    }

    #[test]
    fn wrong_levels_are_refused() {
        let all = flow_control::priority_levels();
        let hand = "spec.limited.limitResponse.queuing.handSize";
        for (name, pointer, value, field) in [
            ("system", "/spec", json!({"type": "Exempt"}), "spec.type"),
            ("system", "/spec/limited/lendablePercent", json!(101), "spec.limited.lendablePercent"),
            (
                "system",
                "/spec/limited/limitResponse/type",
                json!("Reject"),
                "spec.limited.limitResponse.queuing",
            ),
            ("system", "/spec/limited/limitResponse/queuing/handSize", json!(65), hand),
            ("system", "/spec/limited/limitResponse/queuing/handSize", json!(11), hand),
            (CATCH_ALL, "/spec/limited/nominalConcurrencyShares", json!(0), "spec"),
        ] {
            assert_eq!(faults(&PriorityLevel, &all, name, pointer, value), [field]);
        }
        assert!(faults(&PriorityLevel, &all, EXEMPT, "/spec/exempt/lendablePercent", json!(50)).is_empty());
    }
}
