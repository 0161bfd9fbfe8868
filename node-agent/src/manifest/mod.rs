//! Static pods, which are defined by manifests on the node and run even without the API server.
//!
//! Each file contains one Pod. The UID is a hash of the parsed document and its location, so any edit other
//! than of comments or formatting creates a new pod. A mirror pod ([`mirror`]) makes it visible in the API;
//! deleting the mirror does not stop the pod.

pub mod mirror;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
    time::SystemTime,
};

use api::status::Cause;
use k8s_openapi::api::core::v1::{EmptyDirVolumeSource, Pod, Toleration, Volume};
use serde_json::Value;
use tracing::warn;

use crate::{Options, limits, references, spec};

/// Annotation: where a pod comes from, `file` for static ones.
pub const SOURCE: &str = "kubernetes.io/config.source";
/// Annotation: the hash of a static pod, which is its UID.
pub const HASH: &str = "kubernetes.io/config.hash";
/// Mirror pod annotation: the hash of the corresponding static pod.
pub const MIRROR: &str = "kubernetes.io/config.mirror";
/// Annotation: when the pod or its mirror pod was created.
pub const SEEN: &str = "kubernetes.io/config.seen";

/// Returns the reasons for which the API would reject a new Pod.
pub type Validate = fn(Value) -> Vec<Cause>;

/// Static pods by their UID.
pub type Pods = BTreeMap<String, Arc<Pod>>;

/// Every file is read at each 20th check, even if it looks unchanged. Matches the kubelet's 20 seconds.
const REREAD_CHECKS: u64 = 20;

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
    #[error("the manifest is too large ({0} bytes)")]
    TooLarge(u64),
    #[error("the manifest must be a v1 Pod")]
    Kind,
    #[error("the pod must have a name and at least one container")]
    Incomplete,
    #[error("static pods cannot reference API objects")]
    References,
    #[error("the name {0:?} is invalid or used twice")]
    Name(String),
    #[error("{}: {}", .0.field, .0.message)]
    Invalid(Cause),
}

/// A directory of manifests.
#[derive(Debug)]
pub struct ManifestDirectory {
    path: PathBuf,
    parser: Parser,
    /// The stamp and the last valid pod of each file.
    files: BTreeMap<PathBuf, (Stamp, Option<Arc<Pod>>)>,
    checks: u64,
    reported: Option<Pods>,
}

/// Converts manifests to static pods of one node.
#[derive(Debug, Default)]
struct Parser {
    node: String,
    validate: Option<Validate>,
    /// The UIDs of the pods that had a directory when the agent started.
    existing: BTreeSet<String>,
    /// Those of `existing` that an earlier version started.
    inherited: BTreeSet<String>,
}

impl ManifestDirectory {
    /// Creates a reader for a node's manifest directory, which need not exist.
    pub fn new(options: &Options) -> Self {
        let dirs = fs::read_dir(options.pods_dir()).into_iter().flatten().flatten();
        let parser = Parser {
            node: options.node_name.clone(),
            validate: options.validate_static_pod,
            existing: dirs.filter_map(|dir| dir.file_name().into_string().ok()).collect(),
            inherited: BTreeSet::new(),
        };
        Self { path: options.manifests_dir(), parser, files: BTreeMap::new(), checks: 0, reported: None }
    }

    /// Returns all static pods if they changed since the last call. A file that cannot be read keeps its pod.
    /// So does an invalid one until the next full read, because it may be half written. If the path is a
    /// single manifest, it keeps its pod for as long as it is invalid.
    pub fn changed(&mut self) -> io::Result<Option<Pods>> {
        let present = stamps(&self.path)?;
        let is_full = self.checks.is_multiple_of(REREAD_CHECKS);
        self.checks += 1;
        let mut before = std::mem::take(&mut self.files);
        for (path, stamp) in present {
            let (is_changed, mut kept) =
                before.remove(&path).map_or((true, None), |(old, pod)| (old != stamp, pod));
            if is_changed || is_full {
                match read(&path).and_then(|bytes| self.parser.pod(&bytes, &path.to_string_lossy())) {
                    Ok(pod) => kept = Some(Arc::new(pod)),
                    Err(why) if is_changed || matches!(why, Error::Read(_)) => {
                        warn!(path = %path.display(), %why, "a static pod manifest is invalid");
                    }
                    Err(_) if path == self.path => {}
                    Err(_) => kept = None,
                }
            }
            self.files.insert(path, (stamp, kept));
        }
        // If several files define the same pod, the last one wins. Earlier versions could choose another,
        // and an upgrade must not replace its pod with that of a backup such as `web.yaml.bak`.
        let all = self.files.values().filter_map(|(_, pod)| pod.as_ref());
        let all = all.clone().chain(all.filter(|pod| self.parser.inherited.contains(spec::uid(pod))));
        let named: BTreeMap<_, _> = all.map(|pod| ((spec::namespace(pod), spec::name(pod)), pod)).collect();
        let pods: Pods =
            named.into_values().map(|pod| (spec::uid(pod).to_owned(), Arc::clone(pod))).collect();
        if self.reported.as_ref().is_some_and(|reported| reported.keys().eq(pods.keys())) {
            return Ok(None);
        }
        self.reported = Some(pods.clone());
        Ok(Some(pods))
    }
}

