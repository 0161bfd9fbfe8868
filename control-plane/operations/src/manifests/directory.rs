//! Reads the objects in a directory of YAML and JSON files. All functions block.

use std::{
    fs, io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

use serde_json::Value;

use super::limits;

/// A directory listing. Two listings compare unequal if a file changed between them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Listing {
    /// Device and inode of the directory; `None` if it is missing.
    pub(super) identity: Option<(u64, u64)>,
    /// Each file with its inode, size and ctime.
    pub(super) files: Vec<(PathBuf, [i128; 4])>,
    /// Errors that left the listing incomplete.
    pub(super) problems: Vec<String>,
}

/// An object and its source file.
pub(super) struct Manifest {
    pub(super) file: PathBuf,
    pub(super) object: Value,
}

/// The parsed contents of the files in a manifest directory.
#[derive(Default)]
pub(super) struct Content {
    /// Manifests in apply order.
    pub(super) manifests: Vec<Manifest>,
    /// Listing and parse errors. A file with an error contributes no objects.
    pub(super) problems: Vec<String>,
}

/// An error reading a manifest file or directory.
#[derive(Debug, thiserror::Error)]
enum Error {
    #[error(transparent)]
    Io(io::Error),
    #[error("more than {} files", limits::ENTRIES_MAX)]
    TooManyFiles,
    #[error("more than {} bytes", limits::BYTES_MAX)]
    TooLarge,
    #[error("the file is empty; remove it, or write a comment into it, to delete its objects")]
    Empty,
    #[error(transparent)]
    Unreadable(Box<dyn std::error::Error + Send + Sync>),
    #[error("object {0} lacks apiVersion, kind or metadata.name")]
    Incomplete(usize),
}

impl Listing {
    /// Recursively lists `.yaml`, `.yml` and `.json` files, skipping hidden entries.
    pub(super) fn of(directory: &Path) -> Self {
        let mut listing = Self::default();
        let listed = match fs::metadata(directory) {
            Err(why) if why.kind() == io::ErrorKind::NotFound => return listing,
            Err(why) => Err(Error::Io(why)),
            Ok(found) => {
                listing.identity = Some((found.dev(), found.ino()));
                listing.walk(directory)
            }
        };
        listing.problems.extend(listed.err().map(|why| problem(directory, why)));
        listing.files.sort();
        listing.problems.sort();
        listing
    }

    /// Walks `root`, failing only if a limit is exceeded. Unreadable entries are recorded in `problems` and
    /// skipped.
    fn walk(&mut self, root: &Path) -> Result<(), Error> {
        let (mut directories, mut entries, mut bytes) = (vec![root.to_owned()], 0, 0u64);
        while let Some(directory) = directories.pop() {
            let Some(listed) = self.ok_or_report(&directory, fs::read_dir(&directory)) else { continue };
            let entries_before = entries;
            for entry in listed {
                let Some(entry) = self.ok_or_report(&directory, entry) else { break };
                entries += 1;
                if entries > limits::ENTRIES_MAX {
                    return Err(Error::TooManyFiles);
                }
                if entry.file_name().as_encoded_bytes().starts_with(b".") || entry.file_name() == "lost+found"
                {
                    continue;
                }
                let path = entry.path();
                let Some(found) = self.ok_or_report(&path, fs::metadata(&path)) else { continue };
                let extension = path.extension().and_then(|extension| extension.to_str());
                if found.is_dir() {
                    directories.push(path);
                } else if found.is_file() && matches!(extension, Some("yaml" | "yml" | "json")) {
                    bytes = bytes.saturating_add(found.len());
                    if bytes > limits::BYTES_MAX {
                        return Err(Error::TooLarge);
                    }
                    let stamp = [
                        found.ino().into(),
                        found.len().into(),
                        found.ctime().into(),
                        found.ctime_nsec().into(),
                    ];
                    self.files.push((path, stamp));
                }
            }
            if entries == entries_before && directory != root {
                let why =
                    "the directory is empty, as if it were not mounted; remove it to delete its objects";
                self.problems.push(problem(&directory, why));
            }
        }
        Ok(())
    }

    fn ok_or_report<T>(&mut self, path: &Path, result: io::Result<T>) -> Option<T> {
        result.map_err(|why| self.problems.push(problem(path, why))).ok()
    }

    pub(super) fn read(&self) -> Content {
        let mut content = Content { manifests: Vec::new(), problems: self.problems.clone() };
        for (file, _) in &self.files {
            match objects(file) {
                Ok(all) => content
                    .manifests
                    .extend(all.into_iter().map(|object| Manifest { file: file.clone(), object })),
                Err(why) => content.problems.push(problem(file, why)),
            }
        }
        content.manifests.sort_by_key(|manifest| rank(&manifest.object));
        content
    }
}

