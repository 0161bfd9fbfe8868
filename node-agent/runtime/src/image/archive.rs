//! Imports image archives in the OCI layout or `docker save` format. Either may be gzipped.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Read;
use std::path::{Component, Path, PathBuf};

use serde::Deserialize;
use serde_json::json;

use super::config::{self, Descriptor, Index, Manifest};
use super::digest::has_digest;
use super::reference::{Reference, is_digest};
use super::store::{Image, LayerSource, Source, Store, check_layer_count, digest_of};
use super::unpack::decompress;
use crate::error::{Error, Result};
use crate::limits::{IMAGE_DOCUMENT_BYTES_MAX, INDEX_DEPTH_MAX};

/// One entry of `docker save`'s `manifest.json`.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct DockerImage {
    config: String,
    #[serde(default)]
    repo_tags: Option<Vec<String>>,
    layers: Vec<String>,
}

/// Edits the names of an image, and returns whether to import it.
type Select<'a> = &'a dyn Fn(&mut Vec<Reference>) -> bool;

/// Imports every image in an archive that matches this machine's platform.
pub fn import(store: &Store, file: &Path) -> Result<Vec<Image>> {
    read(store, File::open(file).map_err(Error::file("opening", file))?, Source::File, &|_| true)
}

/// Imports the selected images of an archive. Returns each with only the tags that the archive gave it.
pub(super) fn read(
    store: &Store,
    archive: impl Read,
    source: Source,
    select: Select<'_>,
) -> Result<Vec<Image>> {
    let work = store.work_dir()?;
    extract(archive, work.path())?;
    let layout = Layout { directory: work.path(), source, select };
    let images = if work.path().join("manifest.json").exists() {
        // Docker 25 and containerd write both formats. Only the OCI index has the registry's digests, but it
        // may lack blobs.
        if work.path().join("index.json").exists()
            && let Err(error) = layout.import_oci(store)
        {
            tracing::warn!(error = error.chain(), "the archive's images cannot be referenced by digest");
        }
        layout.import_docker(store)?
    } else if work.path().join("index.json").exists() {
        layout.import_oci(store)?
    } else {
        return Err(Error::Image(
            "not an image archive: it contains neither index.json nor manifest.json".into(),
        ));
    };
    if images.is_empty() {
        return Err(Error::Image("the archive has no image for this platform".into()));
    }
    Ok(images.into_iter().flatten().collect())
}

/// Extracts the archive's regular files and links into `directory`. Rejects absolute paths and `..`.
fn extract(source: impl Read, directory: &Path) -> Result<()> {
    let failed = |source| Error::System { action: "extracting the image archive", source };
    let mut archive = tar::Archive::new(decompress(source).map_err(failed)?);
    for entry in archive.entries().map_err(failed)? {
        let mut entry = entry.map_err(failed)?;
        let path = entry.path().map_err(failed)?.into_owned();
        if !path.components().all(|part| matches!(part, Component::Normal(_) | Component::CurDir)) {
            return Err(Error::Image(format!("the entry {} is outside the archive root", path.display())));
        }
        let target = directory.join(&path);
        if let Some(parent) = target.parent() {
            fs::create_dir_all(parent).map_err(failed)?;
        }
        match entry.header().entry_type() {
            tar::EntryType::Regular => {
                // `create_new` refuses to write through a link created by an earlier archive entry.
                let mut output = File::create_new(&target).map_err(failed)?;
                std::io::copy(&mut entry, &mut output).map_err(failed)?;
            }
            // `docker save` stores duplicate layers as links.
            tar::EntryType::Symlink | tar::EntryType::Link => {
                copy_linked(&entry, directory, &target).map_err(failed)?
            }
            _ => {}
        }
    }
    Ok(())
}

fn copy_linked(entry: &tar::Entry<'_, impl Read>, directory: &Path, target: &Path) -> std::io::Result<()> {
    let Some(link) = entry.link_name()? else { return Ok(()) };
    let base = if entry.header().entry_type() == tar::EntryType::Link {
        directory.to_path_buf()
    } else {
        target.parent().unwrap_or(directory).to_path_buf()
    };
    let mut source = PathBuf::new();
    for part in base.join(&link).components() {
        match part {
            Component::ParentDir => {
                source.pop();
            }
            Component::CurDir => {}
            part => source.push(part),
        }
    }
    if !source.starts_with(directory) {
        return Err(std::io::ErrorKind::InvalidData.into());
    }
    // Only regular files are ever created, so a hard link cannot escape the directory.
    fs::hard_link(source, target)
}

struct Layout<'a> {
    directory: &'a Path,
    source: Source,
    select: Select<'a>,
}

