//! Loads a node's CDI spec files and resolves device names.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use serde::Deserialize;

use super::edits::Edits;
use crate::cdi_file;
use crate::error::{Error, Result};
use crate::image::config::nullable;
use crate::limits::CDI_SPEC_BYTES_MAX;

/// A CDI spec file, which defines devices of one kind, such as `nvidia.com/gpu`.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Spec {
    kind: String,
    devices: Vec<Device>,
    /// Edits for every container that uses any device in this file.
    #[serde(default, deserialize_with = "nullable")]
    container_edits: Edits,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Device {
    name: String,
    container_edits: Edits,
}

#[derive(Debug)]
struct File {
    path: PathBuf,
    /// The index of the file's directory. Higher values take precedence.
    priority: usize,
    spec: Spec,
}

/// The CDI spec files on a node.
#[derive(Debug, Default)]
pub struct Registry {
    files: Vec<File>,
    /// Errors from unreadable files. They do not affect devices in other files.
    faults: Vec<String>,
}

impl Registry {
    /// Reads the JSON and YAML spec files in `directories`. Missing directories are ignored.
    pub fn read(directories: &[PathBuf]) -> Self {
        let mut registry = Self::default();
        for (priority, directory) in directories.iter().enumerate() {
            let paths = fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path());
            let is_spec = |path: &PathBuf| path.extension().is_some_and(|end| end == "json" || end == "yaml");
            for path in paths.filter(is_spec).collect::<BTreeSet<_>>() {
                match read(&path) {
                    Ok(spec) => registry.files.push(File { path, priority, spec }),
                    Err(why) => registry.faults.push(format!("{}: {why}", path.display())),
                }
            }
        }
        registry
    }

    /// Returns the edits for these devices, in order. A file's shared edits appear once, before its first
    /// device.
    pub fn resolve(&self, names: &[&str]) -> Result<Vec<&Edits>> {
        let (mut edits, mut used) = (Vec::new(), BTreeSet::new());
        for name in names {
            let (file, device) = self.find(name)?;
            if used.insert(&file.path) {
                edits.push(&file.spec.container_edits);
            }
            edits.push(&device.container_edits);
        }
        Ok(edits)
    }

    fn find(&self, name: &str) -> Result<(&File, &Device)> {
        let unresolvable = |why: String| Error::Invalid(format!("unresolvable CDI device {name:?}: {why}"));
        let (kind, own) = name
            .split_once('=')
            .ok_or_else(|| unresolvable("expected the form vendor.com/class=name".into()))?;
        let mut found = self
            .files
            .iter()
            .rev()
            .filter(|file| file.spec.kind == kind)
            .filter_map(|file| Some((file, file.spec.devices.iter().find(|device| device.name == own)?)));
        match (found.next(), found.next()) {
            (Some((one, _)), Some((other, _))) if one.priority == other.priority => Err(unresolvable(
                format!("both {} and {} define it", other.path.display(), one.path.display()),
            )),
            (Some(found), _) => Ok(found),
            (None, _) => {
                let fault = self.faults.first().map(|fault| format!("; cannot read {fault}"));
                Err(unresolvable(format!("no spec file defines it{}", fault.unwrap_or_default())))
            }
        }
    }
}

