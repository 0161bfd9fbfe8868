//! Decides how a starting server merges the CRD that it was built with into the stored CRD. No I/O.
//!
//! Each member records a digest of its own definition in the stored CRD. While the digests differ, members
//! make only additive changes. Once the digests agree, the common definition takes effect, but versions and
//! fields from other releases are retained. The digests are stored in the CRD itself, so one compare-and-swap
//! covers both the change and the digests it is based on.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::Hasher as _;

use client::crd::{Incompatible, widen};
use registry::Converter;
use serde_json::{Value, json};

use super::Definition;

/// Annotation with a JSON map from each member to the digest of the definition that it last started with.
const MEMBERS: &str = "kontiki.io/member-definitions";

/// The servers that must all run with the same CRD before its non-additive changes take effect.
pub(super) struct Membership {
    pub(super) own: String,
    /// All members, including learners and members that are down. `None` with an external etcd, in which case
    /// every server that has recorded a digest must agree.
    pub(super) all: Option<BTreeSet<String>>,
}

/// Why a server cannot start with the CRD that it was built with.
#[derive(Debug, thiserror::Error)]
pub(super) enum Refusal {
    #[error(transparent)]
    Incompatible(#[from] Incompatible),
    #[error("objects may be stored as {0} (see status.storedVersions), which this release cannot convert")]
    UnknownStoredVersion(String),
    #[error("the annotation kontiki.io/member-definitions is invalid: {0}")]
    Annotation(serde_json::Error),
}

/// Returns the CRD to create if none is stored yet.
pub(super) fn create(own: &Definition, member: &str) -> Value {
    let mut crd = own.manifest.clone();
    crd["metadata"]["annotations"][MEMBERS] = json!({member: digest(own)}).to_string().into();
    crd
}

/// Returns the CRD that should replace `stored`, with the same resource version. The API server must already
/// have validated both `own` and `stored`.
pub(super) fn update(own: &Definition, stored: &Value, members: &Membership) -> Result<Value, Refusal> {
    let recorded = api::meta::annotation(stored, MEMBERS).unwrap_or("{}");
    let mut digests: BTreeMap<String, String> = api::json::from_str(recorded).map_err(Refusal::Annotation)?;
    let all = members.all.clone().unwrap_or_else(|| digests.keys().cloned().collect());
    digests.retain(|member, _| all.contains(member));
    digests.insert(members.own.clone(), digest(own));
    let is_agreed = all.iter().all(|member| digests.get(member) == digests.get(&members.own));

    let mut next = stored.clone();
    if is_agreed && !predates_storage_version(own, stored) {
        next["spec"] = adopted_spec(own, stored.clone())?;
    } else {
        widen(&mut next, &own.manifest)?;
    }
    for field in ["labels", "annotations"] {
        for (key, value) in own.manifest["metadata"][field].as_object().into_iter().flatten() {
            if is_agreed || stored["metadata"][field][key].is_null() {
                next["metadata"][field][key] = value.clone();
            }
        }
    }
    next["metadata"]["annotations"][MEMBERS] = json!(digests).to_string().into();
    match stored_versions(stored).find(|version| !own.converter.versions.contains(*version)) {
        Some(unknown) if Converter::is_required_by(&next) => {
            Err(Refusal::UnknownStoredVersion(unknown.to_owned()))
        }
        _ => Ok(next),
    }
}

/// Whether the cluster has migrated from this release's storage version to a version unknown to this release.
fn predates_storage_version(own: &Definition, stored: &Value) -> bool {
    !own.converter.versions.contains(storage_version(stored))
        && stored_versions(stored).any(|version| version == storage_version(&own.manifest))
}

fn adopted_spec(own: &Definition, mut stored: Value) -> Result<Value, Incompatible> {
    for (version, path) in &own.removed {
        remove_field(&mut stored, version, path);
    }
    let mut adopted = own.manifest.clone();
    widen(&mut adopted, &stored)?;
    // Unless the manifest sets a `caBundle`, keep the stored one, which a CA injector may have set.
    let client = "/spec/conversion/webhook/clientConfig";
    if let Some(bundle) = stored.pointer(client).and_then(|client| client.get("caBundle"))
        && let Some(client) = adopted.pointer_mut(client).and_then(Value::as_object_mut)
    {
        client.entry("caBundle").or_insert_with(|| bundle.clone());
    }
    Ok(adopted["spec"].take())
}

/// Removes a field from the schema of a version, and returns the field's schema if it was declared.
pub(super) fn remove_field(crd: &mut Value, version: &str, path: &str) -> Option<Value> {
    let versions = crd.pointer_mut("/spec/versions")?.as_array_mut()?;
    let version = versions.iter_mut().find(|candidate| candidate["name"] == version)?;
    let mut schema = version.pointer_mut("/schema/openAPIV3Schema")?;
    let mut steps = path.split('.');
    let field = steps.next_back()?;
    for step in steps {
        schema = match step {
            "*" if schema["type"] == "array" => schema.get_mut("items")?,
            "*" => schema.get_mut("additionalProperties")?,
            name => schema.get_mut("properties")?.get_mut(name)?,
        };
    }
    let removed = schema.get_mut("properties")?.as_object_mut()?.remove(field)?;
    if let Some(required) = schema.get_mut("required").and_then(Value::as_array_mut) {
        required.retain(|name| *name != field);
    }
    Some(removed)
}

pub(super) fn versions(crd: &Value) -> impl Iterator<Item = &Value> {
    crd["spec"]["versions"].as_array().into_iter().flatten()
}

pub(super) fn storage_version(crd: &Value) -> &str {
    versions(crd)
        .find(|version| version["storage"] == true)
        .and_then(|version| version["name"].as_str())
        .unwrap_or_default()
}

fn stored_versions(crd: &Value) -> impl Iterator<Item = &str> {
    crd["status"]["storedVersions"].as_array().into_iter().flatten().filter_map(Value::as_str)
}

/// Returns the FNV-1a hash of the definition's key-sorted JSON. The result is stable across builds.
fn digest(own: &Definition) -> String {
    let mut content = json!([own.manifest["spec"], own.removed, own.converter.function.is_some()]);
    content.sort_all_objects();
    let mut hasher = fnv::FnvHasher::default();
    hasher.write(content.to_string().as_bytes());
    format!("{:016x}", hasher.finish())
}
