//! Builds a container's environment from Services, ConfigMaps, Secrets, pod fields and variable references.
//!
//! Resolution is pure: all inputs come from [`Sources`] or a [`file::Read`]. Order and precedence match
//! upstream: `env` overrides `envFrom`, which overrides service variables, and later entries override earlier
//! ones.

pub mod expand;
pub mod field;
pub mod file;
pub mod services;

use std::{collections::BTreeMap, io};

use k8s_openapi::api::core::v1::{ConfigMap, Container, EnvVarSource, Pod, Secret, Volume};

use crate::{
    budget::{Budget, Exceeded},
    limits,
};

/// Why a value that a pod refers to cannot be resolved.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Error {
    #[error("failed to sync configmap or secret cache: timed out waiting for the condition")]
    NotSynced,
    #[error("services have not yet been read at least once, cannot construct envvars")]
    ServicesNotSynced,
    #[error("{:?} exceeds the limit of {} ConfigMaps and Secrets per pod", .0, limits::POD_REFERENCES_MAX)]
    TooManyReferences(String),
    #[error("{0} {1:?} not found")]
    NotFound(&'static str, String),
    #[error("couldn't find key {key} in {kind} {namespace}/{name}")]
    KeyNotFound { key: String, kind: &'static str, namespace: String, name: String },
    #[error("unsupported fieldPath: {0}")]
    FieldPath(String),
    #[error("unsupported resource: {0}")]
    Resource(String),
    #[error("invalid divisor {0:?}")]
    Divisor(String),
    #[error("container {0} not found")]
    UnknownContainer(String),
    #[error("fileKeyRef references {0:?}, which is not an emptyDir volume of the pod")]
    NoEmptyDir(String),
    #[error("couldn't read env file {0:?}")]
    ReadFile(String, #[source] io::Error),
    #[error("couldn't parse env file {0:?}")]
    ParseFile(String, #[source] file::SyntaxError),
    #[error("environment variable key {0:?} not found in file {1:?}")]
    KeyNotInFile(String, String),
    #[error(transparent)]
    Budget(#[from] Exceeded),
}

/// The objects that environment variables can reference.
pub trait Sources {
    /// Looks up a ConfigMap in the pod's namespace. Fails if its state is currently unknown.
    fn config_map(&self, name: &str) -> Result<Option<std::sync::Arc<ConfigMap>>, Error>;
    /// Looks up a Secret in the pod's namespace. Fails if its state is currently unknown.
    fn secret(&self, name: &str) -> Result<Option<std::sync::Arc<Secret>>, Error>;
}

/// The inputs of the downward API.
#[derive(Clone, Debug)]
pub struct Facts<'a> {
    /// The pod, with its current addresses.
    pub pod: &'a Pod,
    /// Addresses of the pod.
    pub pod_ips: &'a [String],
    /// Addresses of the node.
    pub host_ips: &'a [String],
    /// The default limits for containers that set none.
    pub allocatable: &'a field::Allocatable,
}

/// Returns a container's environment variables, in the order passed to the runtime.
pub fn of(
    facts: &Facts<'_>,
    container: &Container,
    services: BTreeMap<String, String>,
    sources: &dyn Sources,
    read: file::Read<'_>,
) -> Result<Vec<(String, String)>, Error> {
    let mut known: BTreeMap<String, String> = BTreeMap::new();
    let mut ordered: Vec<String> = Vec::new();
    let budget = Budget::of_container("the environment variables", facts.pod);
    // Each `fileKeyRef` reads its whole file, so limit the total number of bytes read.
    let files = Budget::of_container("reading the files of environment variables", facts.pod);
    let read = |volume: &Volume, path: &str| {
        let text = read(volume, path)?;
        files.spend(text.len()).map(|()| text).map_err(io::Error::other)
    };
    for (name, value) in from_whole_objects(container, sources, &budget)? {
        set(&mut known, &mut ordered, name, value);
    }
    for variable in container.env.iter().flatten() {
        let value = match (&variable.value, &variable.value_from) {
            (Some(text), _) if !text.is_empty() => {
                let lookup = |name: &str| known.get(name).or_else(|| services.get(name)).map(String::as_str);
                // Expand with a temporary size budget. The result is charged below to the budget for the
                // container's whole environment.
                Some(expand::expand(
                    text,
                    lookup,
                    &Budget::of_container("the environment variables", facts.pod),
                )?)
            }
            (_, Some(EnvVarSource { file_key_ref: Some(selector), .. })) => {
                file::value(facts.pod, selector, &read)?
            }
            (_, Some(source)) => from_source(facts, container, source, sources)?,
            _ => Some(String::new()),
        };
        if let Some(value) = value {
            budget.spend(limits::VARIABLE_BYTES + variable.name.len() + value.len())?;
            set(&mut known, &mut ordered, variable.name.clone(), value);
        }
    }
    let mut all: Vec<(String, String)> = Vec::with_capacity(ordered.len() + services.len());
    for name in ordered {
        let value = known.get(&name).cloned().unwrap_or_default();
        all.push((name, value));
    }
    all.extend(services.into_iter().filter(|(name, _)| !known.contains_key(name)));
    Ok(all)
}

/// Indexes variables by name.
pub fn by_name(variables: &[(String, String)]) -> BTreeMap<&str, &str> {
    variables.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect()
}

fn set(known: &mut BTreeMap<String, String>, ordered: &mut Vec<String>, name: String, value: String) {
    if known.insert(name.clone(), value).is_none() {
        ordered.push(name);
    }
}

fn from_whole_objects(
    container: &Container,
    sources: &dyn Sources,
    budget: &Budget,
) -> Result<Vec<(String, String)>, Error> {
    let mut found = Vec::new();
    for source in container.env_from.iter().flatten() {
        let prefix = source.prefix.as_deref().unwrap_or("");
        let mut add = |key: &str, value: String| {
            let spent = budget.spend(limits::VARIABLE_BYTES + prefix.len() + key.len() + value.len());
            spent.map(|()| found.push((format!("{prefix}{key}"), value)))
        };
        if let Some(r#ref) = &source.config_map_ref {
            let map = sources.config_map(&r#ref.name)?;
            let map = require_unless_optional(map, r#ref.optional, "configmap", &r#ref.name)?;
            let mut data = map.iter().filter_map(|m| m.data.as_ref()).flatten();
            data.try_for_each(|(key, value)| add(key, value.clone()))?;
        }
        if let Some(r#ref) = &source.secret_ref {
            let secret = sources.secret(&r#ref.name)?;
            let secret = require_unless_optional(secret, r#ref.optional, "secret", &r#ref.name)?;
            let mut data = secret.iter().filter_map(|s| s.data.as_ref()).flatten();
            data.try_for_each(|(key, value)| add(key, text(&value.0)))?;
        }
    }
    Ok(found)
}

fn from_source(
    facts: &Facts<'_>,
    container: &Container,
    source: &EnvVarSource,
    sources: &dyn Sources,
) -> Result<Option<String>, Error> {
    if let Some(field) = &source.field_ref {
        return field::of_pod(facts, &field.field_path).map(Some);
    }
    if let Some(resource) = &source.resource_field_ref {
        return field::of_resources(facts, container, resource).map(Some);
    }
    if let Some(selector) = &source.config_map_key_ref {
        let map = require_unless_optional(
            sources.config_map(&selector.name)?,
            selector.optional,
            "configmap",
            &selector.name,
        )?;
        let Some(map) = map else { return Ok(None) };
        let value = map.data.as_ref().and_then(|d| d.get(&selector.key)).cloned();
        return key(value, selector.optional, &selector.key, "ConfigMap", facts, &selector.name);
    }
    if let Some(selector) = &source.secret_key_ref {
        let secret = require_unless_optional(
            sources.secret(&selector.name)?,
            selector.optional,
            "secret",
            &selector.name,
        )?;
        let Some(secret) = secret else { return Ok(None) };
        let value = secret.data.as_ref().and_then(|d| d.get(&selector.key)).map(|v| text(&v.0));
        return key(value, selector.optional, &selector.key, "Secret", facts, &selector.name);
    }
    Ok(Some(String::new()))
}

pub(crate) fn require_unless_optional<T>(
    found: Option<T>,
    optional: Option<bool>,
    what: &'static str,
    name: &str,
) -> Result<Option<T>, Error> {
    if found.is_none() && !optional.unwrap_or(false) {
        return Err(Error::NotFound(what, name.to_owned()));
    }
    Ok(found)
}

fn key(
    value: Option<String>,
    optional: Option<bool>,
    key: &str,
    kind: &'static str,
    facts: &Facts<'_>,
    name: &str,
) -> Result<Option<String>, Error> {
    if value.is_none() && !optional.unwrap_or(false) {
        let namespace = crate::spec::namespace(facts.pod).to_owned();
        return Err(Error::KeyNotFound { key: key.to_owned(), kind, namespace, name: name.to_owned() });
    }
    Ok(value)
}

/// Replaces each invalid byte with U+FFFD. containerd does the same when it encodes the OCI runtime
/// configuration as JSON.
fn text(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        text.push_str(chunk.valid());
        text.extend(chunk.invalid().iter().map(|_| char::REPLACEMENT_CHARACTER));
    }
    text
}

#[cfg(test)]
mod tests;
