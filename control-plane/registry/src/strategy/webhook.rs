//! MutatingWebhookConfigurations and ValidatingWebhookConfigurations.
//!
//! The validation rules and error messages follow upstream's `pkg/apis/admissionregistration/validation`
//! (v1.36). Upstream lets an update keep invalid values that were stored before a rule was introduced. No
//! object stored by Kontiki predates these rules, so updates are validated like creates.

use std::collections::BTreeSet;

use api::status::Cause;
use serde_json::Value;

use super::{
    NameRule, Strategy,
    rules::{self, items, name_faults, one_of, text},
};

/// The strategy for mutating and validating webhook configurations.
pub(crate) struct WebhookConfiguration;

const REVIEW_VERSIONS: [&str; 2] = ["v1", "v1beta1"];
const FORM: &str = "; desired format: https://host[/path]";

impl Strategy for WebhookConfiguration {
    fn validate(&self, object: &Value, causes: &mut Vec<Cause>) {
        let mut names = BTreeSet::new();
        for (at, webhook) in items(object.get("webhooks")).enumerate() {
            let path = format!("webhooks[{at}]");
            validate(&path, webhook, causes);
            let name = text(webhook, "/name");
            if !name.is_empty() && !names.insert(name) {
                causes.push(Cause::duplicate(format!("{path}.name"), &name.into()));
            }
        }
    }
}

fn validate(path: &str, webhook: &Value, causes: &mut Vec<Cause>) {
    let at = |field: &str| format!("{path}.{field}");
    qualified_name(&at("name"), webhook.get("name").unwrap_or(&Value::Null), causes);
    for (n, rule) in items(webhook.get("rules")).enumerate() {
        validate_rule(&format!("{path}.rules[{n}]"), rule, causes);
    }
    one_of(&at("failurePolicy"), webhook.get("failurePolicy"), &["Fail", "Ignore"], causes);
    one_of(&at("matchPolicy"), webhook.get("matchPolicy"), &["Equivalent", "Exact"], causes);
    let harmless = ["None", "NoneOnDryRun"];
    match webhook.get("sideEffects") {
        None | Some(Value::Null) => {
            let why = format!("must specify one of {}", harmless.join(", "));
            causes.push(Cause::required(at("sideEffects"), &why));
        }
        given => one_of(&at("sideEffects"), given, &harmless, causes),
    }
    if let Some(seconds) = webhook.get("timeoutSeconds")
        && !seconds.as_i64().is_some_and(|seconds| (1..=30).contains(&seconds))
    {
        let why = "the timeout value must be between 1 and 30 seconds";
        causes.push(Cause::invalid(at("timeoutSeconds"), seconds, why));
    }
    for selector in ["namespaceSelector", "objectSelector"] {
        rules::selector(&at(selector), webhook.get(selector), causes);
    }
    one_of(&at("reinvocationPolicy"), webhook.get("reinvocationPolicy"), &["IfNeeded", "Never"], causes);
    client(&at("clientConfig"), webhook.get("clientConfig").unwrap_or(&Value::Null), causes);
    conditions(&at("matchConditions"), webhook.get("matchConditions"), false, causes);
    review_versions(&at("admissionReviewVersions"), webhook.get("admissionReviewVersions"), causes);
}

/// Validates a webhook name, which needs at least three segments to avoid collisions.
fn qualified_name(path: &str, name: &Value, causes: &mut Vec<Cause>) {
    let shown = name.as_str().unwrap_or_default();
    let faults = name_faults(NameRule::Subdomain, shown);
    if shown.is_empty() {
        causes.push(Cause::required(path, ""));
    } else if !faults.is_empty() {
        causes.push(Cause::invalid(path, name, &faults.join(",")));
    } else if shown.split('.').count() < 3 {
        let why = "should be a domain with at least three segments separated by dots";
        causes.push(Cause::invalid(path, name, why));
    }
}

