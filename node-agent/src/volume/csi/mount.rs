//! Stages and publishes CSI volumes. Safe to repeat, because driver calls are idempotent.

use std::{
    collections::{BTreeMap, HashMap},
    fs, io,
    os::unix::fs::{DirBuilderExt, FileTypeExt, symlink},
    path::Path,
    sync::Arc,
};

use client::attachments;
use k8s_openapi::{
    api::{
        core::v1::{PersistentVolume, Pod, Secret, SecretReference},
        storage::v1::CSIDriver,
    },
    apimachinery::pkg::apis::meta::v1::Time,
};
use proto::csi as v1;
use serde_json::json;
use tokio_util::sync::CancellationToken;

use super::{
    Error, Published, attachment,
    driver::{self, Capabilities, Driver},
    record::{self, Record},
    unmount, unstage,
    volume::{Lifecycle, Mode, Volume},
};
use crate::{
    shared::Shared,
    spec,
    volume::{
        payload::TokenSpec,
        persistent::{self, Ownership, Source},
    },
};

/// The key under which service account tokens are passed to drivers.
const TOKENS: &str = "csi.storage.k8s.io/serviceAccount.tokens";

/// Stages and publishes a volume for a pod, unless the pod is stopped first. Returns the host location of the
/// published volume.
pub async fn set_up(
    shared: &Shared,
    pod: &Arc<Pod>,
    volume: &Volume,
    cancel: &CancellationToken,
) -> Result<Source, Error> {
    let steps = Steps { shared, pod, volume };
    let object = shared.csi.object(&volume.driver).await?;
    volume.check(object.as_deref())?;
    let driver = shared.csi.wait_for(&volume.driver).await?;
    // If an earlier attempt already called the driver for this pod, keep that fact in the new record, so that
    // teardown still unpublishes the volume.
    steps.save_record(object.as_deref(), steps.is_asked()?)?;
    let context = if steps.must_attach(object.as_deref()) {
        let waited = cancel.run_until_cancelled(attachment::wait(shared, volume)).await;
        waited.ok_or(Error::Cancelled)??
    } else {
        attachment::Context::new()
    };
    // The driver calls that follow must not be interrupted.
    let _turn = cancel.run_until_cancelled(shared.csi.lock_volume(volume)).await.ok_or(Error::Cancelled)?;
    if !steps.is_asked()? {
        refuse_second_pod(shared, pod, volume).await?;
    }
    // The CSIDriver may have changed during the waits.
    let object = shared.csi.object(&volume.driver).await?;
    let source = Box::pin(steps.run(&driver, object.as_deref(), context)).await?;
    if let Source::Device(target) = &source {
        steps.link_device(target)?;
    }
    Ok(source)
}

/// Enforces `ReadWriteOncePod`. The scheduler does too, but pods that set `nodeName` bypass it.
async fn refuse_second_pod(shared: &Shared, pod: &Pod, volume: &Volume) -> Result<(), Error> {
    if !volume.access_modes.iter().any(|mode| mode == "ReadWriteOncePod") {
        return Ok(());
    }
    let records = shared.csi.records().await?;
    let mut others = records.iter().filter(|(uid, record)| uid != spec::uid(pod) && record.is_asked);
    if others.any(|(_, record)| record.driver == volume.driver && record.handle == volume.handle) {
        return Err(Error::InUse);
    }
    Ok(())
}

/// Republishes a volume for a pod. The caller must hold the volume's lock.
pub async fn republish(
    shared: &Shared,
    pod: &Arc<Pod>,
    volume: &Volume,
    driver: &Driver,
) -> Result<(), Error> {
    let object = shared.csi.object(&volume.driver).await?;
    let steps = Steps { shared, pod, volume };
    let context = if steps.must_attach(object.as_deref()) {
        attachment::check_attached(shared, volume).await?
    } else {
        attachment::Context::new()
    };
    let source = Box::pin(steps.run(driver, object.as_deref(), context)).await?;
    if let Source::Directory { path, .. } = source
        && object.is_some_and(|object| object.spec.requires_republish == Some(true))
    {
        // The driver may have written new files.
        let (kernel, ownership) = (Arc::clone(&shared.kernel), Ownership::of(pod));
        tokio::task::spawn_blocking(move || persistent::apply_ownership(&*kernel, &path, ownership))
            .await??;
    }
    Ok(())
}

/// Expands the filesystem of a pod's volume. The caller must hold the volume's lock.
pub async fn expand(
    shared: &Shared,
    pod: &Arc<Pod>,
    found: &PersistentVolume,
    required_bytes: i64,
    driver: &Driver,
) -> Result<(), Error> {
    let volume = Volume::of_persistent(found, false).ok_or(Error::NotCsi)?;
    let capabilities = driver.capabilities().await?;
    let steps = Steps { shared, pod, volume: &volume };
    let layout = shared.csi.layout();
    let request = v1::NodeExpandVolumeRequest {
        volume_id: volume.handle.clone(),
        volume_path: layout.kubelet_path(&layout.target(spec::uid(pod), &volume)),
        capacity_range: Some(v1::CapacityRange { required_bytes, limit_bytes: 0 }),
        staging_target_path: layout.kubelet_path(&layout.staging(&volume)),
        volume_capability: Some(volume.capability(capabilities, None)),
        secrets: steps.secrets(volume.expand_secret.as_ref(), "NodeExpandSecretRef").await?,
    };
    driver.expand(request).await.map(drop).map_err(Error::Driver)
}

