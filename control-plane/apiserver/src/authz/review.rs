//! Access reviews, used by `kubectl auth can-i` and by webhooks and node agents that check other users'
//! permissions.

use std::collections::HashSet;

use api::{
    Status, names,
    pointer::{items, text},
    selector::{self, FieldSelector, LabelSelector},
    status::Cause,
};
use registry::Caller;
use serde_json::{Value, json};

use super::{
    Authorizer, Decision,
    chain::Step,
    escalation::wildcard_rules,
    rbac::{Policy, Rule},
};
use crate::{
    authn::{Identity, MASTERS, review::strings},
    request::Attributes,
};

/// kube-apiserver ignores the other fields in an access review.
const FORBIDDEN_METADATA: [&str; 8] = [
    "name",
    "generateName",
    "resourceVersion",
    "generation",
    "labels",
    "annotations",
    "ownerReferences",
    "finalizers",
];

/// Evaluates a SelfSubjectAccessReview.
pub async fn for_self(authorizer: &Authorizer, requester: &Identity, body: Value) -> Result<Value, Status> {
    decide(authorizer, requester, body).await
}

/// Evaluates a SubjectAccessReview, or a LocalSubjectAccessReview restricted to the namespace `local`.
pub async fn for_subject(authorizer: &Authorizer, body: Value, local: Option<&str>) -> Result<Value, Status> {
    let spec = body.get("spec").cloned().unwrap_or_default();
    let texts = |field: &str| strings(spec.get(field));
    let text = |field: &str| spec.get(field).and_then(Value::as_str).unwrap_or_default().to_owned();
    let (user, groups) = (text("user"), texts("groups"));
    if user.is_empty() && groups.is_empty() {
        return Err(invalid(
            &body,
            Cause::required("spec.user", "at least one of user or group must be specified"),
        ));
    }
    if let Some(namespace) = local {
        let requested =
            spec.pointer("/resourceAttributes/namespace").and_then(Value::as_str).unwrap_or_default();
        if requested != namespace {
            let why = "must match metadata.namespace";
            return Err(invalid(
                &body,
                Cause::invalid("spec.resourceAttributes.namespace", &requested.into(), why),
            ));
        }
    }
    let extra = spec.get("extra").cloned().and_then(|extra| api::json::from_value(extra).ok());
    let caller =
        Caller { user, uid: text("uid"), groups, extra: extra.unwrap_or_default(), ..Caller::default() };
    let subject = Identity { caller };
    decide(authorizer, &subject, body).await
}

async fn decide(authorizer: &Authorizer, subject: &Identity, mut body: Value) -> Result<Value, Status> {
    let what = attributes(&body)?;
    if let Some(cause) = validate_review(&body) {
        return Err(invalid(&body, cause));
    }
    let mut errors = Vec::new();
    body["status"] = match authorizer.authorize(subject, &what).await {
        Decision::Allow(why) if why.is_empty() => json!({"allowed": true}),
        Decision::Allow(why) => json!({"allowed": true, "reason": why}),
        Decision::NoOpinion(why) if why.is_empty() => json!({"allowed": false}),
        Decision::NoOpinion(why) => json!({"allowed": false, "reason": why}),
        Decision::Deny(why) | Decision::Departed(why) => {
            json!({"allowed": false, "denied": true, "reason": why})
        }
        Decision::Failed(why) => {
            errors.push(why);
            json!({"allowed": false})
        }
        Decision::DeniedOnError(why) => {
            errors.push(why);
            json!({"allowed": false, "denied": true})
        }
    };
    errors.extend([FIELDS, LABELS].iter().filter_map(|of| of.text(&body["spec"]["resourceAttributes"]).1));
    if !errors.is_empty() {
        body["status"]["evaluationError"] = errors.join("; ").into();
    }
    Ok(body)
}

/// Checks the metadata and the selectors.
fn validate_review(body: &Value) -> Option<Cause> {
    let is_set = |value: &Value| ![Value::Null, json!(0), json!(""), json!([]), json!({})].contains(value);
    if FORBIDDEN_METADATA.iter().any(|field| is_set(&body["metadata"][field])) {
        return Some(Cause::invalid("metadata", &body["metadata"], "must be empty"));
    }
    ["fieldSelector", "labelSelector"].into_iter().find_map(|field| {
        let selector = body["spec"]["resourceAttributes"].get(field).filter(|value| !value.is_null())?;
        let (path, raw) = (format!("spec.resourceAttributes.{field}"), &selector["rawSelector"]);
        match (is_set(raw), is_set(&selector["requirements"])) {
            (true, true) => {
                let why = "may not specified at the same time as requirements";
                Some(Cause::invalid(format!("{path}.rawSelector"), raw, why))
            }
            (false, false) => {
                let why = format!("when {path} is specified, requirements or rawSelector is required");
                Some(Cause::required(format!("{path}.requirements"), &why))
            }
            _ => selector["requirements"].as_array()?.iter().enumerate().find_map(|(at, requirement)| {
                validate_requirement(
                    &format!("{path}.requirements[{at}]"),
                    requirement,
                    field == "labelSelector",
                )
            }),
        }
    })
}

