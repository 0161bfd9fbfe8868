//! A cache of the pods that use claims.

use std::sync::Arc;

use client::{
    Informer, Informers,
    informer::{Cached, Selection},
    refs,
    typed::resource_of,
    volumes,
};
use k8s_openapi::{
    api::core::v1::{PersistentVolumeClaim, Pod},
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use serde::Deserialize;

use super::objects;

/// The unfinished pods of each claim.
pub(super) struct Users(Informer<Entry>);

/// Most pods have no claims, and caching them would only cost memory.
#[derive(Deserialize)]
#[serde(from = "Pod")]
struct Entry {
    metadata: ObjectMeta,
    pod: Option<Arc<Pod>>,
}

impl Users {
    pub(super) fn new(informers: &Informers) -> Self {
        let pods = informers.custom::<Entry>(&resource_of::<Pod>(), Selection::default());
        pods.decode_with(|json, _| Entry::without_claims(json));
        pods.add_index("claim", |entry| entry.pod.as_deref().map(claims).unwrap_or_default());
        Self(pods)
    }

    pub(super) fn of(&self, claim: &PersistentVolumeClaim) -> Vec<Arc<Pod>> {
        let key = format!("{}/{}", refs::namespace(claim), refs::name(claim));
        self.0.by_index("claim", &key).iter().filter_map(|entry| entry.pod.clone()).collect()
    }
}

impl Entry {
    /// Decodes only the metadata of a pod that certainly has no claims.
    fn without_claims(json: &str) -> Option<Self> {
        if json.contains(r#""persistentVolumeClaim""#) || json.contains(r#""ephemeral""#) {
            return None;
        }
        let metadata = api::json::trusted::from_str(api::scan::metadata(json, |_, _| ())?).ok()?;
        Some(Pod { metadata, ..Pod::default() }.into())
    }
}

impl From<Pod> for Entry {
    fn from(mut pod: Pod) -> Self {
        pod.metadata.managed_fields = None;
        let ObjectMeta { namespace, name, uid, resource_version, .. } = pod.metadata.clone();
        Self {
            metadata: ObjectMeta { namespace, name, uid, resource_version, ..ObjectMeta::default() },
            pod: (!claims(&pod).is_empty()).then(|| Arc::new(pod.compacted())),
        }
    }
}

impl Cached for Entry {
    fn meta(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn meta_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}

/// Returns the claims that a pod uses, as `namespace/name`.
fn claims(pod: &Pod) -> Vec<String> {
    let declared = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    let names =
        declared.filter_map(|volume| volumes::claim_of(pod, volume)).filter(|name| objects::uses(pod, name));
    names.map(|name| format!("{}/{name}", refs::namespace(pod))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_pods_with_claims_are_decoded_in_full() {
        let names = ["emptyDir", "ephemeral", "persistentVolumeClaim"].map(|source| {
            let pod = serde_json::json!({"metadata": {"name": "p"}, "spec": {"volumes": [{source: {}}]}});
            Entry::without_claims(&pod.to_string())?.metadata.name
        });
        assert_eq!(names, [Some("p".to_owned()), None, None]);
    }
}
