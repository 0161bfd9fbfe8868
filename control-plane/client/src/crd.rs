//! Merges the definitions of one CustomResourceDefinition from two software releases, so that neither schema
//! prunes data written under the other.

use serde_json::Value;

/// Two CRDs describe their stored objects in incompatible ways.
#[derive(Debug, thiserror::Error)]
#[error("{what} cannot change between {one} and {other}: existing objects would become unreadable")]
pub struct Incompatible {
    what: String,
    one: String,
    other: String,
}

/// Extends `crd` with the versions, subresources, fields and enum values found only in `other`. `crd` keeps
/// its own storage version, defaults and other validation.
///
/// # Errors
///
/// Fails if the CRDs differ in scope, kind or the type of a field. `crd` may be left partially modified.
///
/// # Panics
///
/// May panic if `crd` does not have the structure of a CustomResourceDefinition.
pub fn widen(crd: &mut Value, other: &Value) -> Result<(), Incompatible> {
    let (spec, other) = (&mut crd["spec"], &other["spec"]);
    require_equal("spec.scope", text(&spec["scope"]), text(&other["scope"]))?;
    require_equal("spec.names.kind", text(&spec["names"]["kind"]), text(&other["names"]["kind"]))?;
    let Some(versions) = spec["versions"].as_array_mut() else { return Ok(()) };
    let count = versions.len();
    for theirs in other["versions"].as_array().into_iter().flatten() {
        let Some(ours) = versions.iter_mut().find(|ours| ours["name"] == theirs["name"]) else {
            let mut added = theirs.clone();
            added["storage"] = false.into();
            versions.push(added);
            continue;
        };
        for (name, subresource) in theirs["subresources"].as_object().into_iter().flatten() {
            if ours["subresources"][name].is_null() {
                ours["subresources"][name] = subresource.clone();
            }
        }
        widen_schema(
            &mut ours["schema"]["openAPIV3Schema"],
            &theirs["schema"]["openAPIV3Schema"],
            text(&theirs["name"]),
        )?;
    }
    // If a version was added from `other`, its conversion webhook is needed too.
    let has_webhook = |spec: &Value| spec["conversion"]["strategy"] == "Webhook";
    if versions.len() > count && has_webhook(other) && !has_webhook(spec) {
        spec["conversion"] = other["conversion"].clone();
    }
    Ok(())
}

fn widen_schema(schema: &mut Value, other: &Value, path: &str) -> Result<(), Incompatible> {
    if schema.is_null() {
        schema.clone_from(other);
        return Ok(());
    }
    if !schema.is_object() || !other.is_object() {
        return Ok(());
    }
    require_equal(&format!("the type of {path}"), type_of(schema), type_of(other))?;
    let preserves_unknown = schema["x-kubernetes-preserve-unknown-fields"] == true;
    for flag in ["nullable", "x-kubernetes-preserve-unknown-fields"] {
        if other[flag] == true {
            schema[flag] = true.into();
        }
    }
    if let Some(values) = schema.get_mut("enum").and_then(Value::as_array_mut) {
        for value in other["enum"].as_array().into_iter().flatten() {
            if !values.contains(value) {
                values.push(value.clone());
            }
        }
    }
    for (name, field) in other["properties"].as_object().into_iter().flatten() {
        // Do not add a property to a schema that preserves unknown fields. Once declared, the property's
        // unknown contents would be pruned.
        if preserves_unknown && schema["properties"][name].is_null() {
            continue;
        }
        widen_schema(&mut schema["properties"][name], field, &format!("{path}.{name}"))?;
    }
    for key in ["items", "additionalProperties"] {
        if !other[key].is_null() {
            widen_schema(&mut schema[key], &other[key], &format!("{path}.*"))?;
        }
    }
    Ok(())
}

fn type_of(schema: &Value) -> &str {
    if schema["additionalProperties"].is_object() { "map" } else { text(&schema["type"]) }
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or("unspecified")
}

fn require_equal(what: &str, one: &str, other: &str) -> Result<(), Incompatible> {
    if one == other {
        return Ok(());
    }
    Err(Incompatible { what: what.to_owned(), one: one.to_owned(), other: other.to_owned() })
}
