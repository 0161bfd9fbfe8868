//! Caches Deployments, ReplicaSets and ReplicationControllers in encoded form.
//!
//! A decoded object takes about 8 kB, mostly for unset pod template fields. These objects are numerous, and
//! each is read only when it is reconciled.

use std::marker::PhantomData;

use client::{
    Error, Informer, Informers, Object,
    informer::{Cached, Selection},
    labels::Labels,
    typed,
};
use k8s_openapi::{
    api::{
        apps::v1::{Deployment, ReplicaSet},
        core::v1::ReplicationController,
    },
    apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta},
};
use serde::{
    Deserialize, Deserializer,
    de::{DeserializeOwned, Error as _},
};
use serde_json::value::RawValue;

/// A kind with a replica count and a selector.
pub(crate) trait Workload: Object + k8s_openapi::Resource {
    /// The type of `spec.selector`.
    type Selector: DeserializeOwned;
    /// The labels that a selector requires.
    fn required_labels(selector: Self::Selector) -> Option<Labels>;
}

/// The subset of a workload's fields that is decoded on every watch event.
#[derive(Deserialize)]
struct Head<S> {
    metadata: ObjectMeta,
    spec: Option<Spec<S>>,
}

#[derive(Deserialize)]
struct Spec<S> {
    replicas: Option<i32>,
    selector: Option<S>,
}

/// An encoded object, plus the few decoded fields needed to handle changes to other objects.
pub(crate) struct Packed<K> {
    /// The metadata, without labels and annotations.
    pub(crate) metadata: ObjectMeta,
    pub(crate) replicas: Option<i32>,
    /// The replicas that this cluster runs, if a Placement divides the Deployment among clusters.
    pub(crate) share: Option<i32>,
    required_labels: Box<[(String, String)]>,
    encoded: Box<RawValue>,
    kind: PhantomData<fn() -> K>,
}

/// Returns the informer for a workload kind.
pub(crate) fn follow<K: Workload>(informers: &Informers) -> Informer<Packed<K>> {
    informers.custom(&typed::resource_of::<K>(), Selection::default())
}

impl<K: Workload> Packed<K> {
    /// Decodes the full object.
    pub(crate) fn unpack(&self) -> Result<K, Error> {
        typed::decode(self.encoded.get().as_bytes())
    }

    /// Returns whether the labels satisfy the selector's `matchLabels`. Does not evaluate `matchExpressions`.
    pub(crate) fn may_select(&self, labels: Option<&Labels>) -> bool {
        self.required_labels.iter().all(|(key, value)| labels.and_then(|all| all.get(key)) == Some(value))
    }
}

impl<'de, K: Workload> Deserialize<'de> for Packed<K> {
    fn deserialize<D: Deserializer<'de>>(source: D) -> Result<Self, D::Error> {
        let encoded = Box::<RawValue>::deserialize(source)?;
        let head: Head<K::Selector> =
            api::json::trusted::from_str(encoded.get()).map_err(D::Error::custom)?;
        let (replicas, selector) = head.spec.map_or((None, None), |spec| (spec.replicas, spec.selector));
        let required_labels = selector.and_then(K::required_labels).into_iter().flatten().collect();
        let share = client::placement::share(&head.metadata).map(|share| share.min(replicas.unwrap_or(1)));
        let mut metadata = ObjectMeta { labels: None, annotations: None, ..head.metadata };
        metadata.owner_references.iter_mut().for_each(Vec::shrink_to_fit);
        Ok(Self { metadata, replicas, share, required_labels, encoded, kind: PhantomData })
    }
}

impl<K: Workload> Cached for Packed<K> {
    fn meta(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn meta_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}

impl Workload for Deployment {
    type Selector = LabelSelector;

    fn required_labels(selector: LabelSelector) -> Option<Labels> {
        selector.match_labels
    }
}

impl Workload for ReplicaSet {
    type Selector = LabelSelector;

    fn required_labels(selector: LabelSelector) -> Option<Labels> {
        selector.match_labels
    }
}

impl Workload for ReplicationController {
    type Selector = Labels;

    fn required_labels(selector: Labels) -> Option<Labels> {
        Some(selector)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn check<K: Workload + PartialEq>(selector: Value) {
        let template = json!({"spec": {"containers": [{"name": "c", "args": ["x"]}]}});
        let spec = json!({"replicas": 2, "selector": selector, "template": template});
        let body = json!({"metadata": {"name": "w", "labels": {"c": "d"}}, "spec": spec}).to_string();
        let packed: Packed<K> = typed::decode(body.as_bytes()).unwrap();
        assert_eq!(packed.replicas, Some(2));
        assert!(packed.may_select(Some(&Labels::from([("a".to_owned(), "b".to_owned())]))));
        assert!(!packed.may_select(None));
        assert_eq!(packed.unpack().unwrap(), typed::decode::<K>(body.as_bytes()).unwrap());
    }

    #[test]
    fn a_packed_workload_has_its_size_and_selector_and_unpacks_whole() {
        check::<Deployment>(json!({"matchLabels": {"a": "b"}}));
        check::<ReplicaSet>(json!({"matchLabels": {"a": "b"}}));
        check::<ReplicationController>(json!({"a": "b"}));
    }
}
