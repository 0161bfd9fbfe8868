//! Computes a volume's files from ConfigMaps, Secrets, pod fields, tokens and certificates. Writes nothing.

use std::{
    collections::BTreeMap,
    path::{Component, Path, PathBuf},
    sync::Arc,
};

use k8s_openapi::api::certificates::v1::ClusterTrustBundle;
use k8s_openapi::api::core::v1::{
    ClusterTrustBundleProjection, ConfigMap, Container, DownwardAPIVolumeFile, KeyToPath, Pod,
    ProjectedVolumeSource, Secret, Volume,
};

use super::{
    Error,
    certificate::{Issued, SourceKey},
    trust_bundle,
};
use crate::{
    budget::Budget,
    env::{self, Facts, Sources, field},
    limits, spec,
};

/// The default file mode.
const MODE_DEFAULT: i32 = 0o644;

/// A file in a volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct File {
    /// The file's contents.
    pub data: Vec<u8>,
    /// The permission bits.
    pub mode: u32,
    /// The owner's UID, or `None` for root.
    pub owner: Option<u32>,
}

/// Files by relative path.
pub type Payload = BTreeMap<String, File>;

/// The parameters of a requested service account token.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TokenSpec {
    /// The token's audience. Empty for the API server.
    pub audience: String,
    /// The requested lifetime, in seconds.
    pub expiration_s: i64,
}

/// Looks up the ClusterTrustBundles that match a projection's name or signer.
pub type TrustBundles<'a> =
    dyn Fn(&ClusterTrustBundleProjection) -> Result<Vec<Arc<ClusterTrustBundle>>, env::Error> + 'a;

/// The inputs for generating a volume's files.
pub struct Inputs<'a> {
    /// The pod and its node.
    pub facts: Facts<'a>,
    /// ConfigMaps and Secrets.
    pub sources: &'a dyn Sources,
    /// The tokens issued for the pod.
    pub tokens: &'a BTreeMap<TokenSpec, String>,
    /// Certificates that were issued for the pod.
    pub certificates: &'a BTreeMap<SourceKey, Arc<Issued>>,
    /// ClusterTrustBundles.
    pub trust_bundles: &'a TrustBundles<'a>,
    /// The size budget shared by all of the pod's volumes.
    pub budget: Budget,
}

/// The tokens a volume needs.
pub fn tokens(volume: &Volume) -> Vec<TokenSpec> {
    let sources = volume.projected.iter().flat_map(|p| p.sources.iter().flatten());
    sources.filter_map(|s| s.service_account_token.as_ref()).map(token_spec).collect()
}

fn token_spec(token: &k8s_openapi::api::core::v1::ServiceAccountTokenProjection) -> TokenSpec {
    TokenSpec {
        audience: token.audience.clone().unwrap_or_default(),
        expiration_s: token.expiration_seconds.unwrap_or(3_600),
    }
}

/// Returns a volume's files, or `None` if its type has no generated files.
pub fn of(inputs: &Inputs<'_>, volume: &Volume) -> Option<Result<Payload, Error>> {
    if let Some(source) = &volume.config_map {
        let mode = source.default_mode;
        return Some(config_map(inputs, &source.name, source.items.as_deref(), mode, source.optional));
    }
    if let Some(source) = &volume.secret {
        let name = source.secret_name.as_deref().unwrap_or("");
        return Some(secret(inputs, name, source.items.as_deref(), source.default_mode, source.optional));
    }
    if let Some(source) = &volume.downward_api {
        return Some(downward(inputs, source.items.as_deref(), source.default_mode));
    }
    volume.projected.as_ref().map(|source| projected(inputs, &volume.name, source))
}

fn projected(inputs: &Inputs<'_>, volume: &str, source: &ProjectedVolumeSource) -> Result<Payload, Error> {
    let mode = source.default_mode;
    let mut payload = Payload::new();
    for (at, part) in source.sources.iter().flatten().enumerate() {
        if let Some(map) = &part.config_map {
            payload.extend(config_map(inputs, &map.name, map.items.as_deref(), mode, map.optional)?);
        }
        if let Some(from) = &part.secret {
            payload.extend(secret(inputs, &from.name, from.items.as_deref(), mode, from.optional)?);
        }
        if let Some(from) = &part.downward_api {
            payload.extend(downward(inputs, from.items.as_deref(), mode)?);
        }
        if let Some(token) = &part.service_account_token {
            let text =
                inputs.tokens.get(&token_spec(token)).ok_or(Error::NotIssued("service account token"))?;
            payload.extend(credential(inputs, &token.path, text.clone(), mode)?);
        }
        if let Some(from) = &part.cluster_trust_bundle {
            let text = trust_bundle::file(from, &(inputs.trust_bundles)(from)?, &inputs.budget)?;
            payload.extend(credential(inputs, &from.path, text, mode)?);
        }
        if let Some(from) = &part.pod_certificate {
            let issued =
                inputs.certificates.get(&(volume.to_owned(), at)).ok_or(Error::NotIssued("certificate"))?;
            for (path, text) in [
                (&from.credential_bundle_path, format!("{}{}", issued.key, issued.chain)),
                (&from.key_path, issued.key.clone()),
                (&from.certificate_chain_path, issued.chain.clone()),
            ] {
                if let Some(path) = path.as_deref().filter(|path| !path.is_empty()) {
                    payload.extend(credential(inputs, path, text, mode)?);
                }
            }
        }
    }
    Ok(payload)
}