/// Validates a webhook or policy rule.
pub(crate) fn validate_rule(path: &str, rule: &Value, causes: &mut Vec<Cause>) {
    let operations = ["*", "CONNECT", "CREATE", "DELETE", "UPDATE"];
    for (field, others) in
        [("operations", "operations"), ("apiGroups", "API groups"), ("apiVersions", "API versions")]
    {
        let path = format!("{path}.{field}");
        let list = rule.get(field).unwrap_or(&Value::Null);
        let count = items(Some(list)).count();
        if count == 0 {
            causes.push(Cause::required(path.as_str(), ""));
        }
        if count > 1 && items(Some(list)).any(|item| item == "*") {
            let why = format!("if '*' is present, must not specify other {others}");
            causes.push(Cause::invalid(path.as_str(), list, &why));
        }
        for (at, item) in items(Some(list)).enumerate() {
            match field {
                "operations" => one_of(&format!("{path}[{at}]"), Some(item), &operations, causes),
                "apiVersions" if item == "" => causes.push(Cause::required(format!("{path}[{at}]"), "")),
                _ => {}
            }
        }
    }
    resources(&format!("{path}.resources"), rule.get("resources").unwrap_or(&Value::Null), causes);
    one_of(&format!("{path}.scope"), rule.get("scope"), &["*", "Cluster", "Namespaced"], causes);
}

fn resources(path: &str, list: &Value, causes: &mut Vec<Cause>) {
    let names: Vec<&str> = items(Some(list)).map(|name| name.as_str().unwrap_or_default()).collect();
    if names.is_empty() {
        causes.push(Cause::required(path, ""));
    }
    // Track the wildcards `resource/*` and `*/subresource`.
    let (mut whole, mut everywhere) = (BTreeSet::new(), BTreeSet::new());
    for (at, name) in names.iter().enumerate() {
        let path = format!("{path}[{at}]");
        if name.is_empty() {
            causes.push(Cause::required(path, ""));
            continue;
        }
        let Some((resource, subresource)) = name.split_once('/') else { continue };
        let mut refuse = |present: String| {
            let why = format!("if '{present}' is present, must not specify {name}");
            causes.push(Cause::invalid(path.as_str(), &(*name).into(), &why));
        };
        if whole.contains(resource) {
            refuse(format!("{resource}/*"));
        }
        if everywhere.contains(subresource) {
            refuse(format!("*/{subresource}"));
        }
        if subresource == "*" {
            whole.insert(resource);
        }
        if resource == "*" {
            everywhere.insert(subresource);
        }
    }
    if names.len() > 1 && names.contains(&"*/*") {
        causes.push(Cause::invalid(path, list, "if '*/*' is present, must not specify other resources"));
    }
    if names.contains(&"*") && names.iter().any(|name| *name != "*" && !name.contains('/')) {
        let why = "if '*' is present, must not specify other resources without subresources";
        causes.push(Cause::invalid(path, list, why));
    }
}

/// Validates the `clientConfig` of an admission or conversion webhook.
pub(crate) fn client(path: &str, client: &Value, causes: &mut Vec<Cause>) {
    let given = |field: &str| client.get(field).filter(|value| !value.is_null());
    match (given("url"), given("service")) {
        (Some(url), None) => self::url(&format!("{path}.url"), url.as_str().unwrap_or_default(), causes),
        (None, Some(service)) => self::service(&format!("{path}.service"), service, causes),
        _ => causes.push(Cause::required(path, "exactly one of url or service is required")),
    }
}

