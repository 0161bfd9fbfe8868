//! Loads the valid objects of `corpus.yaml`.

use std::collections::BTreeMap;

use base64::{Engine as _, prelude::BASE64_STANDARD};
use harness::Credentials;
use serde_json::{Value, json};

/// Returns the objects in an order in which they can be created.
pub fn load(credentials: &Credentials) -> anyhow::Result<Vec<Value>> {
    let groups: Vec<BTreeMap<String, Vec<Value>>> = serde_saphyr::from_str(include_str!("corpus.yaml"))?;
    let mut corpus = Vec::new();
    for (version, objects) in groups.into_iter().flatten() {
        for mut object in objects {
            object["apiVersion"] = json!(version);
            if object["metadata"]["name"].is_null() {
                object["metadata"]["name"] = json!("x");
            }
            expand(&mut object, credentials);
            corpus.push(object);
        }
    }
    Ok(corpus)
}

fn expand(value: &mut Value, credentials: &Credentials) {
    match value {
        Value::Object(fields) => fields.values_mut().for_each(|value| expand(value, credentials)),
        Value::Array(items) => items.iter_mut().for_each(|value| expand(value, credentials)),
        Value::String(text) => {
            let Credentials { ca, certificate, key, .. } = credentials;
            for (name, pem) in [("$CA", ca), ("$CERTIFICATE", certificate), ("$KEY", key)] {
                *text = text.replace(name, &String::from_utf8_lossy(pem));
            }
            if let Some(plain) = text.strip_prefix("base64:") {
                *text = BASE64_STANDARD.encode(plain);
            }
        }
        _ => {}
    }
}

/// Returns the CRDs that the corpus needs, by name. Those of the Gateway API have no schema, so the
/// controllers get a superset of the objects that the real definitions allow.
pub fn definitions(corpus: &[Value]) -> BTreeMap<String, Value> {
    const GROUP: &str = "gateway.networking.k8s.io";
    let definition = |object: &Value| match object["kind"].as_str()? {
        "CustomResourceDefinition" => Some(object.clone()),
        kind if object["apiVersion"].as_str()?.starts_with(GROUP) => {
            let plural =
                format!("{}s", kind.replace("Class", "Classe").replace("Policy", "Policie")).to_lowercase();
            let scope = if kind == "GatewayClass" { "Cluster" } else { "Namespaced" };
            let schema = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});
            Some(json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
                "metadata": {"name": format!("{plural}.{GROUP}"),
                    "annotations": {"api-approved.kubernetes.io": "unapproved, for a test"}},
                "spec": {"group": GROUP, "scope": scope, "names": {"kind": kind, "plural": plural},
                    "versions": [{"name": "v1", "served": true, "storage": true,
                        "subresources": {"status": {}}, "schema": {"openAPIV3Schema": schema}}]}}))
        }
        _ => None,
    };
    corpus.iter().filter_map(definition).map(|crd| (name(&crd).to_owned(), crd)).collect()
}

/// Returns an object's name.
pub fn name(object: &Value) -> &str {
    object["metadata"]["name"].as_str().unwrap_or_default()
}

/// Iterates over a list. Any other value has no items.
pub fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// Restricts the fields that can legitimately block the fuzzer's own requests.
pub fn confine(object: &mut Value) {
    match object["kind"].as_str().unwrap_or_default() {
        "ValidatingWebhookConfiguration" | "MutatingWebhookConfiguration" => {
            for webhook in object["webhooks"].as_array_mut().into_iter().flatten() {
                webhook["objectSelector"] = json!({"matchLabels": {"matches": "nothing"}});
            }
        }
        "ValidatingAdmissionPolicyBinding" | "MutatingAdmissionPolicyBinding" => {
            object["spec"]["matchResources"]["resourceRules"] = json!([{"apiGroups": [""],
                "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["podtemplates"]}]);
        }
        // A policy with an unknown parameter kind fails before its bindings are matched.
        "ValidatingAdmissionPolicy" | "MutatingAdmissionPolicy" => object["spec"]["paramKind"] = Value::Null,
        "ResourceQuota" => object["spec"]["scopes"] = json!(["Terminating"]),
        "CustomResourceDefinition" => object["spec"]["conversion"] = Value::Null,
        _ => {}
    }
}
