//! The image store.
//!
//! Directory layout:
//!
//! ```text
//! <root>/images.json            the catalog of images and their names
//! <root>/imports.json           the order of imports and removals
//! <root>/documents/<hex>        manifests and configurations, by sha256
//! <root>/layers/<16 hex>/       one unpacked layer, stackable by overlayfs
//! <root>/layers/<16 hex>.json   written last: the layer is complete
//! <root>/work/                  imports in progress; emptied at startup
//! ```
//!
//! Layers are named by chain ID, which covers all lower layers, so equal names imply equal content. Only the
//! unpacked form is kept. A crash can leave a directory without its `.json`, or an unreferenced layer. Both
//! are removed at the next startup.
//!
//! Flushing a large layer can be slow on a busy disk, so it runs in the background. Until it completes, the
//! layer's record contains the boot ID. After a power failure, such layers and their images are discarded.

mod layers;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

pub use self::layers::{Layer, Lease, Origin};
use self::layers::{directory_name, flush};
use super::config::{Defaults, ImageConfig, Manifest};
use super::reference::{Reference, is_digest};
use crate::error::{Error, Result};
use crate::sys::files;

/// An image in the store.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Image {
    /// The digest of the image configuration, which Kubernetes calls the image ID.
    pub id: String,
    /// The image's `registry/repository:tag` references.
    pub tags: BTreeSet<String>,
    /// The image's `registry/repository@digest` references.
    pub digests: BTreeSet<String>,
    /// References to this platform's manifest within a multi-platform index. They resolve to the image, but
    /// are not reported through CRI.
    #[serde(default)]
    pub platform_digests: BTreeSet<String>,
    /// The total uncompressed size of the layers, in bytes.
    pub size: u64,
    /// The layer directory names, base layer first.
    pub layers: Vec<String>,
    /// The default container settings.
    pub defaults: Defaults,
    /// Whether the image is exempt from garbage collection. Set for imported images, which may not be
    /// pullable.
    #[serde(default)]
    pub pinned: bool,
}

impl Image {
    /// Returns the tag that `name` refers to, if the image also has other tags.
    pub(super) fn alias(&self, name: &str) -> Option<String> {
        Reference::parse(name).ok()?.tagged().filter(|tag| self.tags.contains(tag) && self.tags.len() > 1)
    }
}

/// Where an image comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    /// A registry. Only these images are subject to garbage collection.
    Registry,
    /// An archive that can be imported again after a power failure.
    File,
    /// An archive that is not retained, so its layers are flushed before the image gets its names.
    Stream,
}

/// The runtime's image store. Its methods block, so do not call them on async worker threads.
#[derive(Debug)]
pub struct Store {
    root: PathBuf,
    catalogue: Mutex<BTreeMap<String, Image>>,
    /// Held while layers and documents are committed or garbage-collected, but not during unpacking.
    layers: Arc<Mutex<()>>,
    leases: Mutex<Vec<Weak<Lease>>>,
    /// The bytes and inodes of the layer directories, as of the last call to [`Self::usage`].
    layer_usage: Mutex<BTreeMap<PathBuf, (u64, u64)>>,
}

/// A reader for a layer archive.
pub type LayerSource<'a> = Box<dyn Read + Send + 'a>;

impl Store {
    /// Opens the store, creating it if needed, and cleans up after a crash.
    pub fn open(root: PathBuf) -> Result<Self> {
        for directory in ["documents", "layers", "work"] {
            files::create_private_dir(&root.join(directory))?;
        }
        let path = root.join("images.json");
        let images: Vec<Image> = if path.exists() { files::read_json(&path)? } else { Vec::new() };
        // A removal that was interrupted on a full disk leaves an image without its files.
        let is_complete = |image: &Image| {
            let records = image.layers.iter().map(|name| format!("layers/{name}.json"));
            let mut paths = records.chain([image.id.replace("sha256:", "documents/")]);
            paths.all(|path| root.join(path).try_exists().unwrap_or(true))
        };
        let catalogue =
            images.into_iter().filter(is_complete).map(|image| (image.id.clone(), image)).collect();
        let store = Self {
            root,
            catalogue: Mutex::new(catalogue),
            layers: Arc::default(),
            leases: Mutex::default(),
            layer_usage: Mutex::default(),
        };
        store.empty_work()?;
        store.forget_unflushed()?;
        Ok(store)
    }

    fn empty_work(&self) -> Result<()> {
        let work = self.root.join("work");
        files::remove_all(&work)?;
        files::create_private_dir(&work)
    }

