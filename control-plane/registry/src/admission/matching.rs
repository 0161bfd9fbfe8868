//! Matches requests against the rules and selectors of webhooks and admission policies.
//!
//! Rules select resources and operations; namespace and object selectors narrow the match. Webhooks and
//! policies use the same fields and share this code. Follows k8s.io/apiserver
//! `pkg/admission/plugin/webhook/predicates` and `pkg/admission/plugin/policy/matching` (v1.36).

use api::{GroupResource, GroupVersionResource, Status, selector::LabelSelector};
use serde_json::Value;

use super::{Operation, Request};
use crate::strategy::rules::{items, text};

/// The request attributes that rules match on. The resource is passed separately, because a rule may also
/// match an equivalent resource (`matchPolicy: Equivalent`).
#[derive(Clone, Copy, Debug)]
pub(crate) struct RequestAttributes<'a> {
    pub(crate) operation: Operation,
    pub(crate) subresource: &'a str,
    /// Empty for cluster-scoped objects, except for a Namespace, which uses its own name.
    pub(crate) namespace: &'a str,
    pub(crate) name: &'a str,
}

/// The compiled match criteria of a webhook, policy or binding.
#[derive(Debug)]
pub(crate) struct Constraints {
    /// `None` matches everything, like an empty list in a policy binding.
    rules: Option<Vec<Rule>>,
    excluded: Vec<Rule>,
    /// Whether equivalent resources also match (`matchPolicy: Equivalent`).
    equivalent: bool,
    /// The namespace selector. If it is invalid, requests that match the rules fail.
    namespaces: Result<LabelSelector, String>,
    objects: Result<LabelSelector, String>,
}

impl Constraints {
    /// Reads a webhook's match criteria. A webhook without rules matches no request.
    pub(crate) fn of_webhook(webhook: &Value) -> Self {
        Self { rules: Some(rules(webhook.get("rules"))), excluded: Vec::new(), ..Self::selectors(webhook) }
    }

    /// Reads the `matchConstraints` of a policy, or the `matchResources` of its binding.
    pub(crate) fn of_policy(resources: &Value) -> Self {
        let named = rules(resources.get("resourceRules"));
        Self {
            rules: (!named.is_empty()).then_some(named),
            excluded: rules(resources.get("excludeResourceRules")),
            ..Self::selectors(resources)
        }
    }

    fn selectors(of: &Value) -> Self {
        let selector = |field: &str| {
            let selector = LabelSelector::from_object(of.get(field).unwrap_or(&Value::Null));
            selector.map_err(|why| why.to_string())
        };
        Self {
            rules: None,
            excluded: Vec::new(),
            equivalent: text(of, "/matchPolicy") != "Exact",
            namespaces: selector("namespaceSelector"),
            objects: selector("objectSelector"),
        }
    }

    /// Returns the index of the matching entry in `resources`, or `None` if the request does not match.
    /// `resources` lists the requested resource first, then its equivalents.
    pub(crate) async fn find(
        &self,
        request: &Request<'_>,
        attributes: RequestAttributes<'_>,
        resources: &[GroupVersionResource],
        old: Option<&Value>,
        new: Option<&Value>,
    ) -> Result<Option<usize>, Status> {
        let Some(at) = self.match_rules(attributes, resources) else { return Ok(None) };
        let selector = self.objects.as_ref().map_err(Status::internal)?;
        // A Scale does not carry the labels of the scaled object.
        let is_selected = match attributes.subresource {
            "scale" => selector.matches_value(&Value::Null),
            _ => [new, old].into_iter().flatten().any(|object| selects(selector, object)),
        };
        if !selector.is_empty() && !is_selected {
            return Ok(None);
        }
        let selector = self.namespaces.as_ref().map_err(Status::internal)?;
        let is_match =
            selector.is_empty() || in_namespace(selector, request, attributes, &resources[0], new).await?;
        Ok(is_match.then_some(at))
    }

    /// Matches the rules only, ignoring label selectors.
    pub(super) fn match_rules(
        &self,
        attributes: RequestAttributes<'_>,
        resources: &[GroupVersionResource],
    ) -> Option<usize> {
        if self.first(&self.excluded, attributes, resources).is_some() {
            return None;
        }
        match &self.rules {
            None => Some(0),
            Some(rules) => self.first(rules, attributes, resources),
        }
    }

    /// Returns the first match, preferring the requested resource to its equivalents and earlier rules to
    /// later ones.
    fn first(
        &self,
        rules: &[Rule],
        attributes: RequestAttributes<'_>,
        resources: &[GroupVersionResource],
    ) -> Option<usize> {
        let (own, others) = resources.split_first()?;
        if rules.iter().any(|rule| rule.matches(attributes, own)) {
            return Some(0);
        }
        let others = if self.equivalent { others } else { &[] };
        rules
            .iter()
            .find_map(|rule| others.iter().position(|other| rule.matches(attributes, other)).map(|at| at + 1))
    }
}

