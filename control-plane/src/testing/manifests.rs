//! Reads objects from YAML and JSON files.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use operations::manifests::documents;
use serde_json::Value;

use super::Error;

/// Reads the objects whose kind ends with `kind` from a file or directory. Fails if there are none, because
/// that indicates a wrong path.
pub(super) fn read(path: &Path, kind: &'static str) -> Result<Vec<Value>, Error> {
    let mut objects = Vec::new();
    for file in files(path).map_err(|source| Error::File { path: path.to_owned(), source: source.into() })? {
        objects.extend(documents(&file).map_err(|source| Error::File { path: file.clone(), source })?);
    }
    objects.retain(|object| object["kind"].as_str().is_some_and(|found| found.ends_with(kind)));
    if objects.is_empty() {
        return Err(Error::NoManifest { path: path.to_owned(), kind });
    }
    Ok(objects)
}

/// Returns a file itself, or the YAML and JSON files of a directory in name order.
pub fn files(path: &Path) -> io::Result<Vec<PathBuf>> {
    if !fs::metadata(path)?.is_dir() {
        return Ok(vec![path.to_owned()]);
    }
    let mut files = Vec::new();
    for entry in fs::read_dir(path)? {
        let file = entry?.path();
        let extension = file.extension().and_then(|extension| extension.to_str());
        if matches!(extension, Some("yaml" | "yml" | "json")) && file.is_file() {
            files.push(file);
        }
    }
    files.sort();
    Ok(files)
}