fn url(path: &str, url: &str, causes: &mut Vec<Cause>) {
    let mut refuse = |value: &str, why: &str| causes.push(Cause::invalid(path, &value.into(), why));
    let (rest, fragment) = url.split_once('#').unwrap_or((url, ""));
    let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
    let (scheme, rest) = rest.split_once("://").unwrap_or(("", rest));
    let authority = if scheme.is_empty() { "" } else { rest.split('/').next().unwrap_or_default() };
    let (user, host) =
        authority.rsplit_once('@').map_or((None, authority), |(user, host)| (Some(user), host));
    let port = host.rsplit(']').next().unwrap_or_default().rsplit_once(':').unwrap_or_default().1;
    if host.contains(' ') || url.contains(char::is_control) || !port.bytes().all(|byte| byte.is_ascii_digit())
    {
        refuse(url, &format!("url must be a valid URL{FORM}"));
    }
    if !scheme.eq_ignore_ascii_case("https") {
        refuse(scheme, &format!("'https' is the only allowed URL scheme{FORM}"));
    }
    if host.is_empty() {
        refuse("", &format!("host must be specified{FORM}"));
    }
    if let Some(user) = user {
        refuse(user, "user information is not permitted in the URL");
    }
    if !fragment.is_empty() {
        refuse(fragment, "fragments are not permitted in the URL");
    }
    if !query.is_empty() {
        refuse(query, "query parameters are not permitted in the URL");
    }
}

fn service(path: &str, service: &Value, causes: &mut Vec<Cause>) {
    for field in ["name", "namespace"] {
        if text(service, &format!("/{field}")).is_empty() {
            causes.push(Cause::required(format!("{path}.{field}"), ""));
        }
    }
    if let Some(port) = service.get("port")
        && !port.as_i64().is_some_and(|port| (1..=65_535).contains(&port))
    {
        let why = "port is not valid: must be between 1 and 65535, inclusive";
        causes.push(Cause::invalid(format!("{path}.port"), port, why));
    }
    let (path, way) = (format!("{path}.path"), text(service, "/path"));
    let mut refuse = |why: &str| causes.push(Cause::invalid(path.as_str(), &way.into(), why));
    if matches!(way, "" | "/") {
        return;
    }
    let Some(segments) = way.strip_prefix('/') else { return refuse("must start with a '/'") };
    for (at, segment) in segments.strip_suffix('/').unwrap_or(segments).split('/').enumerate() {
        if segment.is_empty() {
            refuse(&format!("segment[{at}] may not be empty"));
            continue;
        }
        for fault in name_faults(NameRule::Subdomain, segment) {
            refuse(&format!("segment[{at}]: {fault}"));
        }
    }
}

/// Validates the `matchConditions` of a webhook or policy. With `has_parameters`, they may reference
/// `params`.
pub(crate) fn conditions(path: &str, list: Option<&Value>, has_parameters: bool, causes: &mut Vec<Cause>) {
    const MAX: usize = 64;
    let count = items(list).count();
    if count > MAX {
        causes.push(Cause::too_many(path, count, MAX));
    }
    let mut names = BTreeSet::new();
    for (at, condition) in items(list).enumerate() {
        let path = format!("{path}[{at}]");
        let (name, expression) = (text(condition, "/name"), text(condition, "/expression").trim());
        if expression.is_empty() {
            causes.push(Cause::required(format!("{path}.expression"), ""));
        } else if let Err(why) = crate::conditions::check(expression, has_parameters) {
            causes.push(Cause::invalid(format!("{path}.expression"), &expression.into(), &why));
        }
        match name {
            "" => causes.push(Cause::required(format!("{path}.name"), "")),
            name if !names.insert(name) => {
                causes.push(Cause::duplicate(format!("{path}.name"), &name.into()))
            }
            name => rules::qualified_name(&format!("{path}.name"), name, causes),
        }
    }
}