/// Returns the mtime and size of each non-hidden file in a directory, or of a single manifest.
fn stamps(manifest_dir: &Path) -> io::Result<BTreeMap<PathBuf, Stamp>> {
    if let Ok(meta) = fs::metadata(manifest_dir)
        && meta.is_file()
    {
        return Ok(BTreeMap::from([(manifest_dir.to_owned(), (meta.modified()?, meta.len()))]));
    }
    let entries = match fs::read_dir(manifest_dir) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(BTreeMap::new()),
        entries => entries?,
    };
    let mut found = BTreeMap::new();
    for entry in entries {
        let path = entry?.path();
        let is_hidden = path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"."));
        // Skip files that were removed concurrently.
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

impl Parser {
    /// Parses a JSON or YAML manifest.
    fn pod(&mut self, manifest: &[u8], source: &str) -> Result<Pod, Error> {
        let value = first_document(manifest)?;
        let node = self.node.as_bytes();
        let uid = |content: &[u8]| {
            format!("{:032x}", hash(&[content, b"host:", node, b"file:", source.as_bytes()]))
        };
        // Earlier versions hashed the file's bytes and validated less. An upgrade must not stop their pods.
        let earlier = uid(manifest);
        if self.existing.contains(&earlier) {
            self.inherited.insert(earlier.clone());
            return static_pod(value, earlier, &self.node);
        }
        let current = uid(api::json::canonical(&value).as_bytes());
        let pod = static_pod(value, current, &self.node)?;
        if has_references(&pod) {
            return Err(Error::References);
        }
        if let Some(name) = invalid_name(&pod) {
            return Err(Error::Name(name.to_owned()));
        }
        let object = serde_json::to_value(&pod)?;
        match self.validate.and_then(|validate| validate(object).into_iter().next()) {
            Some(cause) => Err(Error::Invalid(cause)),
            None => Ok(pod),
        }
    }
}

/// Parses the first document of a manifest. As for a kubelet, the last of duplicate keys applies.
fn first_document(manifest: &[u8]) -> Result<Value, Error> {
    let duplicate_keys = serde_saphyr::options::DuplicateKeyPolicy::LastWins;
    let options = serde_saphyr::options! { strict_booleans: false, legacy_octal_numbers: true, duplicate_keys: duplicate_keys };
    api::yaml::document(manifest, options.clone()).or_else(|why| {
        let all =
            std::str::from_utf8(manifest).ok().and_then(|text| api::yaml::documents(text, options).ok());
        all.into_iter().flatten().next().ok_or_else(|| Error::Yaml(Box::new(why)))
    })
}

/// Converts a parsed manifest to a static pod for `node`.
fn static_pod(value: Value, uid: String, node: &str) -> Result<Pod, Error> {
    if value["kind"] != "Pod" || value["apiVersion"] != "v1" {
        return Err(Error::Kind);
    }
    let mut pod: Pod = api::json::from_value(value)?;
    if spec::name(&pod).is_empty() || spec::regular(&pod).is_empty() {
        return Err(Error::Incomplete);
    }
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
    // Tolerate all `NoExecute` taints, because the node may depend on its static pods.
    let anything = Toleration {
        operator: Some("Exists".into()),
        effect: Some("NoExecute".into()),
        ..Toleration::default()
    };
    let tolerations = spec.tolerations.get_or_insert_default();
    if !tolerations.contains(&anything) {
        tolerations.push(anything);
    }
    for volume in spec.volumes.iter_mut().flatten() {
        if *volume == (Volume { name: volume.name.clone(), ..Volume::default() }) {
            volume.empty_dir = Some(EmptyDirVolumeSource::default());
        }
    }
    if spec.host_network == Some(true) {
        let containers = spec.init_containers.iter_mut().flatten().chain(&mut spec.containers);
        for port in containers.flat_map(|c| c.ports.iter_mut().flatten()) {
            port.host_port = port.host_port.filter(|number| *number != 0).or(Some(port.container_port));
        }
    }
    pod.status = None;
    Ok(pod)
}