/// Parses the documents in a YAML or JSON file. Like kubectl, it uses YAML 1.1 and replaces a list with its items.
pub fn documents(file: &Path) -> Result<Vec<Value>, Box<dyn std::error::Error + Send + Sync>> {
    if fs::metadata(file)?.len() > limits::BYTES_MAX {
        return Err(io::Error::from(io::ErrorKind::FileTooLarge).into());
    }
    let text = fs::read_to_string(file)?;
    let options = serde_saphyr::options! {
        strict_booleans: false,
        legacy_octal_numbers: true,
        // Omit source snippets from parse errors, because they could expose Secret data.
        with_snippet: false,
        budget: serde_saphyr::budget! {
            max_nodes: limits::YAML_NODES_MAX,
            max_events: 2 * limits::YAML_NODES_MAX,
            max_documents: limits::OBJECTS_MAX,
        },
    };
    let mut objects = Vec::new();
    for mut document in api::yaml::documents(&text, options).map_err(|why| why.to_string())? {
        let is_list = document["kind"].as_str().is_some_and(|kind| kind.ends_with("List"));
        match document.get_mut("items") {
            Some(Value::Array(items)) if is_list => objects.append(items),
            _ => objects.push(document),
        }
    }
    Ok(objects)
}

fn objects(file: &Path) -> Result<Vec<Value>, Error> {
    // Reject empty files: they can result from power loss, a full disk, or a failed command with redirected
    // output.
    if fs::metadata(file).is_ok_and(|found| found.len() == 0) {
        return Err(Error::Empty);
    }
    let mut objects = documents(file).map_err(Error::Unreadable)?;
    objects.retain(|object| !object.is_null());
    let is_complete = |object: &Value| {
        object["apiVersion"].is_string() && object["kind"].is_string() && !api::meta::name(object).is_empty()
    };
    match objects.iter().position(|object| !is_complete(object)) {
        Some(index) => Err(Error::Incomplete(index + 1)),
        None => Ok(objects),
    }
}

/// Sort key for the apply order. CRDs and namespaces come first. Webhooks come last, because they reject
/// requests until their pods run.
fn rank(object: &Value) -> u8 {
    match object["kind"].as_str().unwrap_or_default() {
        "CustomResourceDefinition" | "Namespace" => 0,
        "MutatingWebhookConfiguration" | "ValidatingWebhookConfiguration" => 2,
        _ => 1,
    }
}

fn problem(path: &Path, why: impl std::fmt::Display) -> String {
    format!("{}: {why}", path.display())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_is_replaced_with_its_items() {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(file.path(), "{kind: List, items: [{kind: A}, {kind: B}]}\n---\nkind: AllowList\n")
            .unwrap();
        let objects = documents(file.path()).unwrap();
        assert_eq!(Vec::from_iter(objects.iter().map(|it| it["kind"].clone())), ["A", "B", "AllowList"]);
    }

    #[test]
    fn a_document_nested_in_a_string_is_rejected() {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, "$serde_json::private::RawValue: '{}'").unwrap();
        assert!(objects(file.path()).unwrap_err().to_string().contains("reserved"));
    }

    #[test]
    fn an_anchor_can_have_many_aliases() {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, format!("a: &a 1\nb: [{}*a]", "*a, ".repeat(199))).unwrap();
        assert_eq!(documents(file.path()).unwrap()[0]["b"], Value::from(vec![1; 200]));
    }

    #[test]
    fn empty_or_unreadable_entries_are_reported_and_skipped() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        for name in ["apps", "unmounted", "lost+found"] {
            fs::create_dir(path(name)).unwrap();
        }
        fs::write(path("apps/a.yaml"), "{apiVersion: v1, kind: ConfigMap, metadata: {name: a}}").unwrap();
        fs::write(path("comment.yaml"), "# Nothing.\n").unwrap();
        fs::write(path("truncated.yaml"), "").unwrap();
        std::os::unix::fs::symlink("nowhere", path("dangling")).unwrap();
        let Content { manifests, problems } = Listing::of(dir.path()).read();
        assert_eq!((manifests.len(), problems.len()), (1, 3), "{problems:?}");
        for (found, name) in problems.iter().zip(["/dangling: ", "/unmounted: ", "/truncated.yaml: "]) {
            assert!(found.contains(name), "{found}");
        }
    }
}
