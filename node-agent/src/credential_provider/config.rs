//! The kubelet's `CredentialProviderConfig`: which providers there are, and for which images.

use std::{
    fs,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    time::Duration,
};

use serde::Deserialize;

use super::Error;

/// The versions of requests and responses. They have the same fields, as far as they are used here.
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
    /// The file name of its binary.
    pub name: String,
    /// The images that it is asked for.
    pub match_images: Vec<String>,
    default_cache_duration: String,
    /// The API version of its requests and responses.
    pub api_version: String,
    /// Its arguments.
    #[serde(default)]
    pub args: Vec<String>,
    /// Its variables besides the agent's.
    #[serde(default)]
    pub env: Vec<Variable>,
    token_attributes: Option<serde_json::Value>,
    /// Where it is.
    #[serde(skip)]
    pub program: PathBuf,
}

/// An environment variable of a provider.
#[derive(Debug, Deserialize)]
pub struct Variable {
    /// Its name.
    pub name: String,
    /// Its value.
    pub value: String,
}

/// Reads a file in YAML or JSON, whose binaries are in `bin_dir`.
pub(super) fn read(file: &Path, bin_dir: &Path) -> Result<Vec<Provider>, Error> {
    let bytes = fs::read(file)?;
    // By way of a tree, so that the parser of YAML is compiled for one type only.
    let tree: serde_json::Value = serde_saphyr::from_slice(&bytes).map_err(Box::new)?;
    let Config { kind, mut providers } = serde_json::from_value(tree)?;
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
    /// How long an answer is kept that says this about it, or nothing.
    pub(super) fn cache_duration(&self, said: Option<&str>) -> Result<Duration, Error> {
        let text = said.unwrap_or(&self.default_cache_duration);
        let duration = go_duration::parse(text).ok();
        duration.ok_or_else(|| Error::Duration(text.to_owned()))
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