/// Matches an object's labels. A body without metadata, such as `PodExecOptions`, never matches.
fn selects(selector: &LabelSelector, object: &Value) -> bool {
    let metadata = object.get("metadata");
    metadata.is_some_and(|metadata| selector.matches_value(metadata.get("labels").unwrap_or(&Value::Null)))
}

/// Whether the request's namespace matches the selector. Cluster-scoped resources other than Namespaces
/// always match.
async fn in_namespace(
    selector: &LabelSelector,
    request: &Request<'_>,
    attributes: RequestAttributes<'_>,
    resource: &GroupVersionResource,
    new: Option<&Value>,
) -> Result<bool, Status> {
    let is_namespace = resource.resource == "namespaces";
    if attributes.namespace.is_empty() && !is_namespace {
        return Ok(true);
    }
    // When a Namespace is written, match its new labels.
    if is_namespace
        && attributes.subresource.is_empty()
        && matches!(attributes.operation, Operation::Create | Operation::Update)
        && let Some(new) = new
    {
        return Ok(selects(selector, new));
    }
    match request.find("", "namespaces", "", attributes.namespace).await? {
        Some(namespace) => Ok(selector.matches(&namespace.labels)),
        None => {
            let namespaces = GroupResource { group: String::new(), resource: "namespaces".into() };
            Err(Status::not_found(&namespaces, attributes.namespace))
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Scope {
    All,
    Cluster,
    Namespaced,
}

#[derive(Debug)]
struct Rule {
    operations: Vec<String>,
    groups: Vec<String>,
    versions: Vec<String>,
    /// Resource and subresource.
    resources: Vec<(String, String)>,
    scope: Scope,
    /// The `resourceNames` of a policy rule. Empty matches all names.
    names: Vec<String>,
}

fn rules(list: Option<&Value>) -> Vec<Rule> {
    items(list).map(Rule::read).collect()
}

impl Rule {
    fn read(rule: &Value) -> Self {
        let texts = |field: &str| -> Vec<String> {
            items(rule.get(field)).filter_map(Value::as_str).map(str::to_owned).collect()
        };
        let split = |resource: String| match resource.split_once('/') {
            Some((resource, subresource)) => (resource.to_owned(), subresource.to_owned()),
            None => (resource, String::new()),
        };
        Self {
            operations: texts("operations"),
            groups: texts("apiGroups"),
            versions: texts("apiVersions"),
            resources: texts("resources").into_iter().map(split).collect(),
            scope: match text(rule, "/scope") {
                "Cluster" => Scope::Cluster,
                "Namespaced" => Scope::Namespaced,
                _ => Scope::All,
            },
            names: texts("resourceNames"),
        }
    }

    fn matches(&self, attributes: RequestAttributes<'_>, resource: &GroupVersionResource) -> bool {
        let any = |known: &[String], wanted: &str| known.iter().any(|one| one == "*" || one == wanted);
        let is_namespace =
            resource.group.is_empty() && resource.version == "v1" && resource.resource == "namespaces";
        let is_namespaced = !attributes.namespace.is_empty() && !is_namespace;
        let in_scope = match self.scope {
            Scope::All => true,
            Scope::Cluster => !is_namespaced,
            Scope::Namespaced => is_namespaced,
        };
        in_scope
            && any(&self.operations, attributes.operation.word())
            && any(&self.groups, &resource.group)
            && any(&self.versions, &resource.version)
            && self.resources.iter().any(|(name, subresource)| {
                (name == "*" || *name == resource.resource)
                    && (subresource == "*" || subresource == attributes.subresource)
            })
            && (self.names.is_empty() || self.names.iter().any(|name| name == attributes.name))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn attributes(
        operation: Operation,
        subresource: &'static str,
        namespace: &'static str,
    ) -> RequestAttributes<'static> {
        RequestAttributes { operation, subresource, namespace, name: "x" }
    }

    fn resources(names: &[&str]) -> Vec<GroupVersionResource> {
        let read = |name: &&str| {
            let parts: Vec<&str> = name.split('/').collect();
            GroupVersionResource::new(parts[0], parts[1], parts[2])
        };
        names.iter().map(read).collect()
    }

    fn rule(operations: &[&str], resource: &str, scope: &str) -> Value {
        let parts: Vec<&str> = resource.splitn(3, '/').collect();
        json!({"operations": operations, "apiGroups": [parts[0]], "apiVersions": [parts[1]],
            "resources": [parts[2]], "scope": scope})
    }

    #[test]
    fn rules_name_operations_resources_and_scope() {
        use Operation::{Connect, Create, Delete, Update};
        let pods = ["/v1/pods"];
        for (rule, request, resource, expected) in [
            (rule(&["CREATE"], "/v1/pods", "*"), attributes(Create, "", "d"), pods, true),
            (rule(&["CREATE", "UPDATE"], "/v1/pods", "*"), attributes(Update, "", "d"), pods, true),
            (rule(&["CREATE"], "/v1/pods", "*"), attributes(Delete, "", "d"), pods, false),
            (rule(&["*"], "*/*/*", "*"), attributes(Delete, "", "d"), pods, true),
            (rule(&["*"], "*/*/*", "*"), attributes(Update, "status", "d"), pods, false),
            (rule(&["*"], "*/*/*/*", "*"), attributes(Update, "status", "d"), pods, true),
            (rule(&["*"], "*/*/*/status", "*"), attributes(Update, "status", "d"), pods, true),
            (rule(&["CONNECT"], "/v1/pods/attach", "*"), attributes(Connect, "attach", "d"), pods, true),
            (rule(&["CONNECT"], "/v1/pods/exec", "*"), attributes(Connect, "attach", "d"), pods, false),
            (rule(&["*"], "apps/v1/pods", "*"), attributes(Create, "", "d"), pods, false),
            (rule(&["*"], "/v1/pods", "Cluster"), attributes(Create, "", "d"), pods, false),
            (rule(&["*"], "/v1/pods", "Namespaced"), attributes(Create, "", "d"), pods, true),
            (rule(&["*"], "/v1/nodes", "Cluster"), attributes(Create, "", ""), ["/v1/nodes"], true),
            (rule(&["*"], "/v1/nodes", "Namespaced"), attributes(Create, "", ""), ["/v1/nodes"], false),
            // A Namespace is cluster-scoped, although its requests carry a namespace.
            (
                rule(&["*"], "/v1/namespaces", "Cluster"),
                attributes(Update, "", "x"),
                ["/v1/namespaces"],
                true,
            ),
            (
                rule(&["*"], "/v1/namespaces", "Namespaced"),
                attributes(Update, "", "x"),
                ["/v1/namespaces"],
                false,
            ),
        ] {
            let constraints = Constraints::of_webhook(&json!({"rules": [rule]}));
            assert_eq!(
                constraints.match_rules(request, &resources(&resource)).is_some(),
                expected,
                "{rule} {request:?}"
            );
        }
    }

    #[test]
    fn equivalent_resources_match_unless_the_exact_one_is_wanted() {
        let both = resources(&["events.k8s.io/v1/events", "/v1/events"]);
        let create = attributes(Operation::Create, "", "d");
        let core = rule(&["*"], "/v1/events", "*");
        let own = rule(&["*"], "events.k8s.io/v1/events", "*");
        for (policy, rules, expected) in [
            ("Equivalent", json!([core]), Some(1)),
            ("Exact", json!([core]), None),
            ("Equivalent", json!([core, own]), Some(0)),
            ("Equivalent", json!([]), None),
        ] {
            let constraints = Constraints::of_webhook(&json!({"matchPolicy": policy, "rules": rules}));
            assert_eq!(constraints.match_rules(create, &both), expected, "{policy} {rules}");
        }
    }

    #[test]
    fn policies_may_name_objects_and_exclude_them() {
        let pods = resources(&["/v1/pods"]);
        let create = attributes(Operation::Create, "", "d");
        let named = |names: &[&str]| {
            let mut rule = rule(&["*"], "/v1/pods", "*");
            rule["resourceNames"] = json!(names);
            rule
        };
        for (resources, expected) in [
            (json!({}), true),
            (json!({"resourceRules": [named(&["x", "y"])]}), true),
            (json!({"resourceRules": [named(&["y"])]}), false),
            (json!({"excludeResourceRules": [named(&["x"])]}), false),
            (json!({"resourceRules": [named(&[])], "excludeResourceRules": [named(&["y"])]}), true),
        ] {
            let constraints = Constraints::of_policy(&resources);
            assert_eq!(constraints.match_rules(create, &pods).is_some(), expected, "{resources}");
        }
    }

    #[test]
    fn only_objects_have_labels() {
        let selector = LabelSelector::from_object(
            &json!({"matchExpressions": [{"key": "a", "operator": "DoesNotExist"}]}),
        );
        let selector = selector.unwrap();
        assert!(selects(&selector, &json!({"metadata": {}})));
        assert!(!selects(&selector, &json!({"metadata": {"labels": {"a": ""}}})));
        assert!(!selects(&selector, &json!({"kind": "PodExecOptions"})));
    }
}
