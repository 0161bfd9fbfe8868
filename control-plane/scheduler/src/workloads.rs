//! Which pods belong together without saying so: those that the selectors of their Services and of their controller find.

use std::{collections::HashMap, sync::Arc};

use client::{ObjectKey, informer::Cached, labels::Labels};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta, OwnerReference};
use serde::Deserialize;

use crate::pod::Requirements;

/// The kinds whose pods are spread by default.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Kind {
    /// Of every pod that it selects.
    Service,
    /// Of the pods that it owns.
    ReplicationController,
    /// Of the pods that it owns.
    ReplicaSet,
    /// Of the pods that it owns.
    StatefulSet,
}

impl Kind {
    /// The kind of a pod's controller, if it is one of these.
    pub fn of_controller(owner: &OwnerReference) -> Option<Self> {
        match (owner.api_version.as_str(), owner.kind.as_str()) {
            ("v1", "ReplicationController") => Some(Self::ReplicationController),
            ("apps/v1", "ReplicaSet") => Some(Self::ReplicaSet),
            ("apps/v1", "StatefulSet") => Some(Self::StatefulSet),
            _ => None,
        }
    }
}

/// What the scheduler keeps of an object of these kinds.
#[derive(Debug, Deserialize)]
#[serde(from = "Written")]
pub struct Workload {
    /// Only what names the object and its version.
    metadata: ObjectMeta,
    /// Empty if it has none.
    selector: LabelSelector,
}

#[derive(Deserialize)]
struct Written {
    metadata: ObjectMeta,
    spec: Option<Spec>,
}

#[derive(Deserialize)]
struct Spec {
    selector: Option<Selector>,
}

/// The older kinds have plain labels.
#[derive(Deserialize)]
#[serde(untagged)]
enum Selector {
    Labels(Labels),
    Typed(LabelSelector),
}

impl From<Written> for Workload {
    fn from(written: Written) -> Self {
        let ObjectMeta { namespace, name, uid, resource_version, .. } = written.metadata;
        let selector = match written.spec.and_then(|spec| spec.selector) {
            Some(Selector::Labels(labels)) => {
                LabelSelector { match_labels: Some(labels), match_expressions: None }
            }
            Some(Selector::Typed(selector)) => selector,
            None => LabelSelector::default(),
        };
        Self {
            metadata: ObjectMeta { namespace, name, uid, resource_version, ..ObjectMeta::default() },
            selector,
        }
    }
}

impl Cached for Workload {
    fn meta(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn meta_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}

/// All of them, by kind and namespace, then by name.
#[derive(Debug, Default)]
pub struct Workloads(HashMap<(Kind, String), HashMap<String, Arc<Workload>>>);

impl Workloads {
    /// An object is now like this, or gone.
    pub fn put(&mut self, kind: Kind, key: &ObjectKey, workload: Option<Arc<Workload>>) {
        let place = (kind, key.namespace.clone());
        let named = self.0.entry(place.clone()).or_default();
        match workload {
            Some(workload) => drop(named.insert(key.name.clone(), workload)),
            None => drop(named.remove(&key.name)),
        }
        if named.is_empty() {
            self.0.remove(&place);
        }
    }

    /// Finds the pods that all Services of this pod and its controller select. `None` if it has neither.
    pub fn selector(&self, pod: &Requirements) -> Option<LabelSelector> {
        let of = |kind: Kind| self.0.get(&(kind, pod.namespace.clone()));
        let services = of(Kind::Service).into_iter().flat_map(HashMap::values);
        let services = services.filter(|one| client::labels::matches(&one.selector, Some(&pod.labels)));
        let controller = pod.controller.as_ref().and_then(|(kind, name)| of(*kind)?.get(name));
        let mut all = LabelSelector::default();
        for LabelSelector { match_labels, match_expressions } in
            services.chain(controller).map(|one| &one.selector)
        {
            all.match_labels.get_or_insert_default().extend(match_labels.clone().unwrap_or_default());
            all.match_expressions.get_or_insert_default().extend(match_expressions.iter().flatten().cloned());
        }
        (!client::labels::is_empty(&all)).then_some(all)
    }
}
