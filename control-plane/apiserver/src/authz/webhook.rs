//! The webhook authorizer. Sends a SubjectAccessReview to the webhook and caches the decision.

use std::{
    collections::BTreeSet,
    sync::Arc,
    time::{Duration, Instant},
};

use api::selector::{FieldSelector, LabelSelector, Operator};
use bytes::Bytes;
use expressions::{Bindings, Budget, Expression, Type};
use serde::Deserialize;
use serde_json::{Value, json};

use super::Decision;
use crate::{
    authn::Identity,
    limits,
    request::Attributes,
    webhook::{cache::Cache, kubeconfig::Endpoint},
};

/// The validated configuration of an authorization webhook.
pub(super) struct Settings {
    pub(super) name: String,
    pub(super) timeout: Duration,
    pub(super) authorized_ttl: Duration,
    pub(super) unauthorized_ttl: Duration,
    /// Whether reviews are sent as `v1beta1` instead of `v1`.
    pub(super) is_beta: bool,
    pub(super) denies_on_failure: bool,
    /// Match conditions. The webhook is called only if all are true.
    pub(super) conditions: Vec<Expression>,
}

/// An authorization webhook client with a decision cache.
pub(super) struct Webhook {
    settings: Settings,
    endpoint: Arc<Endpoint>,
    responses: Cache<Decision, String>,
}

/// The `status` of a SubjectAccessReview.
#[derive(Default, Deserialize)]
#[serde(default)]
struct ReviewStatus {
    allowed: bool,
    denied: bool,
    reason: Option<String>,
}

impl Webhook {
    pub(super) fn new(settings: Settings, endpoint: Endpoint) -> Self {
        let endpoint = Arc::new(endpoint.with_timeout(settings.timeout));
        Self { settings, endpoint, responses: Cache::new(limits::REVIEW_CACHE_ENTRIES_MAX) }
    }

    /// Whether a failure denies the request without consulting later authorizers.
    pub(super) fn denies_on_failure(&self) -> bool {
        self.settings.denies_on_failure
    }

    /// Returns the webhook's decision. Fails if the call or a match condition fails.
    pub(super) async fn authorize(
        &self,
        requester: &Identity,
        what: &Attributes,
    ) -> Result<Decision, String> {
        let Settings { name, authorized_ttl, unauthorized_ttl, is_beta, conditions, .. } = &self.settings;
        let failed = |why: String| {
            tracing::warn!(name, why, "authorization webhook failed");
            format!("authorization webhook {name:?}: {why}")
        };
        let mut spec = spec(requester, what);
        if !matches(conditions, &spec).map_err(failed)? {
            return Ok(Decision::NoOpinion(String::new()));
        }
        remove_empty_fields(&mut spec);
        if *is_beta && let Some(groups) = spec.as_object_mut().and_then(|spec| spec.remove("groups")) {
            spec["group"] = groups;
        }
        let version = if *is_beta { "authorization.k8s.io/v1beta1" } else { "authorization.k8s.io/v1" };
        let review = Bytes::from(
            json!({"apiVersion": version, "kind": "SubjectAccessReview", "spec": spec}).to_string(),
        );
        let (authorized_ttl, unauthorized_ttl) = (*authorized_ttl, *unauthorized_ttl);
        let (endpoint, body) = (Arc::clone(&self.endpoint), review.clone());
        let fetch = async move {
            let ReviewStatus { allowed, denied, reason } = endpoint.review(body).await?;
            let reason = reason.unwrap_or_default();
            Ok(match (denied, allowed) {
                (true, true) => {
                    (Decision::DeniedOnError("the webhook both allowed and denied".into()), authorized_ttl)
                }
                (true, false) => (Decision::Deny(reason), unauthorized_ttl),
                (false, true) => (Decision::Allow(reason), authorized_ttl),
                (false, false) => (Decision::NoOpinion(reason), unauthorized_ttl),
            })
        };
        self.responses.get(&review, Instant::now(), fetch).await.map_err(failed)
    }
}

/// Removes the fields that Go omits from a review. A webhook's policy may test for their absence, for example
/// to tell a resource from its subresources.
fn remove_empty_fields(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(remove_empty_fields),
        Value::Object(fields) => fields.retain(|name, field| {
            if name != "extra" {
                remove_empty_fields(field);
            }
            let is_empty_map = name == "extra" && *field == json!({});
            !(is_empty_map || *field == json!("") || *field == json!([]))
        }),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
    }
}