/// Whether a pod needs an API object. No admission plugin or authorizer checks a static pod's references.
fn has_references(pod: &Pod) -> bool {
    let spec = spec::of(pod);
    let needs_api = |volume: &Volume| {
        let mut sources = volume.projected.iter().flat_map(|projected| projected.sources.iter().flatten());
        volume.persistent_volume_claim.is_some()
            || volume.ephemeral.is_some()
            || volume.csi.is_some()
            || sources.any(|source| source.downward_api.is_none())
    };
    !references::of(pod).is_empty()
        || spec.service_account_name.iter().chain(&spec.service_account).any(|name| !name.is_empty())
        || spec.resource_claims.as_ref().is_some_and(|claims| !claims.is_empty())
        || spec.volumes.iter().flatten().any(needs_api)
}

/// Returns an invalid or duplicate name. These names become parts of paths on the node.
fn invalid_name(pod: &Pod) -> Option<&str> {
    let containers: Vec<&str> = spec::containers(pod).map(|(_, c)| c.name.as_str()).collect();
    let volumes: Vec<&str> = spec::of(pod).volumes.iter().flatten().map(|v| v.name.as_str()).collect();
    for names in [vec![spec::namespace(pod)], containers, volumes] {
        let mut seen = BTreeSet::new();
        if let Some(name) =
            names.into_iter().find(|name| !api::names::is_dns_label(name) || !seen.insert(*name))
        {
            return Some(name);
        }
    }
    Some(spec::name(pod)).filter(|name| !api::names::is_dns_subdomain(name))
}