/// Checks a selector requirement. An unknown operator is allowed, because it may come from a newer client.
fn validate_requirement(path: &str, requirement: &Value, is_label: bool) -> Option<Cause> {
    let (key, values) = (text(requirement, "/key"), strings(requirement.get("values")));
    match (text(requirement, "/operator"), values.is_empty()) {
        ("In" | "NotIn", true) => {
            let why = "must be specified when `operator` is 'In' or 'NotIn'";
            Some(Cause::required(format!("{path}.values"), why))
        }
        ("Exists" | "DoesNotExist", false) => {
            let why = "may not be specified when `operator` is 'Exists' or 'DoesNotExist'";
            Some(Cause::forbidden(format!("{path}.values"), why))
        }
        _ if !is_label => key.is_empty().then(|| Cause::required(format!("{path}.key"), "must be specified")),
        _ => match names::qualified_name_errors(key).first() {
            Some(why) => Some(Cause::invalid(format!("{path}.key"), &key.into(), why)),
            None => values.iter().enumerate().find_map(|(at, value)| {
                let why = names::label_value_errors(value).into_iter().next()?;
                Some(Cause::invalid(format!("{path}.values[{at}]"), &value.as_str().into(), why))
            }),
        },
    }
}

fn attributes(body: &Value) -> Result<Attributes, Status> {
    let resource = body.pointer("/spec/resourceAttributes").filter(|v| !v.is_null());
    let path = body.pointer("/spec/nonResourceAttributes").filter(|v| !v.is_null());
    let text = |of: &Value, field: &str| of.get(field).and_then(Value::as_str).unwrap_or_default().to_owned();
    match (resource, path) {
        (Some(r), None) => Ok(Attributes {
            verb: text(r, "verb"),
            group: text(r, "group"),
            version: Some(text(r, "version")).filter(|given| !given.is_empty()).unwrap_or_else(|| "*".into()),
            resource: text(r, "resource"),
            subresource: text(r, "subresource"),
            namespace: text(r, "namespace"),
            name: text(r, "name"),
            field_selector: FIELDS.text(r).0,
            label_selector: LABELS.text(r).0,
            requirements: [FIELDS, LABELS].iter().filter_map(|of| of.requirements(r)).collect(),
            ..Attributes::default()
        }),
        (None, Some(p)) => {
            Ok(Attributes { verb: text(p, "verb"), path: text(p, "path"), ..Attributes::default() })
        }
        _ => {
            let why = "exactly one of nonResourceAttributes or resourceAttributes must be specified";
            Err(invalid(body, Cause::invalid("spec.resourceAttributes", &Value::Null, why)))
        }
    }
}

/// A selector in the resource attributes of a review.
struct Selector {
    field: &'static str,
    is_valid: fn(&str) -> bool,
    /// Converts a requirement to text, if a request could express it.
    term: fn(&Value) -> Option<String>,
}

const FIELDS: Selector =
    Selector { field: "fieldSelector", is_valid: |raw| FieldSelector::parse(raw).is_ok(), term: field_term };
const LABELS: Selector =
    Selector { field: "labelSelector", is_valid: |raw| LabelSelector::parse(raw).is_ok(), term: label_term };

impl Selector {
    /// Returns the selector's field name and its valid requirements, if it lists any.
    fn requirements(&self, attributes: &Value) -> Option<(&'static str, Value)> {
        let listed = items(&attributes[self.field], "/requirements");
        let valid: Vec<Value> = listed.filter(|one| (self.term)(one).is_some()).cloned().collect();
        (!valid.is_empty()).then_some((self.field, Value::Array(valid)))
    }

