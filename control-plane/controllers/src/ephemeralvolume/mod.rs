//! The generic ephemeral volume controller. Creates a PVC from each volume's template. The pod owns the PVC,
//! so they are deleted together.

use async_trait::async_trait;
use client::{
    Client, Context, Error, Informer, ObjectKey, Permissions,
    driver::{After, Reconcile},
    events::Recorder,
    refs, volumes,
};
use k8s_openapi::{
    api::core::v1::{PersistentVolumeClaim, PersistentVolumeClaimTemplate},
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};

use crate::{
    Options,
    catalog::READ,
    pods::{self, Pod, claim_of},
};

struct Controller {
    client: Client,
    recorder: Recorder,
    pods: Informer<Pod>,
    claims: Informer<PersistentVolumeClaim>,
}

pub(crate) fn permissions() -> Permissions {
    Permissions::new()
        .allow(READ, "", &["pods", "persistentvolumeclaims"])
        .allow(&["create"], "", &["persistentvolumeclaims"])
        .allow(&["update"], "", &["pods/finalizers"])
}

pub(crate) fn start(context: &Context, _: &Options) {
    let controller = Controller {
        client: context.client.clone(),
        recorder: context.recorder("ephemeral_volume"),
        pods: context.informers.get(),
        claims: context.informers.get(),
    };
    controller.pods.add_index(pods::BY_CLAIM, pods::claims);
    let users = controller.pods.clone();
    context
        .controller("ephemeral-volume")
        .watches(&controller.pods, |change| {
            // A pod's volumes are immutable, so only new pods matter.
            let pod = change.new.iter().filter(|_| change.old.is_none());
            pod.filter(|pod| templates(pod).next().is_some())
                .map(|pod| ObjectKey::of(&pod.metadata))
                .collect()
        })
        .watches(&controller.claims, move |change| {
            if change.new.is_some() {
                return Vec::new();
            }
            // The deleted PVC may have had no owner, as after a restore.
            let users = users.by_index(pods::BY_CLAIM, &change.key().to_string());
            users.iter().map(|pod| ObjectKey::of(&pod.metadata)).collect()
        })
        .run(controller);
}

/// Returns the volume name, claim name and claim template of each ephemeral volume.
fn templates(pod: &Pod) -> impl Iterator<Item = (&str, String, &PersistentVolumeClaimTemplate)> {
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    volumes.filter_map(|volume| {
        let template = volume.ephemeral.as_ref()?.volume_claim_template.as_ref()?;
        Some((volume.name.as_str(), claim_of(pod, volume)?, template))
    })
}

fn claim(pod: &Pod, name: &str, template: &PersistentVolumeClaimTemplate) -> PersistentVolumeClaim {
    let written = template.metadata.clone().unwrap_or_default();
    PersistentVolumeClaim {
        metadata: ObjectMeta {
            name: Some(name.to_owned()),
            namespace: pod.metadata.namespace.clone(),
            labels: written.labels,
            annotations: written.annotations,
            owner_references: Some(vec![refs::controller_reference(pod)]),
            ..ObjectMeta::default()
        },
        spec: Some(template.spec.clone()),
        status: None,
    }
}

#[async_trait]
impl Reconcile for Controller {
    type Key = ObjectKey;

    async fn reconcile(&self, key: &ObjectKey) -> Result<After, Error> {
        let Some(pod) = self.pods.get(key).filter(|pod| !refs::is_terminating(&**pod)) else {
            return Ok(After::Change);
        };
        for (volume, name, template) in templates(&pod) {
            let report = |why: String| {
                self.recorder.warning(&*pod, "FailedBinding", format!("ephemeral volume {volume}: {why}"));
            };
            if let Some(present) = self.claims.find(&key.namespace, &name) {
                if let Err(why) =
                    volumes::check_owner(&present, (&key.namespace, &key.name, refs::uid(&*pod)))
                {
                    report(why.to_string());
                    return Err(Error::internal("use the claim of an ephemeral volume", name, why));
                }
                continue;
            }
            match self.client.create(&claim(&pod, &name, template)).await {
                Err(error) if !error.is_already_exists() => {
                    report(format!("create PVC {name}: {}", client::error::chain(&error)));
                    return Err(error);
                }
                _ => {}
            }
        }
        Ok(After::Change)
    }
}
