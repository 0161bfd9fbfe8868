//! The image store.
//!
//! The directory of images.
//!
//! ```text
//! <root>/images.json            the catalogue: which images exist, under which names
//! <root>/documents/<hex>        manifests and configurations, by sha256
//! <root>/layers/<16 hex>/       one unpacked layer, stackable by overlayfs
//! <root>/layers/<16 hex>.json   written last: the layer is complete
//! <root>/work/                  what is being imported; emptied at start
//! ```
//!
//! A layer is named by its chain id, which depends on every layer below it, so equal names mean equal
//! content. Compressed layers are not kept: everything a container needs is in the unpacked form. A crash leaves a
//! directory without its `.json`, or a layer that no image names; both are swept at the next start. Flushing a large layer
//! can take long on a busy disk, so it happens behind the import's back: until then the layer's record names the
//! boot in which it was unpacked, and after a power cut such layers, and their images, are forgotten.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::config::{Defaults, ImageConfig, Manifest};
use super::implicit::ImplicitDirectories;
use super::reference::{Reference, is_digest};
use super::unpack;
use crate::error::{Error, Result};
use crate::limits::{IMAGE_LAYERS_MAX, LAYER_ORIGINS_MAX};
use crate::sys::files;

/// One image.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Image {
    /// Digest of its configuration: what Kubernetes calls the image id.
    pub id: String,
    /// `registry/repository:tag` names that mean it.
    pub tags: BTreeSet<String>,
    /// `registry/repository@digest` names that mean it.
    pub digests: BTreeSet<String>,
    /// Names of this platform's manifest inside a multi-platform index. They find the image, but CRI does not report them.
    #[serde(default)]
    pub platform_digests: BTreeSet<String>,
    /// Bytes of its layers, uncompressed.
    pub size: u64,
    /// Its layer directories, the lowest first.
    pub layers: Vec<String>,
    /// How its containers are started.
    pub defaults: Defaults,
    /// It came from a file, and perhaps cannot be pulled: it stays, however full the disk gets.
    #[serde(default)]
    pub pinned: bool,
}

/// A complete layer.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct LayerRecord {
    chain_id: String,
    diff_id: String,
    bytes: u64,
    /// The boot in which it was unpacked, until it is known to be on disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    unflushed_in: Option<String>,
    /// Where it came from, as long as it only ever came with credentials. Empty for a layer that anybody can have.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    origins: Vec<Origin>,
    #[serde(default)]
    implicit: ImplicitDirectories,
}

/// A blob that a registry sent to somebody with credentials.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    /// The registry, as the image's name has it.
    pub registry: String,
    /// Digest of the blob.
    pub digest: String,
}

/// One layer of an image.
#[derive(Clone, Debug)]
pub struct Layer {
    /// Digest of it together with all below it.
    pub chain_id: String,
    diff_id: String,
}

/// Keeps layers from being swept while their image is on its way.
#[derive(Debug)]
pub struct Lease {
    /// The lowest first.
    pub layers: Vec<Layer>,
}

/// The images of one runtime. Blocking: call it off the async threads.
#[derive(Debug)]
pub struct Store {
    root: PathBuf,
    catalogue: Mutex<BTreeMap<String, Image>>,
    /// Held while layers and documents are put in place or swept; never while one is unpacked.
    layers: Arc<Mutex<()>>,
    leases: Mutex<Vec<Weak<Lease>>>,
}

/// Where bytes of a layer come from.
pub type LayerSource<'a> = Box<dyn Read + Send + 'a>;

impl Store {
    /// Opens the directory, creating it if needed, and sweeps what a crash left.
    pub fn open(root: PathBuf) -> Result<Self> {
        for directory in ["documents", "layers", "work"] {
            files::create_private_dir(&root.join(directory))?;
        }
        let path = root.join("images.json");
        let images: Vec<Image> = if path.exists() { files::read_json(&path)? } else { Vec::new() };
        let catalogue = images.into_iter().map(|image| (image.id.clone(), image)).collect();
        let store =
            Self { root, catalogue: Mutex::new(catalogue), layers: Arc::default(), leases: Mutex::default() };
        store.empty_work()?;
        store.forget_unflushed()?;
        Ok(store)
    }

