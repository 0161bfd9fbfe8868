//! Which requests a webhook or an admission policy is about.
//!
//! Rules name resources and what is done to them; the labels of the namespace and of the object narrow that down. Webhooks and policies say
//! it in the same words, and are read by the same code. The rules are those of k8s.io/apiserver `pkg/admission/plugin/webhook/predicates`
//! and `pkg/admission/plugin/policy/matching` (v1.36).

use api::{GroupResource, GroupVersionResource, Status, selector::LabelSelector};
use serde_json::Value;

use super::{Operation, Request};
use crate::strategy::rules::{items, text};

/// A request, as rules see it. The resource is given apart, because the same objects may be served under several names.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RequestAttributes<'a> {
    pub(crate) operation: Operation,
    pub(crate) subresource: &'a str,
    /// Empty for objects without one; the namespace of a Namespace is itself.
    pub(crate) namespace: &'a str,
    pub(crate) name: &'a str,
}

/// What a configuration is about, compiled.
#[derive(Debug)]
pub(crate) struct Constraints {
    /// `None`: everything, as an empty list means in the binding of a policy.
    rules: Option<Vec<Rule>>,
    excluded: Vec<Rule>,
    /// Whether a resource also matches under the other names by which its objects are served.
    equivalent: bool,
    /// A selector that cannot be read refuses the requests that the rules name.
    namespaces: Result<LabelSelector, String>,
    objects: Result<LabelSelector, String>,
}

impl Constraints {
    /// Reads the constraints of a webhook. Without rules it is never called.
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

    /// Under which of its names the request is meant, as an index into `resources`: its own name comes first, then the others of the same
    /// objects. `None` when it is not meant at all.
    pub(crate) async fn find(
        &self,
        request: &Request<'_>,
        asked: RequestAttributes<'_>,
        resources: &[GroupVersionResource],
        old: Option<&Value>,
        new: Option<&Value>,
    ) -> Result<Option<usize>, Status> {
        let Some(at) = self.named(asked, resources) else { return Ok(None) };
        let selector = self.objects.as_ref().map_err(Status::internal)?;
        if !selector.is_empty() && ![new, old].into_iter().flatten().any(|object| selects(selector, object)) {
            return Ok(None);
        }
        let selector = self.namespaces.as_ref().map_err(Status::internal)?;
        let is_meant =
            selector.is_empty() || in_namespace(selector, request, asked, &resources[0], new).await?;
        Ok(is_meant.then_some(at))
    }

    /// What the rules say, without the labels.
    pub(super) fn named(
        &self,
        asked: RequestAttributes<'_>,
        resources: &[GroupVersionResource],
    ) -> Option<usize> {
        if self.first(&self.excluded, asked, resources).is_some() {
            return None;
        }
        match &self.rules {
            None => Some(0),
            Some(rules) => self.first(rules, asked, resources),
        }
    }

    /// The resource itself before its equivalents, and earlier rules before later ones.
    fn first(
        &self,
        rules: &[Rule],
        asked: RequestAttributes<'_>,
        resources: &[GroupVersionResource],
    ) -> Option<usize> {
        let (own, others) = resources.split_first()?;
        if rules.iter().any(|rule| rule.matches(asked, own)) {
            return Some(0);
        }
        let others = if self.equivalent { others } else { &[] };
        rules
            .iter()
            .find_map(|rule| others.iter().position(|other| rule.matches(asked, other)).map(|at| at + 1))
    }
}

/// What is no object, such as the options of `exec`, has no labels to be selected by.
fn selects(selector: &LabelSelector, object: &Value) -> bool {
    let metadata = object.get("metadata");
    metadata.is_some_and(|metadata| selector.matches_value(metadata.get("labels").unwrap_or(&Value::Null)))
}

