//! Static pods: manifests in a directory of the node, which run with or without an API.
//!
//! Each is a file with one Pod. Its UID is a hash of the file and its place, so a changed file is another pod. For people to see it there is a
//! *mirror* in the API ([`mirror`]); to delete that stops nothing.

pub mod mirror;

use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
    time::SystemTime,
};

use k8s_openapi::api::core::v1::{Pod, Toleration};
use serde_json::Value;
use tracing::warn;

use crate::{limits, references, spec};

/// Annotation: where a pod comes from, `file` for static ones.
pub const SOURCE: &str = "kubernetes.io/config.source";
/// Annotation: the hash of a static pod, which is its UID.
pub const HASH: &str = "kubernetes.io/config.hash";
/// Annotation of mirrors: the hash of the pod that they show.
pub const MIRROR: &str = "kubernetes.io/config.mirror";

/// Static pods by their UID.
pub type Pods = BTreeMap<String, Arc<Pod>>;

type Stamp = (SystemTime, u64);

/// Why a manifest is invalid.
#[derive(Debug, thiserror::Error)]
enum Error {
    #[error(transparent)]
    Read(#[from] io::Error),
    #[error(transparent)]
    Yaml(#[from] Box<serde_saphyr::Error>),
    #[error(transparent)]
    Schema(#[from] serde_json::Error),
    #[error("it has {0} bytes")]
    TooLarge(u64),
    #[error("it is not of kind Pod, version v1")]
    Kind,
    #[error("a pod has a name and containers")]
    Incomplete,
    #[error("static pods cannot refer to objects of the API")]
    References,
}

/// A directory of manifests.
#[derive(Debug)]
pub struct ManifestDirectory {
    path: PathBuf,
    node: String,
    seen: Option<BTreeMap<PathBuf, Stamp>>,
}

impl ManifestDirectory {
    /// For a node. The directory need not exist.
    pub fn new(path: PathBuf, node: &str) -> Self {
        Self { path, node: node.to_owned(), seen: None }
    }

    /// All pods, if any file has changed since the last call. A file that is no pod is reported and left out.
    pub fn changed(&mut self) -> io::Result<Option<Pods>> {
        let present = stamps(&self.path)?;
        if self.seen.as_ref() == Some(&present) {
            return Ok(None);
        }
        let mut pods = Pods::new();
        for path in present.keys().take(limits::MANIFESTS_MAX) {
            let read = read(path).and_then(|bytes| pod(&bytes, &path.to_string_lossy(), &self.node));
            match read {
                Ok(pod) => drop(pods.insert(spec::uid(&pod).to_owned(), Arc::new(pod))),
                Err(why) => warn!(path = %path.display(), %why, "a static pod manifest is invalid"),
            }
        }
        self.seen = Some(present);
        Ok(Some(pods))
    }
}

/// The files of a directory but hidden ones, with what changes when they do.
fn stamps(folder: &Path) -> io::Result<BTreeMap<PathBuf, Stamp>> {
    let entries = match fs::read_dir(folder) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(BTreeMap::new()),
        entries => entries?,
    };
    let mut found = BTreeMap::new();
    for entry in entries {
        let path = entry?.path();
        let is_hidden = path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"."));
        // A file that vanishes meanwhile is seen as gone the next time.
        if let (false, Ok(meta)) = (is_hidden, fs::metadata(&path))
            && meta.is_file()
        {
            found.insert(path, (meta.modified()?, meta.len()));
        }
    }
    Ok(found)
}

fn read(path: &Path) -> Result<Vec<u8>, Error> {
    let length = fs::metadata(path)?.len();
    if length > limits::MANIFEST_BYTES_MAX {
        return Err(Error::TooLarge(length));
    }
    Ok(fs::read(path)?)
}