/// Builds a single credential file, with the same mode and owner as a service account token file.
fn credential(inputs: &Inputs<'_>, path: &str, text: String, mode: Option<i32>) -> Result<Payload, Error> {
    let (mode, owner) = token_access(inputs.facts.pod, mode);
    let mut file = Payload::new();
    put(inputs, &mut file, path, text.into_bytes(), mode)?;
    file.values_mut().for_each(|file| file.owner = owner);
    Ok(file)
}

/// Returns a token file's mode and owner. Access is restricted if the pod has an `fsGroup` or all containers
/// run as the same user.
fn token_access(pod: &Pod, default: Option<i32>) -> (Option<i32>, Option<u32>) {
    let context = spec::of(pod).security_context.as_ref();
    let of_pod = context.and_then(|context| context.run_as_user);
    let containers = spec::init(pod).iter().chain(spec::regular(pod));
    let mut users =
        containers.map(|c| c.security_context.as_ref().and_then(|own| own.run_as_user).or(of_pod));
    let user = users.next().flatten().filter(|first| users.all(|other| other == Some(*first)));
    let is_known = user.is_some() || context.is_some_and(|context| context.fs_group.is_some());
    (if is_known { Some(0o600) } else { default }, user.and_then(|user| u32::try_from(user).ok()))
}

fn config_map(
    inputs: &Inputs<'_>,
    name: &str,
    items: Option<&[KeyToPath]>,
    mode: Option<i32>,
    optional: Option<bool>,
) -> Result<Payload, Error> {
    let map = env::require_unless_optional(inputs.sources.config_map(name)?, optional, "configmap", name)?;
    let Some(map) = map else { return Ok(Payload::new()) };
    select(inputs, &entries_of_map(&map), items, mode, optional == Some(true), Error::ConfigMapKey)
}

fn entries_of_map(map: &ConfigMap) -> BTreeMap<&str, &[u8]> {
    let text = map.data.iter().flatten().map(|(key, value)| (key.as_str(), value.as_bytes()));
    let binary = map.binary_data.iter().flatten().map(|(key, value)| (key.as_str(), value.0.as_slice()));
    text.chain(binary).collect()
}

fn secret(
    inputs: &Inputs<'_>,
    name: &str,
    items: Option<&[KeyToPath]>,
    mode: Option<i32>,
    optional: Option<bool>,
) -> Result<Payload, Error> {
    let secret = env::require_unless_optional(inputs.sources.secret(name)?, optional, "secret", name)?;
    let Some(secret) = secret else { return Ok(Payload::new()) };
    select(inputs, &entries_of_secret(&secret), items, mode, optional == Some(true), Error::SecretKey)
}

fn entries_of_secret(secret: &Secret) -> BTreeMap<&str, &[u8]> {
    secret.data.iter().flatten().map(|(key, value)| (key.as_str(), value.0.as_slice())).collect()
}

fn select(
    inputs: &Inputs<'_>,
    entries: &BTreeMap<&str, &[u8]>,
    items: Option<&[KeyToPath]>,
    mode: Option<i32>,
    optional: bool,
    missing: fn(String) -> Error,
) -> Result<Payload, Error> {
    let mut payload = Payload::new();
    // Charge the scan of the ConfigMap's or Secret's keys to the pod's volume size budget, because the scan
    // takes time even if no key is selected.
    inputs.budget.spend(entries.len() * size_of::<(&str, &[u8])>())?;
    match items.filter(|items| !items.is_empty()) {
        None => {
            for (key, data) in entries {
                put(inputs, &mut payload, key, data.to_vec(), mode)?;
            }
        }
        Some(items) => {
            for item in items {
                match entries.get(item.key.as_str()) {
                    Some(data) => put(inputs, &mut payload, &item.path, data.to_vec(), item.mode.or(mode))?,
                    None if optional => {}
                    None => return Err(missing(item.key.clone())),
                }
            }
        }
    }
    Ok(payload)
}