impl Layout<'_> {
    fn import_docker(&self, store: &Store) -> Result<Vec<Option<Image>>> {
        let entries: Vec<DockerImage> =
            api::json::from_slice(&self.document("manifest.json")?).map_err(Error::parse("manifest.json"))?;
        let mut images = Vec::new();
        for entry in &entries {
            let config = self.document(&entry.config)?;
            let manifest = self.docker_manifest(entry, &config)?;
            let names = entry
                .repo_tags
                .iter()
                .flatten()
                .map(|tag| Ok(Reference::parse(tag)?))
                .collect::<Result<Vec<_>>>()?;
            let image = self.add(store, &manifest, &config, names, |layer| {
                let path =
                    entry.layers.get(layer).ok_or_else(|| Error::Image("layer missing in archive".into()))?;
                self.open(path)
            })?;
            images.push(image);
        }
        Ok(images)
    }

    /// Builds an OCI manifest for a Docker archive, which has none, to give the image a stable digest.
    fn docker_manifest(&self, entry: &DockerImage, config: &[u8]) -> Result<Vec<u8>> {
        let descriptor = |media_type: &str, bytes: &[u8]| {
            json!({
                "mediaType": media_type, "digest": digest_of(bytes), "size": bytes.len(),
            })
        };
        let parsed: config::ImageConfig =
            api::json::from_slice(config).map_err(Error::parse("image configuration"))?;
        if parsed.rootfs.diff_ids.len() != entry.layers.len() {
            return Err(Error::Image(
                "archive and image configuration disagree about the number of layers".into(),
            ));
        }
        let layers: Vec<_> = parsed
            .rootfs
            .diff_ids
            .iter()
            .map(|diff_id| json!({"mediaType": "application/vnd.oci.image.layer.v1.tar", "digest": diff_id, "size": 0}))
            .collect();
        let manifest = json!({
            "schemaVersion": 2, "mediaType": config::MANIFEST,
            "config": descriptor(config::CONFIG, config), "layers": layers,
        });
        Ok(manifest.to_string().into_bytes())
    }

    fn import_oci(&self, store: &Store) -> Result<Vec<Option<Image>>> {
        let index: Index =
            api::json::from_slice(&self.document("index.json")?).map_err(Error::parse("index.json"))?;
        let mut images = Vec::new();
        for descriptor in &index.manifests {
            if descriptor.platform.as_ref().is_some_and(|platform| !platform.runs_here()) {
                continue;
            }
            let mut names = names_of(&descriptor.annotations)?;
            if let Some(manifest) = self.resolve(descriptor, INDEX_DEPTH_MAX)? {
                for name in &mut names {
                    name.digest.get_or_insert_with(|| descriptor.digest.clone());
                }
                images.push(self.import_manifest(store, &manifest, names)?);
            }
        }
        Ok(images)
    }

    /// Follows nested indexes to the manifest for this platform.
    fn resolve(&self, descriptor: &Descriptor, depth: usize) -> Result<Option<Descriptor>> {
        let is_index = descriptor.media_type == config::INDEX
            || descriptor.media_type.ends_with("manifest.list.v2+json");
        if !is_index {
            return Ok(Some(descriptor.clone()));
        }
        if depth == 0 {
            return Err(Error::Image("indexes nested too deeply".into()));
        }
        let index: Index = api::json::from_slice(&self.read_verified(&descriptor.digest)?)
            .map_err(Error::parse("image index"))?;
        for inner in index.candidates(api::architecture()) {
            if let Some(found) = self.resolve(inner, depth - 1)? {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }

    fn import_manifest(
        &self,
        store: &Store,
        descriptor: &Descriptor,
        names: Vec<Reference>,
    ) -> Result<Option<Image>> {
        let manifest_bytes = self.read_verified(&descriptor.digest)?;
        let manifest: Manifest =
            api::json::from_slice(&manifest_bytes).map_err(Error::parse("image manifest"))?;
        let config_bytes = self.read_verified(&manifest.config.digest)?;
        check_layer_count(&manifest, &config_bytes)?;
        self.add(store, &manifest_bytes, &config_bytes, names, |layer| {
            self.open(&blob(&manifest.layers[layer].digest)?)
        })
    }

    /// Adds an image to the store, if it is selected.
    fn add<'a>(
        &self,
        store: &Store,
        manifest: &[u8],
        config: &[u8],
        mut names: Vec<Reference>,
        layer: impl Fn(usize) -> Result<LayerSource<'a>>,
    ) -> Result<Option<Image>> {
        if !(self.select)(&mut names) {
            return Ok(None);
        }
        let image = store.add(manifest, config, &names, self.source, layer)?;
        Ok(Some(Image { tags: names.iter().filter_map(Reference::tagged).collect(), ..image }))
    }

    fn read_verified(&self, digest: &str) -> Result<Vec<u8>> {
        let bytes = self.document(&blob(digest)?)?;
        if !has_digest(&bytes, digest) {
            return Err(Error::Image(format!(
                "archive is damaged: the content of {digest} does not match its digest"
            )));
        }
        Ok(bytes)
    }

    fn document(&self, path: &str) -> Result<Vec<u8>> {
        let path = self.resolve_path(path)?;
        let file = File::open(&path).map_err(Error::file("opening", &path))?;
        let mut bytes = Vec::new();
        file.take(IMAGE_DOCUMENT_BYTES_MAX).read_to_end(&mut bytes).map_err(Error::file("reading", path))?;
        Ok(bytes)
    }

    fn open<'a>(&self, path: &str) -> Result<LayerSource<'a>> {
        let path = self.resolve_path(path)?;
        Ok(Box::new(File::open(&path).map_err(Error::file("opening", path))?))
    }

    fn resolve_path(&self, path: &str) -> Result<PathBuf> {
        if !Path::new(path).components().all(|part| matches!(part, Component::Normal(_) | Component::CurDir))
        {
            return Err(Error::Image(format!(
                "archive refers to {path:?}, which is outside the archive root"
            )));
        }
        Ok(self.directory.join(path))
    }
}

fn blob(digest: &str) -> Result<String> {
    if !is_digest(digest) {
        return Err(Error::Image(format!("{digest:?} is not a supported digest")));
    }
    Ok(digest.replacen(':', "/", 1)).map(|path| format!("blobs/{path}"))
}

/// Returns the image names in an index entry's annotations. A bare tag has no repository, so it is ignored.
fn names_of(annotations: &BTreeMap<String, String>) -> Result<Vec<Reference>> {
    let full = annotations.get(config::CONTAINERD_NAME);
    let short = annotations.get(config::REF_NAME).filter(|name| name.contains(['/', ':']));
    full.or(short).map(|name| Ok(Reference::parse(name)?)).into_iter().collect()
}