/// Whether the labels of the request's namespace are selected. What lives in no namespace is.
async fn in_namespace(
    selector: &LabelSelector,
    request: &Request<'_>,
    asked: RequestAttributes<'_>,
    resource: &GroupVersionResource,
    new: Option<&Value>,
) -> Result<bool, Status> {
    let is_namespace = resource.resource == "namespaces";
    if asked.namespace.is_empty() && !is_namespace {
        return Ok(true);
    }
    // What a Namespace is to become counts, not what it was.
    if is_namespace
        && asked.subresource.is_empty()
        && matches!(asked.operation, Operation::Create | Operation::Update)
        && let Some(new) = new
    {
        return Ok(selects(selector, new));
    }
    match request.find("", "namespaces", "", asked.namespace).await? {
        Some(namespace) => Ok(selector.matches(&namespace.labels)),
        None => {
            let namespaces = GroupResource { group: String::new(), resource: "namespaces".into() };
            Err(Status::not_found(&namespaces, asked.namespace))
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
    /// Only policies have names; empty means all.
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

    fn matches(&self, asked: RequestAttributes<'_>, resource: &GroupVersionResource) -> bool {
        let any = |known: &[String], wanted: &str| known.iter().any(|one| one == "*" || one == wanted);
        let is_namespace =
            resource.group.is_empty() && resource.version == "v1" && resource.resource == "namespaces";
        let is_namespaced = !asked.namespace.is_empty() && !is_namespace;
        let in_scope = match self.scope {
            Scope::All => true,
            Scope::Cluster => !is_namespaced,
            Scope::Namespaced => is_namespaced,
        };
        in_scope
            && any(&self.operations, asked.operation.word())
            && any(&self.groups, &resource.group)
            && any(&self.versions, &resource.version)
            && self.resources.iter().any(|(name, subresource)| {
                (name == "*" || *name == resource.resource)
                    && (subresource == "*" || subresource == asked.subresource)
            })
            && (self.names.is_empty() || self.names.iter().any(|name| name == asked.name))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn asked(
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
            (rule(&["CREATE"], "/v1/pods", "*"), asked(Create, "", "d"), pods, true),
            (rule(&["CREATE", "UPDATE"], "/v1/pods", "*"), asked(Update, "", "d"), pods, true),
            (rule(&["CREATE"], "/v1/pods", "*"), asked(Delete, "", "d"), pods, false),
            (rule(&["*"], "*/*/*", "*"), asked(Delete, "", "d"), pods, true),
            (rule(&["*"], "*/*/*", "*"), asked(Update, "status", "d"), pods, false),
            (rule(&["*"], "*/*/*/*", "*"), asked(Update, "status", "d"), pods, true),
            (rule(&["*"], "*/*/*/status", "*"), asked(Update, "status", "d"), pods, true),
            (rule(&["CONNECT"], "/v1/pods/attach", "*"), asked(Connect, "attach", "d"), pods, true),
            (rule(&["CONNECT"], "/v1/pods/exec", "*"), asked(Connect, "attach", "d"), pods, false),
            (rule(&["*"], "apps/v1/pods", "*"), asked(Create, "", "d"), pods, false),
            (rule(&["*"], "/v1/pods", "Cluster"), asked(Create, "", "d"), pods, false),
            (rule(&["*"], "/v1/pods", "Namespaced"), asked(Create, "", "d"), pods, true),
            (rule(&["*"], "/v1/nodes", "Cluster"), asked(Create, "", ""), ["/v1/nodes"], true),
            (rule(&["*"], "/v1/nodes", "Namespaced"), asked(Create, "", ""), ["/v1/nodes"], false),
            // A Namespace lives in no namespace, although its requests name one.
            (rule(&["*"], "/v1/namespaces", "Cluster"), asked(Update, "", "x"), ["/v1/namespaces"], true),
            (rule(&["*"], "/v1/namespaces", "Namespaced"), asked(Update, "", "x"), ["/v1/namespaces"], false),
        ] {
            let constraints = Constraints::of_webhook(&json!({"rules": [rule]}));
            assert_eq!(
                constraints.named(request, &resources(&resource)).is_some(),
                expected,
                "{rule} {request:?}"
            );
        }
    }

    #[test]
    fn equivalent_resources_match_unless_the_exact_one_is_wanted() {
        let both = resources(&["events.k8s.io/v1/events", "/v1/events"]);
        let create = asked(Operation::Create, "", "d");
        let core = rule(&["*"], "/v1/events", "*");
        let own = rule(&["*"], "events.k8s.io/v1/events", "*");
        for (policy, rules, expected) in [
            ("Equivalent", json!([core]), Some(1)),
            ("Exact", json!([core]), None),
            ("Equivalent", json!([core, own]), Some(0)),
            ("Equivalent", json!([]), None),
        ] {
            let constraints = Constraints::of_webhook(&json!({"matchPolicy": policy, "rules": rules}));
            assert_eq!(constraints.named(create, &both), expected, "{policy} {rules}");
        }
    }

    #[test]
    fn policies_may_name_objects_and_exclude_them() {
        let pods = resources(&["/v1/pods"]);
        let create = asked(Operation::Create, "", "d");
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
            assert_eq!(constraints.named(create, &pods).is_some(), expected, "{resources}");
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
