//! Parses the kubelet's `CredentialProviderConfig`, which maps images to credential providers.

use std::{
    fs,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    time::Duration,
};

use serde::Deserialize;

use super::Error;

/// Supported request and response API versions. The fields used here are identical in all of them.
const API_VERSIONS: [&str; 3] = [
    "credentialprovider.kubelet.k8s.io/v1",
    "credentialprovider.kubelet.k8s.io/v1beta1",
    "credentialprovider.kubelet.k8s.io/v1alpha1",
];

#[derive(Deserialize)]
struct Config {
    kind: String,
    providers: Vec<Provider>,
}

/// One credential provider.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Provider {
    /// The file name of the provider's binary.
    pub name: String,
    /// Patterns of the images for which the provider is invoked.
    pub match_images: Vec<String>,
    default_cache_duration: String,
    /// The API version of requests and responses.
    pub api_version: String,
    /// Command-line arguments.
    pub args: Option<Vec<String>>,
    /// Environment variables added to those inherited from the agent.
    pub env: Option<Vec<Variable>>,
    token_attributes: Option<serde_json::Value>,
    /// The path of the provider's binary.
    #[serde(skip)]
    pub program: PathBuf,
}

/// An environment variable of a provider.
#[derive(Debug, Deserialize)]
pub struct Variable {
    /// The variable's name.
    pub name: String,
    /// The variable's value.
    #[serde(default)]
    pub value: String,
}

/// Reads a YAML or JSON configuration file, or all such files of a directory in lexical order. Provider
/// binaries are resolved in `bin_dir`.
pub(super) fn read(path: &Path, bin_dir: &Path) -> Result<Vec<Provider>, Error> {
    if !path.is_dir() {
        return read_file(path, bin_dir);
    }
    let mut files = Vec::new();
    for entry in fs::read_dir(path)? {
        let file = entry?.path();
        if !file.is_dir()
            && matches!(file.extension().and_then(|it| it.to_str()), Some("json" | "yaml" | "yml"))
        {
            files.push(file);
        }
    }
    files.sort();
    let mut providers = Vec::new();
    for file in files {
        providers.extend(read_file(&file, bin_dir).map_err(|why| Error::File(file.clone(), Box::new(why)))?);
    }
    if providers.is_empty() { Err(Error::NoProviders) } else { Ok(providers) }
}

fn read_file(file: &Path, bin_dir: &Path) -> Result<Vec<Provider>, Error> {
    let bytes = fs::read(file)?;
    // Parse into a `Value` first, so that the YAML parser is instantiated for only one type.
    let tree = api::yaml::document(&bytes, api::yaml::Options::default()).map_err(Box::new)?;
    let Config { kind, mut providers } = api::json::from_value(tree)?;
    if kind != "CredentialProviderConfig" {
        return Err(Error::Kind);
    }
    for provider in &mut providers {
        provider.program = bin_dir.join(&provider.name);
        provider.check().map_err(|why| Error::Provider(provider.name.clone(), Box::new(why)))?;
    }
    Ok(providers)
}

impl Provider {
    /// Parses a response's cache duration, falling back to the provider's default. A negative duration, as
    /// computed for a token that is about to expire, prevents caching.
    pub(super) fn cache_duration(&self, duration_text: Option<&str>) -> Result<Duration, Error> {
        let text = duration_text.unwrap_or(&self.default_cache_duration);
        let nanos = go_duration::parse_nanos(text).ok_or_else(|| Error::Duration(text.to_owned()))?;
        Ok(Duration::from_nanos(u64::try_from(nanos).unwrap_or(0)))
    }

    fn check(&self) -> Result<(), Error> {
        let is_program = |file: fs::Metadata| file.is_file() && file.permissions().mode() & 0o111 != 0;
        if self.name.contains('/') || !fs::metadata(&self.program).is_ok_and(is_program) {
            return Err(Error::NoBinary(self.program.clone()));
        }
        if !API_VERSIONS.contains(&self.api_version.as_str()) {
            return Err(Error::ApiVersion(self.api_version.clone()));
        }
        if self.match_images.is_empty() {
            return Err(Error::NoImages);
        }
        if self.token_attributes.is_some() {
            return Err(Error::TokenAttributes);
        }
        self.cache_duration(None).map(|_| ())
    }
}