    /// After a power cut: layers that may be incomplete, and the images made of them.
    fn forget_unflushed(&self) -> Result<()> {
        let boot = boot_id();
        let directory = self.layers_dir();
        let mut lost = BTreeSet::new();
        for path in records(&directory)? {
            let record = files::read_json::<LayerRecord>(&path);
            let complete = record.is_ok_and(|record| record.unflushed_in.is_none_or(|other| other == boot));
            if !complete {
                files::remove_all(&path)?;
                files::remove_all(&path.with_extension(""))?;
                lost.extend(path.file_stem().map(|name| name.to_string_lossy().into_owned()));
            }
        }
        if lost.is_empty() {
            return Ok(());
        }
        let mut catalogue = self.catalogue.lock();
        catalogue.retain(|_, image| !image.layers.iter().any(|layer| lost.contains(layer)));
        self.save(&catalogue)
    }

    fn empty_work(&self) -> Result<()> {
        let work = self.root.join("work");
        files::remove_all(&work)?;
        files::create_private_dir(&work)
    }

    /// A fresh directory for something being imported; removed when dropped.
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

    /// Finds an image by id, by the start of an id, or by any of its names.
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

    /// The file system of an image for reading single files, the topmost layer first.
    pub fn layer_paths(&self, image: &Image) -> Vec<PathBuf> {
        image.layers.iter().rev().map(|name| self.layers_dir().join(name)).collect()
    }

