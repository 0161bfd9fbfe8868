//! Unpacked layers: their records, their leases, and flushing them to disk.

use std::collections::BTreeSet;
use std::fs;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::{Image, Store, digest_of};
use crate::error::{Error, Result};
use crate::image::config::ImageConfig;
use crate::image::implicit_directories::ImplicitDirectories;
use crate::image::reference::is_digest;
use crate::image::unpack;
use crate::limits::{IMAGE_LAYERS_MAX, LAYER_ORIGINS_MAX};
use crate::sys::files;

/// The metadata of a fully unpacked layer.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct LayerRecord {
    chain_id: String,
    diff_id: String,
    pub(super) bytes: u64,
    /// The boot ID at the time of unpacking. Cleared once the layer has been flushed to disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    unflushed_in: Option<String>,
    /// The registries and blob digests from which the layer was pulled, if it has only ever been pulled with
    /// credentials. Empty for a public layer.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    origins: Vec<Origin>,
    #[serde(default)]
    implicit: ImplicitDirectories,
}

/// The source of a layer that was pulled with credentials.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    /// The registry, as written in the image reference.
    pub registry: String,
    /// Digest of the blob.
    pub digest: String,
}

/// One layer of an image.
#[derive(Clone, Debug)]
pub struct Layer {
    /// The digest of this layer combined with all lower layers.
    pub chain_id: String,
    diff_id: String,
}

/// Protects layers from garbage collection while their image is being pulled, imported or used.
#[derive(Debug)]
pub struct Lease {
    /// The leased layers, base layer first.
    pub layers: Vec<Layer>,
}

impl Store {
    /// Discards layers that were not flushed before the last reboot, and the images that use them.
    pub(super) fn forget_unflushed(&self) -> Result<()> {
        let boot = boot_id();
        let directory = self.layers_dir();
        let mut lost = BTreeSet::new();
        for path in records(&directory)? {
            let record = files::read_json::<LayerRecord>(&path);
            let complete = record.is_ok_and(|record| record.unflushed_in.is_none_or(|other| other == boot));
            if !complete {
                lost.extend(path.file_stem().map(|name| name.to_string_lossy().into_owned()));
            }
        }
        if lost.is_empty() {
            return Ok(());
        }
        let mut catalogue = self.catalogue.lock();
        catalogue.retain(|_, image| !image.layers.iter().any(|layer| lost.contains(layer)));
        // Remove the records last. If this is interrupted, only they show that the images are unusable. The
        // directories go first, because saving the catalog needs free space.
        lost.iter().try_for_each(|name| files::remove_all(&directory.join(name)))?;
        self.save(&catalogue)?;
        lost.iter().try_for_each(|name| files::remove_all(&directory.join(format!("{name}.json"))))
    }

    /// Leases an image's layers, including those not yet stored. They are retained until the lease is
    /// dropped.
    pub fn lease(&self, config: &ImageConfig) -> Result<Arc<Lease>> {
        config.config.check_size()?;
        // overlayfs needs a lower layer, so an image without layers gets an empty one.
        let empty = vec![digest_of(b"")];
        let diff_ids = if config.rootfs.diff_ids.is_empty() { &empty } else { &config.rootfs.diff_ids };
        if diff_ids.len() > IMAGE_LAYERS_MAX || !diff_ids.iter().all(|id| is_digest(id)) {
            return Err(Error::Image(format!(
                "image has {} layers (the limit is {IMAGE_LAYERS_MAX}) or malformed layer digests",
                diff_ids.len()
            )));
        }
        let mut layers: Vec<Layer> = Vec::new();
        for diff_id in diff_ids {
            let chain_id = chain_id(layers.last().map(|parent| parent.chain_id.as_str()), diff_id);
            layers.push(Layer { chain_id, diff_id: diff_id.clone() });
        }
        // Wait for any running sweep of unused layers. It would not see the new lease and could delete the
        // leased layers.
        let _no_sweep = self.layers.lock();
        Ok(self.register(layers))
    }