/// The static pod of a manifest, JSON or YAML, as it runs on a node.
fn pod(manifest: &[u8], source: &str, node: &str) -> Result<Pod, Error> {
    let options = serde_saphyr::options! { strict_booleans: false, legacy_octal_numbers: true };
    let value: Value = serde_saphyr::from_slice_with_options(manifest, options).map_err(Box::new)?;
    if value["kind"] != "Pod" || value["apiVersion"] != "v1" {
        return Err(Error::Kind);
    }
    let mut pod: Pod = serde_json::from_value(value)?;
    if spec::name(&pod).is_empty() || spec::regular(&pod).is_empty() {
        return Err(Error::Incomplete);
    }
    if !references::of(&pod).is_empty() || spec::of(&pod).service_account_name.is_some() {
        return Err(Error::References);
    }
    let uid = format!("{:032x}", hash(&[manifest, b"host:", node.as_bytes(), b"file:", source.as_bytes()]));
    let meta = &mut pod.metadata;
    meta.name = Some(format!("{}-{}", meta.name.take().unwrap_or_default(), node.to_lowercase()));
    meta.namespace = meta.namespace.take().filter(|n| !n.is_empty()).or_else(|| Some("default".into()));
    let annotations = meta.annotations.get_or_insert_default();
    annotations.insert(SOURCE.into(), "file".into());
    annotations.insert(HASH.into(), uid.clone());
    meta.uid = Some(uid);
    meta.resource_version = None;
    let spec = pod.spec.get_or_insert_default();
    spec.node_name = Some(node.to_owned());
    // Trouble of the node is no reason to stop what runs it.
    let anything = Toleration {
        operator: Some("Exists".into()),
        effect: Some("NoExecute".into()),
        ..Toleration::default()
    };
    spec.tolerations.get_or_insert_default().push(anything);
    Ok(pod)
}

/// FNV-1a of 128 bits over all parts.
fn hash(parts: &[&[u8]]) -> u128 {
    const OFFSET: u128 = 0x6c62_272e_07bb_0142_62b8_2175_6295_c58d;
    const PRIME: u128 = 0x0000_0000_0100_0000_0000_0000_0000_013b;
    let bytes = parts.iter().copied().flatten();
    bytes.fold(OFFSET, |hash, byte| (hash ^ u128::from(*byte)).wrapping_mul(PRIME))
}

#[cfg(test)]
mod tests {
    use super::*;

    const MANIFEST: &str = "apiVersion: v1\nkind: Pod\nmetadata: {name: web}\nspec:\n  containers: [{name: web, image: \"web:1\"}]\n";

    #[test]
    fn a_manifest_is_a_pod_of_this_node() {
        let pod = super::pod(MANIFEST.as_bytes(), "/m/web.yaml", "Node-1").unwrap();
        assert_eq!((spec::namespace(&pod), spec::name(&pod)), ("default", "web-node-1"));
        assert_eq!(spec::of(&pod).node_name.as_deref(), Some("Node-1"));
        assert_eq!(spec::annotations(&pod.metadata)[HASH], spec::uid(&pod));
        let elsewhere = super::pod(MANIFEST.as_bytes(), "/m/web.yaml", "node-2").unwrap();
        assert_ne!(spec::uid(&elsewhere), spec::uid(&pod));
        for wrong in [
            "kind: Deployment\napiVersion: apps/v1",
            "apiVersion: v1\nkind: Pod\nmetadata: {name: x}\nspec: {containers: []}",
            "apiVersion: v1\nkind: Pod\nmetadata: {name: x}\nspec: {serviceAccountName: admin, containers: [{name: a}]}",
            "apiVersion: v1\nkind: Pod\nmetadata: {name: x}\nspec: {containers: [{name: a}], volumes: [{name: v, secret: {secretName: s}}]}",
        ] {
            assert!(super::pod(wrong.as_bytes(), "f", "n").is_err(), "{wrong}");
        }
    }

    #[test]
    fn a_folder_is_read_when_it_changes() {
        let directory = tempfile::tempdir().unwrap();
        let mut folder = ManifestDirectory::new(directory.path().join("manifests"), "n1");
        assert_eq!(folder.changed().unwrap(), Some(Pods::new()));
        assert_eq!(folder.changed().unwrap(), None);
        fs::create_dir(directory.path().join("manifests")).unwrap();
        for (name, text) in [("web.yaml", MANIFEST), (".web.yaml.swp", MANIFEST), ("notes.txt", "hello")] {
            fs::write(directory.path().join("manifests").join(name), text).unwrap();
        }
        let pods = folder.changed().unwrap().unwrap();
        assert_eq!(pods.values().map(|pod| spec::name(pod)).collect::<Vec<_>>(), ["web-n1"]);
        fs::remove_file(directory.path().join("manifests/web.yaml")).unwrap();
        assert_eq!(folder.changed().unwrap(), Some(Pods::new()));
    }
}