fn review_versions(path: &str, list: Option<&Value>, causes: &mut Vec<Cause>) {
    let known = REVIEW_VERSIONS.join(", ");
    if items(list).next().is_none() {
        return causes.push(Cause::required(path, &format!("must specify one of {known}")));
    }
    let mut seen = BTreeSet::new();
    for (at, version) in items(list).enumerate() {
        let (path, shown) = (format!("{path}[{at}]"), version.as_str().unwrap_or_default());
        if !seen.insert(shown) {
            causes.push(Cause::invalid(path, version, "duplicate version"));
            continue;
        }
        rules::validate_name(NameRule::Label1035, &path, version, causes);
    }
    if !REVIEW_VERSIONS.iter().any(|version| seen.contains(version)) {
        let why = format!("must include at least one of {known}");
        causes.push(Cause::invalid(path, list.unwrap_or(&Value::Null), &why));
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// A valid webhook with one field set.
    fn with(field: &str, value: Value) -> Value {
        let mut webhook = json!({"name": "a.b.c", "sideEffects": "None", "admissionReviewVersions": ["v1"],
            "clientConfig": {"service": {"name": "s", "namespace": "d", "port": 443, "path": "/x"}},
            "rules": [{"operations": ["CREATE"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["pods"], "scope": "*"}]});
        webhook[field] = value;
        webhook
    }

    fn faults(webhooks: &[Value]) -> Vec<String> {
        let mut causes = Vec::new();
        WebhookConfiguration.validate(&json!({"webhooks": webhooks}), &mut causes);
        causes.iter().map(|cause| format!("{}: {}", cause.field, cause.message)).collect()
    }

    #[test]
    fn validation_errors_match_upstream() {
        let resources = |names: &[&str]| {
            let mut rule = with("name", json!("a.b.c"))["rules"][0].clone();
            rule["resources"] = json!(names);
            with("rules", json!([rule]))
        };
        for (webhook, fault) in [
            (with("timeoutSeconds", json!(10)), ""),
            (with("clientConfig", json!({"url": "HTTPS://[::1]/p"})), ""),
            (
                with("clientConfig", json!({"url": "https://h:x"})),
                "webhooks[0].clientConfig.url: Invalid value: \"https://h:x\": url must be a valid URL; desired format: https://host[/path]",
            ),
            (
                with("name", json!("a.b")),
                "webhooks[0].name: Invalid value: \"a.b\": should be a domain with at least three segments separated by dots",
            ),
            (
                with("sideEffects", json!(null)),
                "webhooks[0].sideEffects: Required value: must specify one of None, NoneOnDryRun",
            ),
            (
                with("sideEffects", json!("Some")),
                "webhooks[0].sideEffects: Unsupported value: \"Some\": supported values: \"None\", \"NoneOnDryRun\"",
            ),
            (
                with("timeoutSeconds", json!(31)),
                "webhooks[0].timeoutSeconds: Invalid value: 31: the timeout value must be between 1 and 30 seconds",
            ),
            (
                with("clientConfig", json!({})),
                "webhooks[0].clientConfig: Required value: exactly one of url or service is required",
            ),
            (
                with("clientConfig", json!({"url": "http://h/p"})),
                "webhooks[0].clientConfig.url: Invalid value: \"http\": 'https' is the only allowed URL scheme; desired format: https://host[/path]",
            ),
            (
                with("clientConfig", json!({"service": {"name": "s", "namespace": "d", "path": "x"}})),
                "webhooks[0].clientConfig.service.path: Invalid value: \"x\": must start with a '/'",
            ),
            (
                with("admissionReviewVersions", json!(["v2"])),
                "webhooks[0].admissionReviewVersions: Invalid value: [\"v2\"]: must include at least one of v1, v1beta1",
            ),
            (resources(&["pods", "pods/status", "*/scale"]), ""),
            (
                resources(&["pods/*", "pods/status"]),
                "webhooks[0].rules[0].resources[1]: Invalid value: \"pods/status\": if 'pods/*' is present, must not specify pods/status",
            ),
            (
                resources(&["*", "pods"]),
                "webhooks[0].rules[0].resources: Invalid value: [\"*\",\"pods\"]: if '*' is present, must not specify other resources without subresources",
            ),
        ] {
            assert_eq!(faults(&[webhook]).join("\n"), fault);
        }
        let twice = [with("timeoutSeconds", json!(1)), with("timeoutSeconds", json!(1))];
        assert_eq!(faults(&twice), ["webhooks[1].name: Duplicate value: \"a.b.c\""]);
    }
}