    /// Returns the selector as text, and an evaluation error if parts of it are dropped. Dropping them can
    /// only widen the access that is checked.
    fn text(&self, attributes: &Value) -> (String, Option<String>) {
        let given = &attributes[self.field];
        let terms: Vec<Option<String>> = match text(given, "/rawSelector") {
            "" => items(given, "/requirements").map(self.term).collect(),
            raw => vec![(self.is_valid)(raw).then(|| raw.to_owned())],
        };
        let kept: Vec<&str> = terms.iter().flatten().map(String::as_str).collect();
        let error = (kept.len() < terms.len()).then(|| {
            let extent = if kept.is_empty() { "" } else { "partially " };
            format!("spec.resourceAttributes.{} {extent}ignored due to parse error", self.field)
        });
        (kept.join(","), error)
    }
}

fn field_term(requirement: &Value) -> Option<String> {
    let key = requirement["key"].as_str().filter(|key| !key.contains(['\\', ',', '=', '!']))?;
    let operator = match requirement["operator"].as_str()? {
        "In" => "=",
        "NotIn" => "!=",
        _ => return None,
    };
    let [Value::String(value)] = requirement["values"].as_array()?.as_slice() else { return None };
    let value = value.replace('\\', r"\\").replace(',', r"\,").replace('=', r"\=");
    Some(format!("{key}{operator}{value}"))
}

fn label_term(requirement: &Value) -> Option<String> {
    let mut requirement = requirement.clone();
    // The text lists the values in order.
    if let Some(values) = requirement.get_mut("values").and_then(Value::as_array_mut) {
        values.sort_by(|a, b| a.as_str().cmp(&b.as_str()));
    }
    let object = json!({"matchExpressions": [requirement]});
    let text = selector::selector_text(&object);
    (LabelSelector::parse(&text).ok()? == LabelSelector::from_object(&object).ok()?).then_some(text)
}

fn invalid(body: &Value, cause: Cause) -> Status {
    let kind = body.get("kind").and_then(Value::as_str).unwrap_or_default();
    Status::invalid("authorization.k8s.io", kind, "", vec![cause])
}

/// Evaluates a SelfSubjectRulesReview.
pub fn rules(authorizer: &Authorizer, requester: &Identity, mut body: Value) -> Result<Value, Status> {
    let namespace = body.pointer("/spec/namespace").and_then(Value::as_str).unwrap_or_default().to_owned();
    if namespace.is_empty() {
        return Err(Status::bad_request("no namespace on request"));
    }
    let chain = authorizer.chain.load_full();
    body["status"] = authorizer.read(|policy| rules_status(&chain.0, policy, requester, &namespace));
    Ok(body)
}

/// Collects the rules of each authorizer in the chain, and the reasons why some are missing.
fn rules_status(steps: &[Step], policy: &Policy, requester: &Identity, namespace: &str) -> Value {
    let (mut rules, mut errors, mut is_incomplete) = (Vec::new(), Vec::new(), false);
    for step in steps {
        match step {
            Step::Rbac => {
                rules.extend(policy.rules_for(&requester.caller, namespace));
                errors.extend(policy.missing_roles(&requester.caller, namespace));
            }
            Step::AlwaysAllow => rules.extend(wildcard_rules()),
            Step::AlwaysDeny => {}
            Step::Node if requester.node().is_none() => {}
            Step::Node | Step::Webhook(_) => {
                is_incomplete = true;
                errors.push("the Node and webhook authorizers cannot list their rules".to_owned());
            }
        }
    }
    if requester.is_in(MASTERS) {
        rules.extend(wildcard_rules());
    }
    // An aggregated role has its rules twice: as stored, and as collected by the authorizer.
    let mut seen = HashSet::new();
    rules.retain(|rule| seen.insert(rule.clone()));
    let (paths, resources): (Vec<Rule>, Vec<Rule>) =
        rules.into_iter().partition(|r| !r.non_resource_urls.is_empty());
    let mut status =
        json!({"resourceRules": resources, "nonResourceRules": paths, "incomplete": is_incomplete});
    errors.dedup();
    if !errors.is_empty() {
        status["evaluationError"] = errors.join("; ").into();
    }
    status
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rules_review_follows_the_authorizer_chain() {
        let node = Identity::new("system:node:n1", &["system:nodes"]);
        for (step, rules, is_incomplete) in
            [(Step::AlwaysAllow, 1, false), (Step::AlwaysDeny, 0, false), (Step::Node, 0, true)]
        {
            let status = rules_status(&[step], &Policy::default(), &node, "default");
            assert_eq!(items(&status, "/resourceRules").count(), rules);
            assert_eq!(status["incomplete"], is_incomplete);
            assert_eq!(status["evaluationError"].is_string(), is_incomplete);
        }
    }
}