    /// Creates a temporary directory for an import. It is removed on drop.
    pub fn work_dir(&self) -> Result<WorkDir> {
        let path = self.root.join("work").join(uuid::Uuid::new_v4().simple().to_string());
        files::create_private_dir(&path)?;
        Ok(WorkDir { path })
    }

    /// Directory that an image's layer names are relative to.
    pub fn layers_dir(&self) -> PathBuf {
        self.root.join("layers")
    }

    /// All images.
    pub fn list(&self) -> Vec<Image> {
        self.catalogue.lock().values().cloned().collect()
    }

    /// Finds an image by ID, ID prefix or reference.
    pub fn find(&self, name: &str) -> Option<Image> {
        let catalogue = self.catalogue.lock();
        if let Some(image) = catalogue.get(name).or_else(|| catalogue.get(&format!("sha256:{name}"))) {
            return Some(image.clone());
        }
        let by_name = Reference::parse(name).ok().and_then(|reference| {
            let digest = reference.digest.as_ref().map(|digest| reference.at(digest));
            let tag = if digest.is_none() { reference.tagged() } else { None };
            catalogue.values().find(|image| {
                digest
                    .as_ref()
                    .is_some_and(|name| image.digests.contains(name) || image.platform_digests.contains(name))
                    || tag.as_ref().is_some_and(|name| image.tags.contains(name))
            })
        });
        by_name.or_else(|| by_prefix(&catalogue, name)).cloned()
    }

    /// Returns an image's layer directories, topmost first, for reading individual files.
    pub fn layer_paths(&self, image: &Image) -> Vec<PathBuf> {
        image.layers.iter().rev().map(|name| self.layers_dir().join(name)).collect()
    }