/// Computes the 128-bit FNV-1a hash of all parts. The `fnv` crate has only the 64-bit variant.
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

    fn parse(manifest: &str, source: &str, node: &str) -> Result<Pod, Error> {
        Parser { node: node.to_owned(), ..Parser::default() }.pod(manifest.as_bytes(), source)
    }

    fn open(path: PathBuf) -> ManifestDirectory {
        let options = Options { node_name: "n1".into(), static_pod_path: Some(path), ..Options::default() };
        ManifestDirectory::new(&options)
    }

    #[test]
    fn comments_and_formatting_do_not_change_the_uid() {
        let uid = |text: &str| parse(text, "f", "n").unwrap().metadata.uid;
        assert_eq!(uid(&format!("# Note.\n{}", MANIFEST.replace('"', "'"))), uid(MANIFEST));
        for ignored in ["---\n", "---\nkind: Service\n", "kind: Pod\n"] {
            assert_eq!(uid(&format!("{MANIFEST}{ignored}")), uid(MANIFEST), "{ignored}");
        }
        assert_ne!(uid(&MANIFEST.replace("web:1", "web:2")), uid(MANIFEST));
    }

    #[test]
    fn an_invalid_pod_is_skipped_unless_an_earlier_version_started_it() {
        let root = tempfile::tempdir().unwrap();
        let file = root.path().join("web.yaml");
        let manifest = MANIFEST.replace("[{name: web", "[{name: my_web") + "  serviceAccount: web\n";
        fs::write(&file, MANIFEST).unwrap();
        let options = Options {
            node_name: "n1".into(),
            root_dir: root.path().into(),
            static_pod_path: Some(file.clone()),
            validate_static_pod: Some(|_| vec![Cause::required("spec.x", "")]),
            ..Options::default()
        };
        let uids =
            || Vec::from_iter(ManifestDirectory::new(&options).changed().unwrap().unwrap().into_keys());
        assert!(uids().is_empty());
        fs::write(&file, &manifest).unwrap();
        assert!(uids().is_empty());
        let earlier = format!("{manifest}host:n1file:{}", file.display());
        let earlier = format!("{:032x}", hash(&[earlier.as_bytes()]));
        fs::create_dir_all(options.pod_dir(&earlier)).unwrap();
        assert_eq!(uids(), [earlier]);
    }

    #[test]
    fn a_duplicate_does_not_replace_the_pod_of_an_earlier_version() {
        let root = tempfile::tempdir().unwrap();
        let options = Options { node_name: "n1".into(), root_dir: root.path().into(), ..Options::default() };
        fs::create_dir_all(options.manifests_dir()).unwrap();
        let [file, backup] = ["web.yaml", "web.yaml.bak"].map(|name| options.manifests_dir().join(name));
        fs::write(&file, MANIFEST).unwrap();
        fs::write(backup, MANIFEST).unwrap();
        let earlier = format!("{MANIFEST}host:n1file:{}", file.display());
        let earlier = format!("{:032x}", hash(&[earlier.as_bytes()]));
        fs::create_dir_all(options.pod_dir(&earlier)).unwrap();
        let pods = ManifestDirectory::new(&options).changed().unwrap().unwrap();
        assert_eq!(Vec::from_iter(pods.into_keys()), [earlier]);
    }

    #[test]
    fn a_manifest_is_a_pod_of_this_node() {
        let pod = parse(MANIFEST, "/m/web.yaml", "Node-1").unwrap();
        assert_eq!((spec::namespace(&pod), spec::name(&pod)), ("default", "web-node-1"));
        assert_eq!(spec::of(&pod).node_name.as_deref(), Some("Node-1"));
        assert_eq!(spec::annotations(&pod.metadata)[HASH], spec::uid(&pod));
        let elsewhere = parse(MANIFEST, "/m/web.yaml", "node-2").unwrap();
        assert_ne!(spec::uid(&elsewhere), spec::uid(&pod));
        for wrong in [
            "apiVersion: v1\nkind: Pod\nmetadata: {name: x}\nspec: {containers: [{name: a}, {name: a}]}",
            "apiVersion: v1\nkind: Pod\nmetadata: {name: x}\nspec: {containers: [{name: ../a}]}",
            "apiVersion: v1\nkind: Pod\nmetadata: {name: x}\nspec: {containers: [{name: a}], volumes: [{name: v, persistentVolumeClaim: {claimName: c}}]}",
            "kind: Deployment\napiVersion: apps/v1",
            "apiVersion: v1\nkind: Pod\nmetadata: {name: x}\nspec: {containers: []}",
            "apiVersion: v1\nkind: Pod\nmetadata: {name: x}\nspec: {serviceAccountName: admin, containers: [{name: a}]}",
            "apiVersion: v1\nkind: Pod\nmetadata: {name: x}\nspec: {containers: [{name: a}], volumes: [{name: v, secret: {secretName: s}}]}",
        ] {
            assert!(parse(wrong, "f", "n").is_err(), "{wrong}");
        }
    }

    #[test]
    fn the_directory_is_reread_when_it_changes() {
        let directory = tempfile::tempdir().unwrap();
        let mut manifest_dir = open(directory.path().join("manifests"));
        assert_eq!(manifest_dir.changed().unwrap(), Some(Pods::new()));
        assert_eq!(manifest_dir.changed().unwrap(), None);
        fs::create_dir(directory.path().join("manifests")).unwrap();
        for (name, text) in [("web.yaml", MANIFEST), (".web.yaml.swp", MANIFEST), ("notes.txt", "hello")] {
            fs::write(directory.path().join("manifests").join(name), text).unwrap();
        }
        let pods = manifest_dir.changed().unwrap().unwrap();
        assert_eq!(pods.values().map(|pod| spec::name(pod)).collect::<Vec<_>>(), ["web-n1"]);
        fs::remove_file(directory.path().join("manifests/web.yaml")).unwrap();
        assert_eq!(manifest_dir.changed().unwrap(), Some(Pods::new()));
    }

    #[test]
    fn a_manifest_gets_the_defaults_of_the_api() {
        let text = "apiVersion: v1\nkind: Pod\nmetadata: {name: x}\nspec: {hostNetwork: true, serviceAccountName: '', \
                    volumes: [{name: v}], containers: [{name: a, ports: [{containerPort: 80}]}]}";
        let pod = parse(text, "f", "n").unwrap();
        assert_eq!(spec::ports(&pod).next().unwrap().host_port, Some(80));
        assert!(spec::of(&pod).volumes.as_ref().unwrap()[0].empty_dir.is_some());
    }

    #[test]
    fn a_half_written_file_keeps_its_pod_and_the_last_duplicate_wins() {
        let directory = tempfile::tempdir().unwrap();
        let [first, last] = ["a", "b"].map(|name| directory.path().join(name));
        fs::write(&first, MANIFEST).unwrap();
        fs::write(&last, MANIFEST).unwrap();
        let mut single = open(last.clone());
        let pods = single.changed().unwrap().unwrap();
        assert_eq!(pods.len(), 1);
        let mut all = open(directory.path().into());
        assert_eq!(all.changed().unwrap(), Some(pods));
        fs::remove_file(first).unwrap();
        fs::write(&last, "").unwrap();
        for _ in 1..REREAD_CHECKS {
            assert_eq!((all.changed().unwrap(), single.changed().unwrap()), (None, None));
        }
        assert_eq!((all.changed().unwrap(), single.changed().unwrap()), (Some(Pods::new()), None));
    }
}
