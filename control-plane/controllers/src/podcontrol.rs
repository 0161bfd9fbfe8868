//! Creates and deletes an owner's pods, and records the same events as upstream.

use std::sync::Arc;

use bytes::Bytes;
use client::{
    Client, Error, Expectations, Object, ObjectKey, error::chain, events::Recorder, informer::PartialObject,
    refs, typed,
};
use k8s_openapi::{
    api::core::v1::{Pod as KubePod, PodTemplateSpec},
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};

use crate::{limits, pods::Pod};

pub(crate) struct PodControl {
    pub(crate) client: Client,
    pub(crate) recorder: Recorder,
    pub(crate) expectations: Expectations,
}

/// Builds an owned pod from a template, using `generateName`.
pub(crate) fn from_template<O: Object>(owner: &O, template: &PodTemplateSpec) -> KubePod {
    let meta = template.metadata.clone().unwrap_or_default();
    let metadata = ObjectMeta {
        namespace: owner.metadata().namespace.clone(),
        generate_name: Some(format!("{}-", refs::name(owner))),
        labels: meta.labels,
        annotations: meta.annotations,
        finalizers: meta.finalizers,
        owner_references: Some(vec![refs::controller_reference(owner)]),
        ..ObjectMeta::default()
    };
    KubePod { metadata, spec: template.spec.clone(), status: None }
}

impl PodControl {
    /// Creates `count` pods in batches that double in size, stopping at the first failure. Returns the number
    /// created. Pods are built lazily, because a template can be large and a quota may reject the first pod.
    pub(crate) async fn create<O: Object>(
        &self,
        owner: &O,
        count: usize,
        build: &(dyn Fn(usize) -> KubePod + Sync),
    ) -> Result<usize, Error> {
        let key = ObjectKey::of(owner.metadata());
        let (mut created_count, mut batch) = (0, limits::SLOW_START_FIRST);
        // A ReplicaSet's pods are identical, so reuse the encoded body.
        let (mut previous, mut body) = (None::<Box<KubePod>>, Bytes::new());
        while created_count < count {
            let end = count.min(created_count + batch);
            let mut pods = Vec::with_capacity(end - created_count);
            for pod in (created_count..end).map(build) {
                let target = typed::target_of(&pod);
                if previous.as_deref() != Some(&pod) {
                    body = typed::encode(&pod)?;
                    previous = Some(Box::new(pod));
                }
                pods.push((target, body.clone()));
            }
            let outcomes = self.client.create_encoded::<KubePod>(pods).await?;
            let (created, failed): (Vec<_>, Vec<_>) = outcomes.into_iter().partition(Result::is_ok);
            let created: Vec<PartialObject> = created.into_iter().filter_map(Result::ok).collect();
            self.expectations.created(&key, created.iter());
            for pod in &created {
                let name = pod.metadata.name.as_deref().unwrap_or_default();
                self.recorder.normal(owner, "SuccessfulCreate", format!("Created pod: {name}"));
            }
            if let Some(error) = failed.into_iter().find_map(Result::err) {
                // No creation can succeed anymore, and the owner is about to be deleted.
                if error.is_namespace_terminating() {
                    return Ok(created_count + created.len());
                }
                let message = format!("Error creating: {}", error_message(&error));
                self.recorder.warning(owner, "FailedCreate", message);
                return Err(error);
            }
            created_count = end;
            let fitting = limits::BATCH_BYTES / body.len();
            batch = (batch * 2).min(fitting).clamp(1, limits::BATCH_WRITES);
        }
        Ok(created_count)
    }

    /// Deletes pods, ignoring any that no longer exist.
    pub(crate) async fn delete<O: Object>(&self, owner: &O, pods: &[Arc<Pod>]) -> Result<(), Error> {
        let (key, mut failure) = (ObjectKey::of(owner.metadata()), None);
        for batch in pods.chunks(limits::BATCH_WRITES) {
            let doomed: Vec<_> =
                batch.iter().map(|p| (refs::name(&**p).to_owned(), refs::uid(&**p).to_owned())).collect();
            let outcomes = self.client.delete_many::<Pod>(refs::namespace(owner), &doomed).await?;
            for (pod, outcome) in batch.iter().zip(outcomes) {
                match outcome {
                    Ok(()) => {
                        self.expectations.deleted(&key, std::iter::once(&**pod));
                        let message = format!("Deleted pod: {}", refs::name(&**pod));
                        self.recorder.normal(owner, "SuccessfulDelete", message);
                    }
                    Err(error) if error.is_not_found() => {}
                    Err(error) => {
                        self.recorder.warning(
                            owner,
                            "FailedDelete",
                            format!("Error deleting: {}", error_message(&error)),
                        );
                        failure = Some(error);
                    }
                }
            }
        }
        failure.map_or(Ok(()), Err)
    }
}

/// Returns the API's error message without the operation context.
pub(crate) fn error_message(error: &Error) -> String {
    error.status().map_or_else(|| chain(error), |status| status.message.clone())
}