    /// Adds an image from its documents; `layer` is asked for the bytes of each layer that is not here yet. `names`
    /// move to this image from whichever had them.
    pub fn add<'a>(
        &self,
        manifest_bytes: &[u8],
        config_bytes: &[u8],
        names: &[Reference],
        layer: impl Fn(usize) -> Result<LayerSource<'a>>,
    ) -> Result<Image> {
        let config: ImageConfig =
            serde_json::from_slice(config_bytes).map_err(Error::parse("image configuration"))?;
        let lease = self.lease(&config)?;
        let mut size = 0;
        for (position, one) in lease.layers.iter().enumerate() {
            size += match self.layer_record(one)? {
                Some(record) => record.bytes,
                None => self.add_layer(one, layer(position)?, None)?,
            };
        }
        self.inherit_directories(&lease.layers)?;
        self.flush_behind();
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
            defaults: config.config,
            pinned: false,
        };
        self.name(image, &manifest_digest, names)
    }

    /// The layers of an image. Those that are here or come stay as long as the answer lives.
    pub fn lease(&self, config: &ImageConfig) -> Result<Arc<Lease>> {
        let diff_ids = &config.rootfs.diff_ids;
        if diff_ids.is_empty()
            || diff_ids.len() > IMAGE_LAYERS_MAX
            || !diff_ids.iter().all(|id| is_digest(id))
        {
            return Err(Error::Image(format!(
                "image has {} layers or malformed layer digests",
                diff_ids.len()
            )));
        }
        let mut layers: Vec<Layer> = Vec::new();
        for diff_id in diff_ids {
            let chain_id = chain_id(layers.last().map(|parent| parent.chain_id.as_str()), diff_id);
            layers.push(Layer { chain_id, diff_id: diff_id.clone() });
        }
        let lease = Arc::new(Lease { layers });
        // A sweep that is under way does not know of it.
        let _no_sweep = self.layers.lock();
        let mut leases = self.leases.lock();
        leases.retain(|other| other.strong_count() > 0);
        leases.push(Arc::downgrade(&lease));
        Ok(lease)
    }

    /// If a layer is here: where it came from with credentials, which is nowhere for one that anybody can have.
    pub fn layer_origins(&self, layer: &Layer) -> Result<Option<Vec<Origin>>> {
        Ok(self.layer_record(layer)?.map(|record| record.origins))
    }

    /// Unpacks and verifies a leased layer, and answers its size. `origin` is for one that took credentials.
    pub fn add_layer(&self, layer: &Layer, source: impl Read, origin: Option<Origin>) -> Result<u64> {
        let work = self.work_dir()?;
        let unpacking = work.path().join("layer");
        fs::create_dir(&unpacking).map_err(Error::file("creating", &unpacking))?;
        let open = std::os::unix::fs::PermissionsExt::from_mode(0o755);
        fs::set_permissions(&unpacking, open).map_err(Error::file("opening", &unpacking))?;
        let unpacked = unpack::unpack(source, &unpacking)?;
        if unpacked.diff_id != layer.diff_id {
            return Err(Error::Image(format!(
                "layer is {} but should be {}",
                unpacked.diff_id, layer.diff_id
            )));
        }
        let directory = self.layers_dir().join(directory_name(&layer.chain_id));
        let record_path = directory.with_extension("json");
        let _adding = self.layers.lock();
        if let Some(mut record) = self.layer_record(layer)? {
            match origin {
                Some(origin) if !record.origins.is_empty() => record.origins.insert(0, origin),
                Some(_) | None => record.origins.clear(),
            }
            record.origins.truncate(LAYER_ORIGINS_MAX);
            files::write_json_durable(&record_path, &record)?;
            return Ok(record.bytes);
        }
        files::remove_all(&directory)?;
        fs::rename(&unpacking, &directory).map_err(Error::file("creating", &directory))?;
        let record = LayerRecord {
            chain_id: layer.chain_id.clone(),
            diff_id: unpacked.diff_id,
            bytes: unpacked.bytes,
            unflushed_in: Some(boot_id()),
            origins: origin.into_iter().collect(),
            implicit: unpacked.implicit,
        };
        files::write_json(&record_path, &record)?;
        Ok(record.bytes)
    }

    fn inherit_directories(&self, layers: &[Layer]) -> Result<()> {
        let mut lower = Vec::new();
        for layer in layers {
            let directory = self.layers_dir().join(directory_name(&layer.chain_id));
            if let Some(record) = self.layer_record(layer)? {
                record.implicit.inherit(&directory, &lower)?;
            }
            lower.push(directory);
        }
        Ok(())
    }

    fn layer_record(&self, layer: &Layer) -> Result<Option<LayerRecord>> {
        let path = self.layers_dir().join(directory_name(&layer.chain_id)).with_extension("json");
        if !path.exists() {
            return Ok(None);
        }
        let record = files::read_json::<LayerRecord>(&path)?;
        // Directories have short names, since the kernel takes all layers of a container on one page. Somebody can make two layers whose
        // digests begin alike; nobody may get the one for the other.
        if record.chain_id != layer.chain_id {
            return Err(Error::Image(format!(
                "layer {} cannot be kept beside {}, whose name begins alike",
                layer.chain_id, record.chain_id
            )));
        }
        Ok(Some(record))
    }

    /// Brings layers to disk and then says so in their records, on a thread of its own.
    fn flush_behind(&self) {
        let (directory, lock) = (self.layers_dir(), self.layers.clone());
        let flush = move || {
            if let Err(error) = flush(&directory, &lock) {
                tracing::warn!(error = error.chain(), "unpacked layers are not known to be on disk");
            }
        };
        if let Err(error) = std::thread::Builder::new().name("flush-layers".into()).spawn(flush) {
            tracing::warn!(%error, "unpacked layers are not known to be on disk");
        }
    }

    fn save_document(&self, bytes: &[u8]) -> Result<String> {
        let digest = digest_of(bytes);
        let path = self.root.join("documents").join(digest.trim_start_matches("sha256:"));
        durable_file::write(&path, bytes).map_err(Error::file("writing", &path))?;
        Ok(digest)
    }

    fn name(&self, mut image: Image, manifest_digest: &str, names: &[Reference]) -> Result<Image> {
        let mut catalogue = self.catalogue.lock();
        if let Some(old) = catalogue.get(&image.id) {
            image.tags.extend(old.tags.iter().cloned());
            image.digests.extend(old.digests.iter().cloned());
            image.platform_digests.extend(old.platform_digests.iter().cloned());
            image.pinned = old.pinned;
        }
        for name in names {
            image.digests.insert(name.at(name.digest.as_deref().unwrap_or(manifest_digest)));
            image.platform_digests.insert(name.at(manifest_digest));
            let Some(tag) = name.tagged() else { continue };
            for other in catalogue.values_mut() {
                // What a newer file replaced goes like any other image.
                if other.tags.remove(&tag) && other.tags.is_empty() {
                    other.pinned = false;
                }
            }
            image.tags.insert(tag);
        }
        catalogue.insert(image.id.clone(), image.clone());
        self.save(&catalogue)?;
        Ok(image)
    }

    /// Keeps an image from being removed to make room.
    pub fn pin(&self, mut image: Image) -> Result<Image> {
        image.pinned = true;
        let mut catalogue = self.catalogue.lock();
        if let Some(entry) = catalogue.get_mut(&image.id).filter(|entry| !entry.pinned) {
            entry.pinned = true;
            self.save(&catalogue)?;
        }
        Ok(image)
    }

    fn save(&self, catalogue: &BTreeMap<String, Image>) -> Result<()> {
        files::write_json_durable(&self.root.join("images.json"), &catalogue.values().collect::<Vec<_>>())
    }

    /// Removes a name; removes the image when it was named by id or loses its last name. Layers in `in_use` and
    /// those of other images stay. That there is no such image is success.
    pub fn remove(&self, name: &str, in_use: &BTreeSet<String>) -> Result<()> {
        let Some(image) = self.find(name) else { return Ok(()) };
        {
            let mut catalogue = self.catalogue.lock();
            let tag = Reference::parse(name).ok().and_then(|name| name.tagged());
            let by_tag = tag.filter(|tag| image.tags.contains(tag) && image.tags.len() > 1);
            match (by_tag, catalogue.get_mut(&image.id)) {
                (Some(tag), Some(entry)) => {
                    entry.tags.remove(&tag);
                }
                _ => {
                    catalogue.remove(&image.id);
                }
            }
            self.save(&catalogue)?;
        }
        self.sweep(in_use)
    }

    /// Removes layers and documents that neither an image nor a container needs.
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

    /// Bytes and inodes that images take.
    pub fn usage(&self) -> (u64, u64) {
        files::usage(&self.root)
    }

    /// Reads a stored document: the manifest or configuration with this digest.
    pub fn document(&self, digest: &str) -> Result<Vec<u8>> {
        if !is_digest(digest) {
            return Err(Error::Invalid(format!("{digest:?} is no digest")));
        }
        let path = self.root.join("documents").join(digest.trim_start_matches("sha256:"));
        fs::read(&path).map_err(Error::file("reading", path))
    }

    /// Where it is.
    pub fn root(&self) -> &Path {
        &self.root
    }
}