fn downward(
    inputs: &Inputs<'_>,
    items: Option<&[DownwardAPIVolumeFile]>,
    mode: Option<i32>,
) -> Result<Payload, Error> {
    let mut payload = Payload::new();
    let nobody = Container::default();
    for item in items.unwrap_or(&[]) {
        let text = match (&item.field_ref, &item.resource_field_ref) {
            (Some(field), _) => field::of_pod(&inputs.facts, &field.field_path)?,
            (None, Some(resource)) => field::of_resources(&inputs.facts, &nobody, resource)?,
            (None, None) => String::new(),
        };
        put(inputs, &mut payload, &item.path, text.into_bytes(), item.mode.or(mode))?;
    }
    Ok(payload)
}

fn put(
    inputs: &Inputs<'_>,
    payload: &mut Payload,
    path: &str,
    data: Vec<u8>,
    mode: Option<i32>,
) -> Result<(), Error> {
    let inside = normalize_relative(path).and_then(|path| path.into_os_string().into_string().ok());
    let Some(inside) = inside.filter(|path| !path.is_empty()) else {
        return Err(Error::InvalidPath(path.to_owned()));
    };
    inputs.budget.spend(data.len() + inside.split('/').count() * limits::FILE_BYTES)?;
    let mode = u32::try_from(mode.unwrap_or(MODE_DEFAULT)).unwrap_or(0) & 0o777;
    payload.insert(inside, File { data, mode, owner: None });
    Ok(())
}

/// Normalizes a relative path. Returns `None` if it is absolute or contains `..`.
pub fn normalize_relative(path: &str) -> Option<PathBuf> {
    let mut inside = PathBuf::new();
    for part in Path::new(path).components() {
        match part {
            Component::CurDir => {}
            Component::Normal(name) => inside.push(name),
            Component::ParentDir | Component::RootDir | Component::Prefix(_) => return None,
        }
    }
    Some(inside)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_not_world_readable_if_its_readers_are_known() {
        use serde_json::json;
        for (of_pod, of_second, expected) in [
            (json!({}), json!({}), (Some(0o644), None)),
            (json!({"runAsUser": 7}), json!({}), (Some(0o600), Some(7))),
            (json!({"runAsUser": 7}), json!({"runAsUser": 8}), (Some(0o644), None)),
            (json!({}), json!({"runAsUser": 8}), (Some(0o644), None)),
            (json!({"fsGroup": 9}), json!({}), (Some(0o600), None)),
        ] {
            let containers = json!([{"name": "a"}, {"name": "b", "securityContext": of_second}]);
            let pod = json!({"spec": {"securityContext": of_pod, "containers": containers}});
            assert_eq!(token_access(&serde_json::from_value(pod).unwrap(), Some(0o644)), expected);
        }
    }

    #[test]
    fn paths_stay_inside() {
        for (path, expect) in [
            ("a/b", Some("a/b")),
            ("./a//b/.", Some("a/b")),
            (".", Some("")),
            ("..a", Some("..a")),
            ("/a", None),
            ("a/../b", None),
        ] {
            assert_eq!(normalize_relative(path).as_deref(), expect.map(Path::new), "{path}");
        }
    }

    #[test]
    fn repeated_projection_of_a_large_key_is_bounded() {
        use serde_json::json;

        struct Large;
        impl Sources for Large {
            fn config_map(&self, _: &str) -> Result<Option<Arc<ConfigMap>>, env::Error> {
                let data = Some([("k".to_owned(), "x".repeat(1 << 20))].into());
                Ok(Some(Arc::new(ConfigMap { data, ..ConfigMap::default() })))
            }

            fn secret(&self, _: &str) -> Result<Option<Arc<Secret>>, env::Error> {
                Ok(None)
            }
        }
        let (pod, tokens, certificates) = (Pod::default(), BTreeMap::new(), BTreeMap::new());
        let allocatable = field::Allocatable { cpu_millis: 1, memory_bytes: 1, disk_bytes: 1 };
        let facts = Facts { pod: &pod, pod_ips: &[], host_ips: &[], allocatable: &allocatable };
        let inputs = Inputs {
            facts,
            sources: &Large,
            tokens: &tokens,
            certificates: &certificates,
            trust_bundles: &|_| Ok(Vec::new()),
            budget: Budget::new("files", 4 << 20),
        };
        let items = json!([{"key": "k", "path": "a"}, {"key": "k", "path": "b"}]);
        let volume =
            serde_json::from_value(json!({"name": "v", "configMap": {"name": "c", "items": items}})).unwrap();
        assert_eq!(of(&inputs, &volume).unwrap().unwrap().len(), 2);
        assert!(of(&inputs, &volume).unwrap().is_err(), "the budget is one for all volumes");
    }
}