    /// Finds an image, and keeps its layers until the lease is dropped, even if the image is removed.
    pub fn hold(&self, name: &str) -> Result<(Image, Arc<Lease>)> {
        let missing = || Error::NotFound { kind: "image", id: name.into() };
        let image = self.find(name).ok_or_else(missing)?;
        // A sweep compares directory names, so a truncated chain ID suffices.
        let layer = |name: &String| Layer { chain_id: name.clone(), diff_id: String::new() };
        let lease = self.register(image.layers.iter().map(layer).collect());
        // A sweep reads the catalog before the leases, so it now sees either the image or the lease.
        self.find(&image.id).map(|image| (image, lease)).ok_or_else(missing)
    }

    fn register(&self, layers: Vec<Layer>) -> Arc<Lease> {
        let (lease, mut leases) = (Arc::new(Lease { layers }), self.leases.lock());
        leases.retain(|other| other.strong_count() > 0);
        leases.push(Arc::downgrade(&lease));
        lease
    }

    /// Returns the sources from which a layer was pulled with credentials, or `None` if the layer is not
    /// stored. The list is empty for a public layer.
    pub fn layer_origins(&self, layer: &Layer) -> Result<Option<Vec<Origin>>> {
        Ok(self.layer_record(layer)?.map(|record| record.origins))
    }

    /// Unpacks and verifies a layer, and returns its size in bytes. The caller must hold a lease that
    /// protects the layer from garbage collection. `origin` is set if the layer was pulled with credentials.
    pub fn add_layer(&self, layer: &Layer, source: impl Read, origin: Option<Origin>) -> Result<u64> {
        let work = self.work_dir()?;
        let unpacking = work.path().join("layer");
        fs::create_dir(&unpacking).map_err(Error::file("creating", &unpacking))?;
        let open = std::os::unix::fs::PermissionsExt::from_mode(0o755);
        fs::set_permissions(&unpacking, open).map_err(Error::file("opening", &unpacking))?;
        let unpacked = unpack::unpack_like(source, &unpacking, &layer.diff_id)?;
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

    pub(super) fn inherit_directories(&self, layers: &[Layer]) -> Result<()> {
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

    pub(super) fn layer_record(&self, layer: &Layer) -> Result<Option<LayerRecord>> {
        let path = self.layers_dir().join(directory_name(&layer.chain_id)).with_extension("json");
        if !path.exists() {
            return Ok(None);
        }
        let record = files::read_json::<LayerRecord>(&path)?;
        // Directory names are truncated chain IDs, because the paths of all layers must fit in one memory
        // page of overlayfs mount options. An attacker could craft a prefix collision, so compare the full
        // ID.
        if record.chain_id != layer.chain_id {
            return Err(Error::Image(format!(
                "layer {} cannot be stored: its ID prefix collides with {}",
                layer.chain_id, record.chain_id
            )));
        }
        Ok(Some(record))
    }

    /// Flushes layers to disk on a background thread, and then marks their records as flushed.
    pub(super) fn flush_in_background(&self) {
        let (directory, lock) = (self.layers_dir(), self.layers.clone());
        let flush = move || {
            if let Err(error) = flush(&directory, &lock) {
                tracing::warn!(error = error.chain(), "cannot flush unpacked layers to disk");
            }
        };
        if let Err(error) = std::thread::Builder::new().name("flush-layers".into()).spawn(flush) {
            tracing::warn!(%error, "cannot flush unpacked layers to disk");
        }
    }
}

/// Computes the OCI chain ID, which identifies a layer together with all lower layers.
fn chain_id(parent: Option<&str>, diff_id: &str) -> String {
    parent.map_or_else(|| diff_id.to_string(), |parent| digest_of(format!("{parent} {diff_id}").as_bytes()))
}

/// Truncates a chain ID to 64 bits, so that the paths of 127 layers fit in the overlayfs mount options, which
/// are limited to one memory page.
pub(super) fn directory_name(chain_id: &str) -> String {
    chain_id.rsplit(':').next().unwrap_or_default().chars().take(16).collect()
}

/// Syncs the file system, and only then marks the layer records as flushed.
pub(super) fn flush(directory: &Path, lock: &Mutex<()>) -> Result<()> {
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
    // Some layers may have been removed during the sync.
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

/// Returns the kernel's boot ID, which changes on every reboot.
fn boot_id() -> String {
    fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default().trim().to_string()
}