/// A directory that goes away with its owner.
#[derive(Debug)]
pub struct WorkDir {
    path: PathBuf,
}

impl WorkDir {
    /// Where it is.
    pub fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for WorkDir {
    fn drop(&mut self) {
        // What cannot be removed now is removed when the store opens next.
        let _ = fs::remove_dir_all(&self.path);
    }
}

/// Parses a manifest and checks that it has as many layers as its configuration says.
pub fn check_layer_count(manifest: &Manifest, config_bytes: &[u8]) -> Result<()> {
    let config: ImageConfig =
        serde_json::from_slice(config_bytes).map_err(Error::parse("image configuration"))?;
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

/// `sha256:...` of bytes.
pub fn digest_of(bytes: &[u8]) -> String {
    format!("sha256:{:x}", Sha256::digest(bytes))
}

/// The OCI chain id: what a layer is, together with everything below it.
fn chain_id(parent: Option<&str>, diff_id: &str) -> String {
    parent.map_or_else(|| diff_id.to_string(), |parent| digest_of(format!("{parent} {diff_id}").as_bytes()))
}

/// 64 bits of the chain id: short enough for 127 of them in one page of mount options.
fn directory_name(chain_id: &str) -> String {
    chain_id.trim_start_matches("sha256:").chars().take(16).collect()
}

/// Unpacked files must be on disk before the record that says so.
fn flush(directory: &Path, lock: &Mutex<()>) -> Result<()> {
    let unflushed = |path: &PathBuf| {
        files::read_json::<LayerRecord>(path).is_ok_and(|record| record.unflushed_in.is_some())
    };
    let waiting: Vec<_> = records(directory)?.into_iter().filter(unflushed).collect();
    if waiting.is_empty() {
        return Ok(());
    }
    let file = fs::File::open(directory).map_err(Error::file("opening", directory))?;
    rustix::fs::syncfs(&file).map_err(Error::system("flushing the image store"))?;
    let _changing = lock.lock();
    // Some may have been removed meanwhile.
    for path in waiting.into_iter().filter(unflushed) {
        let record = LayerRecord { unflushed_in: None, ..files::read_json(&path)? };
        files::write_json_durable(&path, &record)?;
    }
    Ok(())
}

fn records(directory: &Path) -> Result<Vec<PathBuf>> {
    let entries = fs::read_dir(directory).map_err(Error::file("reading", directory))?;
    let paths = entries.flatten().map(|entry| entry.path());
    Ok(paths.filter(|path| path.extension().is_some_and(|extension| extension == "json")).collect())
}

/// Tells one run of the kernel from another.
fn boot_id() -> String {
    fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default().trim().to_string()
}