fn read(path: &Path) -> io::Result<Spec> {
    let metadata = fs::metadata(path)?;
    if !metadata.is_file() || metadata.len() > CDI_SPEC_BYTES_MAX {
        return Err(io::Error::other(format!("not a regular file of at most {CDI_SPEC_BYTES_MAX} bytes")));
    }
    cdi_file::parse(path)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Returns the environment variables that the devices `names` inject, given these spec files.
    fn variables(files: &[(&str, &str)], names: &[&str]) -> std::result::Result<String, String> {
        let node = tempfile::tempdir().unwrap();
        let directories = ["etc", "run", "none"].map(|name| node.path().join(name));
        directories[..2].iter().for_each(|directory| fs::create_dir(directory).unwrap());
        files.iter().for_each(|(path, text)| fs::write(node.path().join(path), text).unwrap());
        let mut document =
            serde_json::from_value(json!({"process": {"env": [], "cwd": "/", "user": {}}, "linux": {}}))
                .unwrap();
        for edits in Registry::read(&directories).resolve(names).map_err(|error| error.chain())? {
            edits.apply(&mut document).unwrap();
        }
        Ok(json!(document)["process"]["env"].to_string())
    }

    const YAML: &str = "cdiVersion: 0.6.0\nkind: a.com/gpu\ncontainerEdits: {env: [ALL=1]}\ndevices:\n\
        - {name: '0', containerEdits: {env: [ZERO=etc]}}\n- {name: '1', containerEdits: {env: [ONE=etc]}}\n";
    const JSON: &str =
        r#"{"kind": "a.com/gpu", "devices": [{"name": "0", "containerEdits": {"env": ["ZERO=run"]}}]}"#;

    #[test]
    fn a_device_is_taken_from_the_last_directory_that_has_it() {
        let both = ["a.com/gpu=0", "a.com/gpu=1"];
        assert_eq!(variables(&[("etc/a.yaml", YAML)], &both).unwrap(), r#"["ALL=1","ZERO=etc","ONE=etc"]"#);
        let files = [("etc/a.yaml", YAML), ("run/a.json", JSON), ("run/broken.json", "{")];
        assert_eq!(variables(&files, &both).unwrap(), r#"["ZERO=run","ALL=1","ONE=etc"]"#);
    }

    #[test]
    fn null_stands_for_no_edits() {
        let text = JSON
            .replace(r#""devices""#, r#""containerEdits": null, "devices""#)
            .replace(r#""env""#, r#""deviceNodes": null, "hooks": null, "mounts": null, "env""#);
        for file in ["etc/a.json", "etc/a.yaml"] {
            assert_eq!(variables(&[(file, text.as_str())], &["a.com/gpu=0"]).unwrap(), r#"["ZERO=run"]"#);
        }
    }

    #[test]
    fn a_device_that_is_unknown_or_ambiguous_is_refused_with_the_reason() {
        for (files, name, why) in [
            (&[("etc/a.yaml", YAML)][..], "a.com/gpu=2", "no spec file defines it"),
            (&[("etc/a.yaml", YAML)], "a.com/gpu", "expected the form"),
            (&[("etc/a.txt", YAML)], "a.com/gpu=0", "no spec file defines it"),
            (&[("etc/a.json", "{")], "a.com/gpu=0", "a.json: EOF"),
            (&[("etc/a.yaml", YAML), ("etc/b.json", JSON)], "a.com/gpu=0", "b.json define it"),
        ] {
            let refused = variables(files, &[name]).unwrap_err();
            assert!(refused.contains(why), "{refused}");
        }
    }

    #[test]
    fn a_spec_file_cannot_nest_documents() {
        let text =
            JSON.replace(r#""env""#, r#""intelRdt": {"$serde_json::private::RawValue": "null"}, "env""#);
        for file in ["etc/a.json", "etc/a.yaml"] {
            let refused = variables(&[(file, text.as_str())], &["a.com/gpu=0"]).unwrap_err();
            assert!(refused.contains("is reserved"), "{refused}");
        }
    }

    #[test]
    fn a_spec_file_may_have_either_format_and_keys_in_any_case() {
        let text = YAML.replace("containerEdits", "containeredits").replace("'0'", "0");
        let text = text.replace("env: [ALL=1]", "Env: [ALL=1], additionalGIDs: [5]");
        for file in ["etc/a.json", "etc/a.yaml"] {
            assert_eq!(
                variables(&[(file, text.as_str())], &["a.com/gpu=0"]).unwrap(),
                r#"["ALL=1","ZERO=etc"]"#
            );
        }
    }
}