    /// Adds an image from its manifest and configuration. Calls `layer` to read each missing layer. Any of
    /// `names` that refers to another image is moved to this one.
    pub fn add<'a>(
        &self,
        manifest_bytes: &[u8],
        config_bytes: &[u8],
        names: &[Reference],
        source: Source,
        layer: impl Fn(usize) -> Result<LayerSource<'a>>,
    ) -> Result<Image> {
        let config: ImageConfig =
            api::json::from_slice(config_bytes).map_err(Error::parse("image configuration"))?;
        let lease = self.lease(&config)?;
        let mut size = 0;
        for (position, one) in lease.layers.iter().enumerate() {
            size += match self.layer_record(one)? {
                Some(record) => record.bytes,
                None if config.rootfs.diff_ids.is_empty() => self.add_layer(one, std::io::empty(), None)?,
                None => self.add_layer(one, layer(position)?, None)?,
            };
        }
        self.inherit_directories(&lease.layers)?;
        match source {
            Source::Registry | Source::File => self.flush_in_background(),
            Source::Stream => flush(&self.layers_dir(), &self.layers)?,
        }
        let _adding = self.layers.lock();
        self.save_document(manifest_bytes)?;
        let id = self.save_document(config_bytes)?;
        let manifest_digest = digest_of(manifest_bytes);
        let image = Image {
            id,
            tags: BTreeSet::new(),
            digests: BTreeSet::new(),
            platform_digests: BTreeSet::new(),
            size,
            layers: lease.layers.iter().map(|layer| directory_name(&layer.chain_id)).collect(),
            // These fields are informational, and can be large.
            defaults: Defaults { labels: BTreeMap::new(), exposed_ports: BTreeMap::new(), ..config.config },
            pinned: source != Source::Registry,
        };
        self.name(image, &manifest_digest, names)
    }

    /// Whether any image is from the repository of `name`.
    pub fn has_repository(&self, name: &Reference) -> bool {
        let prefix = name.at("");
        self.catalogue.lock().values().flat_map(|image| &image.digests).any(|it| it.starts_with(&prefix))
    }

    /// Gives `name` to the image that has `digest` in the same repository, if there is one.
    pub fn add_name(&self, name: Reference, digest: &str) -> Result<Option<Image>> {
        // A concurrent removal must not delete the layers before the image is back in the catalog.
        let _no_sweep = self.layers.lock();
        self.find(&name.at(digest)).map(|image| self.name(image, digest, &[name])).transpose()
    }

    fn save_document(&self, bytes: &[u8]) -> Result<String> {
        let digest = digest_of(bytes);
        let path = self.root.join("documents").join(digest.trim_start_matches("sha256:"));
        durable_file::write(&path, bytes).map_err(Error::file("writing", &path))?;
        Ok(digest)
    }

    fn name(&self, mut image: Image, manifest_digest: &str, names: &[Reference]) -> Result<Image> {
        let mut current = self.catalogue.lock();
        // Change a copy, so that a tag does not move if the catalog cannot be saved.
        let mut catalogue = current.clone();
        if let Some(old) = catalogue.get(&image.id) {
            image.tags.extend(old.tags.iter().cloned());
            image.digests.extend(old.digests.iter().cloned());
            image.platform_digests.extend(old.platform_digests.iter().cloned());
            image.pinned |= old.pinned;
        }
        for name in names {
            image.digests.insert(name.at(name.digest.as_deref().unwrap_or(manifest_digest)));
            image.platform_digests.insert(name.at(manifest_digest));
            let Some(tag) = name.tagged() else { continue };
            for other in catalogue.values_mut() {
                // An image replaced by a newer import becomes eligible for garbage collection.
                if other.tags.remove(&tag) && other.tags.is_empty() {
                    other.pinned = false;
                }
            }
            image.tags.insert(tag);
        }
        catalogue.insert(image.id.clone(), image.clone());
        if catalogue != *current {
            self.save(&catalogue)?;
            *current = catalogue;
        }
        Ok(image)
    }

    fn save(&self, catalogue: &BTreeMap<String, Image>) -> Result<()> {
        files::write_json_durable(&self.root.join("images.json"), &catalogue.values().collect::<Vec<_>>())
    }

    /// Removes a tag, or the whole image if `name` is its ID or its last tag. Layers in `in_use` or shared
    /// with other images are kept. Succeeds if the image does not exist.
    pub fn remove(&self, name: &str, in_use: &BTreeSet<String>) -> Result<()> {
        let Some(image) = self.find(name) else { return Ok(()) };
        let saved = {
            let mut catalogue = self.catalogue.lock();
            match (image.alias(name), catalogue.get_mut(&image.id)) {
                (Some(tag), Some(entry)) => {
                    entry.tags.remove(&tag);
                }
                _ => {
                    catalogue.remove(&image.id);
                }
            }
            self.save(&catalogue)
        };
        self.sweep(in_use)?;
        // On a full disk, the catalog can be saved only after the layers are deleted.
        saved.or_else(|_| self.save(&self.catalogue.lock()))
    }

    /// Removes layers, manifests and configurations that no image or container uses.
    pub fn sweep(&self, in_use: &BTreeSet<String>) -> Result<()> {
        let _sweeping = self.layers.lock();
        let mut needed: BTreeSet<String> =
            self.catalogue.lock().values().flat_map(|image| image.layers.iter().cloned()).collect();
        for lease in self.leases.lock().iter().filter_map(Weak::upgrade) {
            needed.extend(lease.layers.iter().map(|layer| directory_name(&layer.chain_id)));
        }
        let directory = self.layers_dir();
        for entry in fs::read_dir(&directory).map_err(Error::file("reading", &directory))?.flatten() {
            let path = entry.path();
            let Some(name) = path.file_stem().and_then(|stem| stem.to_str()) else { continue };
            if !needed.contains(name) && !in_use.contains(name) {
                files::remove_all(&directory.join(format!("{name}.json")))?;
                files::remove_all(&directory.join(name))?;
            }
        }
        self.sweep_documents()
    }

    fn sweep_documents(&self) -> Result<()> {
        let catalogue = self.catalogue.lock();
        let digests = catalogue.values().flat_map(|image| {
            let manifests = image
                .digests
                .union(&image.platform_digests)
                .filter_map(|name| name.split_once('@'))
                .map(|(_, digest)| digest);
            manifests.chain([image.id.as_str()])
        });
        let needed: BTreeSet<&str> = digests.filter_map(|digest| digest.strip_prefix("sha256:")).collect();
        let directory = self.root.join("documents");
        for entry in fs::read_dir(&directory).map_err(Error::file("reading", &directory))?.flatten() {
            if !entry.file_name().to_str().is_some_and(|name| needed.contains(name)) {
                files::remove_all(&entry.path())?;
            }
        }
        Ok(())
    }

    /// Returns the bytes and inodes of the layers, documents and imports in progress. Every eviction check
    /// calls this, so a complete layer, which never changes, is walked only once.
    pub fn usage(&self) -> (u64, u64) {
        let mut layers = self.layer_usage.lock();
        let measured = files::subdirectories(&self.layers_dir()).filter_map(|path| {
            let usage = layers.get(&path).copied().unwrap_or_else(|| files::usage(&path));
            // A removal starts with the record, so this excludes a layer that shrank during the walk.
            path.with_extension("json").exists().then_some((path, usage))
        });
        *layers = measured.collect();
        let others = ["documents", "work"].map(|name| files::usage(&self.root.join(name)));
        layers.values().chain(&others).fold((0, 0), |sum, usage| (sum.0 + usage.0, sum.1 + usage.1))
    }

    /// Reads a stored document: the manifest or configuration with this digest.
    pub fn document(&self, digest: &str) -> Result<Vec<u8>> {
        if !is_digest(digest) {
            return Err(Error::Invalid(format!("{digest:?} is not a digest")));
        }
        let path = self.root.join("documents").join(digest.trim_start_matches("sha256:"));
        fs::read(&path).map_err(Error::file("reading", path))
    }

    /// Returns the store's root directory.
    pub fn root(&self) -> &Path {
        &self.root
    }
}