struct Steps<'a> {
    shared: &'a Shared,
    pod: &'a Arc<Pod>,
    volume: &'a Volume,
}

impl Steps<'_> {
    fn is_asked(&self) -> Result<bool, Error> {
        let known =
            record::of_pod(self.shared.csi.layout(), spec::uid(self.pod)).map_err(Error::ReadRecord)?;
        Ok(known.iter().any(|record| record.name == self.volume.name && record.is_asked))
    }

    /// Saves the volume's metadata record to disk, which guarantees that the volume is torn down when the pod
    /// terminates.
    fn save_record(&self, object: Option<&CSIDriver>, is_asked: bool) -> Result<(), Error> {
        let record = Record { is_asked, ..self.record(object) };
        record.save(self.shared.csi.layout(), spec::uid(self.pod)).map_err(Error::SaveRecord)
    }

    fn record(&self, object: Option<&CSIDriver>) -> Record {
        let Volume { driver, handle, .. } = self.volume;
        let id = attachments::attachment_name(driver, handle, &self.shared.options.node_name);
        Record::new(self.volume, if self.must_attach(object) { id } else { String::new() })
    }

    fn must_attach(&self, object: Option<&CSIDriver>) -> bool {
        self.volume.lifecycle == Lifecycle::Persistent && attachments::requires_attach(object)
    }

    /// Notes the outcome of staging or publishing at `path`. Returns whether the driver has nothing to undo.
    fn has_left_nothing(&self, path: &Path, outcome: &Result<(), driver::Error>) -> bool {
        match outcome {
            Ok(()) => {
                self.shared.csi.unconfirmed.lock().remove(path);
                false
            }
            Err(error) => error.is_final && self.shared.csi.unconfirmed.lock().remove(path),
        }
    }

    fn link_device(&self, target: &Path) -> Result<(), Error> {
        let layout = self.shared.csi.layout();
        let link = layout.device_link(spec::uid(self.pod), self.volume);
        if !link.is_symlink() {
            link.parent().map_or(Ok(()), create_dir)?;
            symlink(target, &link)?;
            let name = &self.volume.name;
            let text = format!("MapVolume.MapPodDevice succeeded for volume {name:?}");
            self.shared.events(self.pod).normal("SuccessfulMountVolume", text);
        }
        Ok(())
    }

    async fn run(
        &self,
        driver: &Driver,
        object: Option<&CSIDriver>,
        publish_context: attachment::Context,
    ) -> Result<Source, Error> {
        let capabilities = driver.capabilities().await?;
        let is_staged = capabilities.stage && self.volume.lifecycle == Lifecycle::Persistent;
        if is_staged {
            self.stage(driver, object, capabilities, publish_context.clone()).await?;
        }
        let layout = self.shared.csi.layout();
        let target = layout.target(spec::uid(self.pod), self.volume);
        target.parent().map_or(Ok(()), create_dir)?;
        let mut secrets = self.secrets(self.volume.publish_secret.as_ref(), "NodePublishSecretRef").await?;
        let mut volume_context = self.volume.attributes.clone();
        if object.is_some_and(|driver| driver.spec.pod_info_on_mount == Some(true)) {
            volume_context.extend(self.volume.pod_facts(self.pod));
        }
        if let Some((tokens, is_secret)) = self.tokens(object, &target).await? {
            let place = if is_secret { &mut secrets } else { &mut volume_context };
            place.insert(TOKENS.to_owned(), tokens);
        }
        // A kubelet passes the path for every block volume, even if the driver does not stage.
        let has_staging = is_staged || self.volume.mode == Mode::Block;
        let staging =
            if has_staging { layout.kubelet_path(&layout.staging(self.volume)) } else { String::new() };
        let request = v1::NodePublishVolumeRequest {
            volume_id: self.volume.handle.clone(),
            publish_context,
            staging_target_path: staging,
            target_path: layout.kubelet_path(&target),
            volume_capability: Some(self.volume.capability(capabilities, spec::fs_group(self.pod))),
            readonly: self.volume.read_only,
            secrets,
            volume_context,
        };
        if !self.is_asked()? {
            self.save_record(object, true)?;
            self.shared.csi.unconfirmed.lock().insert(target.clone());
        }
        let outcome = driver.publish(request).await;
        // A driver that fails after mounting must still unpublish the volume.
        if self.has_left_nothing(&target, &outcome) && unmount::remove(self.shared, &target).await.is_ok() {
            self.save_record(object, false)?;
        }
        outcome?;
        let (kernel, path) = (Arc::clone(&self.shared.kernel), target.clone());
        let is_block = self.volume.mode == Mode::Block;
        let inspect = move || Published {
            device: if is_block { open_device(&path) } else { None },
            is_mount: kernel.is_mount_point(&path).unwrap_or(true),
        };
        let published = tokio::task::spawn_blocking(inspect).await?;
        self.shared.csi.published.lock().insert(target.clone(), published);
        Ok(match self.volume.mode {
            Mode::Block => Source::Device(target),
            Mode::Filesystem if self.volume.is_owned_by_group(object, capabilities) => {
                Source::Directory { path: target, size_bytes: None }
            }
            Mode::Filesystem => Source::Host { path: target, r#type: "Directory".into() },
        })
    }

    async fn stage(
        &self,
        driver: &Driver,
        object: Option<&CSIDriver>,
        capabilities: Capabilities,
        publish_context: attachment::Context,
    ) -> Result<(), Error> {
        let layout = self.shared.csi.layout();
        let staging = layout.staging(self.volume);
        if self.shared.csi.staged.lock().contains(&staging) {
            return Ok(());
        }
        let request = v1::NodeStageVolumeRequest {
            volume_id: self.volume.handle.clone(),
            publish_context,
            staging_target_path: layout.kubelet_path(&staging),
            volume_capability: Some(self.volume.capability(capabilities, spec::fs_group(self.pod))),
            secrets: self.secrets(self.volume.stage_secret.as_ref(), "NodeStageSecretRef").await?,
            volume_context: self.volume.attributes.clone(),
        };
        let dir = layout.staging_record(self.volume);
        if !record::exists(&dir) && unmount::is_absent(&staging).await? {
            self.shared.csi.unconfirmed.lock().insert(staging.clone());
        }
        create_dir(&staging)?;
        self.record(object).save_in(&dir).map_err(Error::SaveRecord)?;
        let outcome = driver.stage(request).await;
        if self.has_left_nothing(&staging, &outcome) {
            // If this fails, the record stays and the volume is unstaged later.
            drop(unstage::forget(self.shared, self.volume).await);
        }
        outcome?;
        self.shared.csi.staged.lock().insert(staging);
        Ok(())
    }

    async fn secrets(
        &self,
        reference: Option<&SecretReference>,
        role: &'static str,
    ) -> Result<HashMap<String, String>, Error> {
        let Some(reference) = reference else { return Ok(HashMap::new()) };
        let text = |text: &Option<String>| text.clone().unwrap_or_default();
        let (namespace, name) = (text(&reference.namespace), text(&reference.name));
        let found = self.shared.client.namespaced::<Secret>(&namespace).get(&name).await;
        let secret = found.map_err(|e| Error::FetchSecret(role, namespace.clone(), name.clone(), e))?;
        let text = |bytes: Vec<u8>| {
            String::from_utf8(bytes).map_err(|_| Error::BinarySecret(role, namespace.clone(), name.clone()))
        };
        secret.data.into_iter().flatten().map(|(key, value)| Ok((key, text(value.0)?))).collect()
    }

    /// Returns the service account tokens that the driver requests, and whether to pass them as secrets.
    async fn tokens(
        &self,
        object: Option<&CSIDriver>,
        target: &Path,
    ) -> Result<Option<(String, bool)>, Error> {
        let Some(driver) = object else { return Ok(None) };
        let wanted = driver.spec.token_requests.as_deref().unwrap_or_default();
        if wanted.is_empty() {
            return Ok(None);
        }
        let token_specs: Vec<TokenSpec> = wanted
            .iter()
            .map(|request| TokenSpec {
                audience: request.audience.clone(),
                expiration_s: request.expiration_seconds.unwrap_or(3_600),
            })
            .collect();
        let mut cached = self.shared.csi.tokens.lock().get(target).cloned().unwrap_or_default();
        cached.refresh(&self.shared.client, self.pod, &token_specs, self.shared.clock.now()).await?;
        let mut tokens = BTreeMap::new();
        for token_spec in token_specs {
            if let Some((text, expires)) = cached.get(&token_spec) {
                tokens.insert(
                    token_spec.audience,
                    json!({"token": text, "expirationTimestamp": Time(expires)}),
                );
            }
        }
        self.shared.csi.tokens.lock().insert(target.to_owned(), cached);
        Ok(Some((json!(tokens).to_string(), driver.spec.service_account_token_in_secrets == Some(true))))
    }
}

/// Opens a published block device, if possible. The pod works without this.
fn open_device(path: &Path) -> Option<fs::File> {
    let is_device = fs::metadata(path).ok()?.file_type().is_block_device();
    is_device.then(|| fs::File::open(path).ok()).flatten()
}

/// Creates a directory that only drivers and the agent can access. Volumes have their own permissions.
fn create_dir(path: &Path) -> Result<(), Error> {
    let created: io::Result<()> = fs::DirBuilder::new().recursive(true).mode(0o750).create(path);
    created.map_err(|e| Error::CreateDir(path.to_owned(), e))
}