/// Returns the type of the `request` variable in match conditions.
pub(super) fn request_type() -> Type {
    let text = json!({"type": "string"});
    let texts = json!({"type": "array", "items": text});
    let object = |properties: Value| json!({"type": "object", "properties": properties});
    let requirement = object(json!({"key": text, "operator": text, "values": texts}));
    let selector =
        object(json!({"rawSelector": text, "requirements": {"type": "array", "items": requirement}}));
    let resource = object(json!({"namespace": text, "verb": text, "group": text, "version": text,
        "resource": text, "subresource": text, "name": text, "fieldSelector": selector, "labelSelector": selector}));
    let spec = object(json!({"user": text, "uid": text, "groups": texts, "resourceAttributes": resource,
        "extra": {"type": "object", "additionalProperties": texts},
        "nonResourceAttributes": object(json!({"path": text, "verb": text}))}));
    Type::of_schema(&spec, false).expect("an object schema has a CEL type")
}

/// Whether all match conditions are true. A false condition takes precedence over errors in others.
fn matches(conditions: &[Expression], spec: &Value) -> Result<bool, String> {
    let (bindings, mut budget) =
        (Bindings::new().json("request", spec), Budget::new(Budget::MATCH_CONDITIONS));
    let mut outcome = Ok(true);
    for condition in conditions {
        match condition.evaluate(&bindings, &mut budget) {
            Ok(result) if result.as_bool() == Some(true) => {}
            Ok(_) => return Ok(false),
            Err(why) => outcome = Err(format!("a match condition resulted in error: {why}")),
        }
    }
    outcome
}

/// Builds the SubjectAccessReview spec. Empty fields are included so that match conditions can reference
/// them.
fn spec(requester: &Identity, what: &Attributes) -> Value {
    let caller = &requester.caller;
    let mut spec =
        json!({"user": caller.user, "uid": caller.uid, "groups": caller.groups, "extra": caller.extra});
    if !what.is_resource() {
        spec["nonResourceAttributes"] = json!({"path": what.path, "verb": what.verb});
        return spec;
    }
    spec["resourceAttributes"] = json!({"namespace": what.namespace, "verb": what.verb, "group": what.group,
        "version": what.version, "resource": what.resource, "subresource": what.subresource, "name": what.name});
    let fields = FieldSelector::parse(&what.field_selector).unwrap_or_default();
    let fields = fields.terms().iter().map(|term| {
        json!({"key": term.field, "operator": if term.equal { "In" } else { "NotIn" }, "values": [term.value]})
    });
    let labels = LabelSelector::parse(&what.label_selector).unwrap_or_default();
    let labels = labels.requirements().filter_map(label_requirement);
    for (field, mut requirements) in
        [("fieldSelector", fields.collect::<Vec<_>>()), ("labelSelector", labels.collect())]
    {
        // Equivalent selectors share a cached decision.
        requirements.sort_by_cached_key(|one| (one["key"].to_string(), one["values"].to_string()));
        if let Some((_, given)) = what.requirements.iter().find(|(of, _)| *of == field) {
            spec["resourceAttributes"][field] = json!({"requirements": given});
        } else if !requirements.is_empty() {
            spec["resourceAttributes"][field] = json!({"requirements": requirements});
        }
    }
    spec
}

/// As in kube-apiserver, a requirement that a review cannot express is dropped, which can only widen the access
/// that is checked.
fn label_requirement((key, operator, values): (&str, Operator, &[String])) -> Option<Value> {
    let values: BTreeSet<&String> = values.iter().collect();
    match operator {
        Operator::In => Some(json!({"key": key, "operator": "In", "values": values})),
        Operator::NotIn => Some(json!({"key": key, "operator": "NotIn", "values": values})),
        Operator::Exists => Some(json!({"key": key, "operator": "Exists", "values": []})),
        Operator::DoesNotExist => Some(json!({"key": key, "operator": "DoesNotExist", "values": []})),
        Operator::Gt | Operator::Lt => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_parsed_selectors_are_sorted() {
        let one = |key: &str, values: &[&str]| json!({"key": key, "operator": "In", "values": values});
        let given = json!([one("z", &["2", "1"]), one("y", &["1"])]);
        let what = Attributes {
            resource: "pods".into(),
            field_selector: "b=1,a=2".into(),
            requirements: vec![("labelSelector", given.clone())],
            ..Attributes::default()
        };
        let sent = spec(&Identity::default(), &what)["resourceAttributes"].take();
        assert_eq!(sent["fieldSelector"]["requirements"], json!([one("a", &["2"]), one("b", &["1"])]));
        assert_eq!(sent["labelSelector"]["requirements"], given);
    }
}
