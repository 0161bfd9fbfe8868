//! Selects and parses the network configuration.

use std::path::{Path, PathBuf};
use std::{fs, io};

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{Cni, Error, Result};

/// The supported specification versions, newest first.
const VERSIONS: [&str; 7] = ["1.1.0", "1.0.0", "0.4.0", "0.3.1", "0.3.0", "0.2.0", "0.1.0"];

/// A chain of plugins, in the format of a `.conflist` file.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct List {
    pub name: String,
    pub cni_version: Option<String>,
    pub plugins: Vec<Value>,
}

impl List {
    /// Loads the first configuration in file name order. An invalid file is not skipped, because the next
    /// one may connect pods to another network, or bypass a policy or a service mesh.
    pub fn load(options: &Cni) -> Result<Self> {
        let directory = options.conf_dir.as_deref().unwrap_or(Path::new(""));
        let failed = |why| Error::Invalid(format!("cni plugin not initialized: {why}"));
        let path = files(directory, &["conf", "conflist", "json"]).into_iter().next();
        let path = path.ok_or_else(|| failed(format!("no CNI configuration in {}", directory.display())))?;
        Self::read(&path).map_err(|why| failed(format!("{}: {why}", path.display())))
    }

    fn read(path: &Path) -> io::Result<Self> {
        let mut value = read_json(path)?;
        if !has_extension(path, "conflist") {
            value = json!({"cniVersion": value["cniVersion"], "name": value["name"], "plugins": [value],
                "loadOnlyInlinedPlugins": true});
        }
        let mut list: Self = api::json::from_value(value.clone()).map_err(io::Error::other)?;
        let offered = || value["cniVersions"].as_array().into_iter().flatten().chain([&value["cniVersion"]]);
        if let Some(newest) = VERSIONS.into_iter().find(|version| offered().any(|other| other == version)) {
            list.cni_version = Some(newest.into());
        }
        if value["loadOnlyInlinedPlugins"] != true {
            for path in files(&path.with_file_name(&list.name), &["conf"]) {
                list.plugins.push(read_json(&path)?);
            }
        }
        let has_types = list.plugins.iter().all(|plugin| plugin["type"].is_string());
        if list.name.is_empty() || list.plugins.is_empty() || !has_types {
            return Err(io::Error::other("a network needs a name and plugins, each with a type"));
        }
        Ok(list)
    }

    /// Compares the specification version with a major and minor version.
    pub fn is_at_least(&self, version: [u32; 2]) -> bool {
        let parts = self.cni_version.iter().flat_map(|own| own.split('.'));
        parts.map_while(|part| part.parse::<u32>().ok()).ge(version)
    }
}

/// Whether a plugin's configuration asks for this key of `runtimeConfig`.
pub fn declares(plugin: &Value, capability: &str) -> bool {
    plugin["capabilities"][capability] == true
}

fn files(directory: &Path, extensions: &[&str]) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let mut paths: Vec<_> = entries.map(|entry| entry.path()).collect();
    paths.retain(|path| extensions.iter().any(|wanted| has_extension(path, wanted)) && !path.is_dir());
    paths.sort();
    paths
}

fn has_extension(path: &Path, wanted: &str) -> bool {
    path.extension().is_some_and(|extension| extension == wanted)
}

fn read_json(path: &Path) -> io::Result<Value> {
    api::json::from_slice(&fs::read(path)?).map_err(io::Error::other)
}