/// A temporary directory that is removed on drop.
#[derive(Debug)]
pub struct WorkDir {
    path: PathBuf,
}

impl WorkDir {
    /// Returns the path of the directory.
    pub fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for WorkDir {
    fn drop(&mut self) {
        // Leftovers are removed the next time the store is opened.
        let _ = files::remove_tree(&self.path);
    }
}

/// Checks that a manifest and its image configuration have the same number of layers.
pub fn check_layer_count(manifest: &Manifest, config_bytes: &[u8]) -> Result<()> {
    let config: ImageConfig =
        api::json::from_slice(config_bytes).map_err(Error::parse("image configuration"))?;
    if manifest.layers.len() == config.rootfs.diff_ids.len() {
        return Ok(());
    }
    Err(Error::Image(format!(
        "manifest has {} layers, configuration has {}",
        manifest.layers.len(),
        config.rootfs.diff_ids.len()
    )))
}

fn by_prefix<'a>(catalogue: &'a BTreeMap<String, Image>, prefix: &str) -> Option<&'a Image> {
    let hex = prefix.strip_prefix("sha256:").unwrap_or(prefix);
    if hex.len() < 4 || !hex.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return None;
    }
    let mut matches = catalogue.values().filter(|image| image.id["sha256:".len()..].starts_with(hex));
    matches.next().filter(|_| matches.next().is_none())
}

/// Returns the digest of `bytes`, as `sha256:...`.
pub fn digest_of(bytes: &[u8]) -> String {
    format!("sha256:{:x}", Sha256::digest(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usage_walks_a_layer_once_and_forgets_it_when_it_is_removed() {
        let root = tempfile::tempdir().unwrap();
        let store = Store::open(root.path().into()).unwrap();
        let (empty, layer) = (store.usage().1, store.layers_dir().join("layer"));
        fs::create_dir(&layer).unwrap();
        assert_eq!(store.usage().1, empty, "the layer is incomplete");
        fs::write(layer.join("file"), "").unwrap();
        fs::write(layer.with_extension("json"), "").unwrap();
        assert_eq!(store.usage().1, empty + 2);
        fs::write(layer.join("found-only-by-a-second-walk"), "").unwrap();
        assert_eq!(store.usage().1, empty + 2);
        store.sweep(&BTreeSet::new()).unwrap();
        assert_eq!(store.usage().1, empty);
    }

    #[test]
    fn an_image_cannot_keep_large_settings_in_memory() {
        use serde_json::json;

        let root = tempfile::tempdir().unwrap();
        let store = Store::open(root.path().into()).unwrap();
        let (layer, long) = ([0; 1024], "a".repeat(300 << 10));
        let add = |settings: serde_json::Value| {
            let config = json!({"config": settings, "rootfs": {"diff_ids": [digest_of(&layer)]}}).to_string();
            store.add(b"{}", config.as_bytes(), &[], Source::Stream, |_| Ok(Box::new(&layer[..])))
        };
        for settings in [json!({"User": &long[..1000]}), json!({"Env": [long]}), json!({"WorkingDir": long})]
        {
            assert!(add(settings).unwrap_err().to_string().contains("exceed"));
        }
        assert_eq!(add(json!({"Labels": {"a": long}})).unwrap().defaults, Defaults::default());
    }

    #[test]
    fn an_image_may_have_no_layers_and_keys_in_any_case() {
        let root = tempfile::tempdir().unwrap();
        let store = Store::open(root.path().into()).unwrap();
        let config = br#"{"config": {"cmd": ["/app"], "USER": "7"}, "rootfs": {"diff_ids": null}}"#;
        let image = store.add(b"{}", config, &[], Source::Stream, |_| unreachable!()).unwrap();
        assert_eq!(
            image.defaults,
            Defaults { cmd: vec!["/app".into()], user: "7".into(), ..Defaults::default() }
        );
        assert!(store.layer_paths(&image)[0].is_dir());
    }
}
