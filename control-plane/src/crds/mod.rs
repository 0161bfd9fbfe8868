//! The CustomResourceDefinitions that a server was built with, and how they change during a rolling upgrade.

mod install;
mod plan;
#[cfg(test)]
mod tests;

use std::{collections::BTreeSet, sync::Arc};

use registry::Converter;
use serde::Serialize;
use serde_json::Value;

use crate::Error;

pub(crate) use install::Installer;

/// A CustomResourceDefinition for [`Builder::crd`](crate::Builder::crd), with instructions for upgrades.
///
/// ```
/// # let definition = kontiki::serde_json::json!({});
/// // `spec.size` of v1 is named `spec.replicas` in v2.
/// let crd = kontiki::Crd::new(definition).conversion(|object, _from, to| {
///     let (old, new) = if to == "v2" { ("size", "replicas") } else { ("replicas", "size") };
///     if let Some(value) = object.get_mut("spec").and_then(|spec| spec.as_object_mut()?.remove(old)) {
///         object["spec"][new] = value;
///     }
///     Ok(())
/// });
/// let builder = kontiki::ControlPlane::builder().crd(crd);
/// ```
#[derive(Clone, Debug)]
#[must_use]
pub struct Crd {
    manifest: Result<Value, Arc<serde_json::Error>>,
    converter: Converter,
    removed: BTreeSet<(String, String)>,
}

impl Crd {
    /// Takes anything that serializes to a CustomResourceDefinition. Errors are reported when the server
    /// starts.
    pub fn new(definition: impl Serialize) -> Self {
        let manifest = serde_json::to_value(definition).map_err(Arc::new);
        Self { manifest, converter: Converter::default(), removed: BTreeSet::new() }
    }

    /// Converts objects with a function instead of a webhook.
    ///
    /// The function receives the object, its version and the desired version, such as `v1` and `v2`. It must
    /// handle every pair of versions in this definition, lose no data in a round trip, and not block. The
    /// server sets `apiVersion`. In `metadata`, only labels and annotations can be changed. An error fails
    /// the request.
    pub fn conversion(
        mut self,
        convert: impl Fn(&mut Value, &str, &str) -> Result<(), Box<dyn std::error::Error + Send + Sync>>
        + Send
        + Sync
        + 'static,
    ) -> Self {
        self.converter.function = Some(Arc::new(convert));
        self
    }

    /// Removes a field declared by an earlier release from a version's schema, once all members request the
    /// removal. Later writes prune the field's values.
    ///
    /// `path` is dot-separated, as in `spec.tier`. `*` matches list items or map values, as in
    /// `spec.ports.*.name`.
    pub fn remove_field(mut self, version: impl Into<String>, path: impl Into<String>) -> Self {
        self.removed.insert((version.into(), path.into()));
        self
    }

    pub(crate) fn build(self) -> Result<Definition, Error> {
        let Self { manifest, mut converter, removed } = self;
        let mut manifest =
            manifest.map_err(|why| Error::Options(format!("a CRD cannot be serialized: {why}")))?;
        let name = api::meta::name(&manifest).to_owned();
        let invalid = |why: &str| Error::Crd { name: name.clone(), why: why.to_owned() };
        if manifest["kind"] != "CustomResourceDefinition" || name.is_empty() {
            return Err(invalid("it needs the kind CustomResourceDefinition and a name"));
        }
        if !matches!(manifest["metadata"]["annotations"], Value::Null | Value::Object(_)) {
            return Err(invalid("metadata.annotations must be a map"));
        }
        if let Some(fields) = manifest.as_object_mut() {
            // CRD generators emit an empty status.
            fields.remove("status");
        }
        if converter.function.is_some() {
            manifest["metadata"]["annotations"][Converter::ANNOTATION] = "true".into();
            if !Converter::is_required_by(&manifest) {
                return Err(invalid("it has both a conversion function and a conversion webhook"));
            }
        }
        for (version, path) in &removed {
            if plan::remove_field(&mut manifest, version, path).is_some() {
                return Err(invalid(&format!("{path} is to be removed, but {version} still declares it")));
            }
        }
        converter.versions = plan::versions(&manifest)
            .filter_map(|version| version["name"].as_str())
            .map(str::to_owned)
            .collect();
        Ok(Definition { name, manifest, converter, removed })
    }
}

impl<T: Serialize> From<T> for Crd {
    fn from(definition: T) -> Self {
        Self::new(definition)
    }
}

/// A [`Crd`] that has passed offline validation.
pub(crate) struct Definition {
    pub(crate) name: String,
    pub(crate) converter: Converter,
    manifest: Value,
    /// The version and path of each field to remove.
    removed: BTreeSet<(String, String)>,
}
