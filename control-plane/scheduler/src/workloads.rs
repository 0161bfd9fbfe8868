//! Groups pods into workloads for default spreading, using the selectors of their Services and controller.

use std::{collections::HashMap, sync::Arc};

use client::{ObjectKey, informer::Cached, labels::Labels};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta, OwnerReference};
use serde::Deserialize;

use crate::{
    label_index::{Entry, LabelIndex},
    pod::Requirements,
};

/// The kinds whose pods are spread by default.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Kind {
    /// A Service, whose workload consists of all pods that it selects.
    Service,
    /// A ReplicationController, whose workload consists of the pods that it owns.
    ReplicationController,
    /// A ReplicaSet, whose workload consists of the pods that it owns.
    ReplicaSet,
    /// A StatefulSet, whose workload consists of the pods that it owns.
    StatefulSet,
}

impl Kind {
    /// Returns the kind of a controller reference, if default spreading supports it.
    pub fn of_controller(owner: &OwnerReference) -> Option<Self> {
        match (owner.api_version.as_str(), owner.kind.as_str()) {
            ("v1", "ReplicationController") => Some(Self::ReplicationController),
            ("apps/v1", "ReplicaSet") => Some(Self::ReplicaSet),
            ("apps/v1", "StatefulSet") => Some(Self::StatefulSet),
            _ => None,
        }
    }
}

/// The cached selector of a Service or controller.
#[derive(Debug, Deserialize)]
#[serde(from = "RawWorkload")]
pub struct Workload {
    /// The object's metadata, reduced to the fields that identify the object and its version.
    metadata: ObjectMeta,
    /// Empty if the object has no selector.
    selector: LabelSelector,
}

#[derive(Deserialize)]
struct RawWorkload {
    metadata: ObjectMeta,
    spec: Option<Spec>,
}

#[derive(Deserialize)]
struct Spec {
    selector: Option<Selector>,
}

/// Services and ReplicationControllers use a plain label map as their selector.
#[derive(Deserialize)]
#[serde(untagged)]
enum Selector {
    Labels(Labels),
    Typed(LabelSelector),
}

impl From<RawWorkload> for Workload {
    fn from(written: RawWorkload) -> Self {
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

/// An index of Service and controller selectors.
#[derive(Debug, Default)]
pub struct Workloads {
    all: HashMap<(Kind, ObjectKey), Arc<Workload>>,
    /// Service names, each indexed under one label of its selector.
    services: LabelIndex<String>,
}

impl Workloads {
    /// Adds or updates a workload, or removes it if `workload` is `None`.
    pub(crate) fn put(&mut self, kind: Kind, key: &ObjectKey, workload: Option<Arc<Workload>>) {
        // Index by the longest label value, which is likely the most selective.
        let entry = |one: &Workload| {
            let labels = one.selector.match_labels.iter().flatten();
            let longest = labels.max_by_key(|(_, value)| value.len());
            (kind == Kind::Service).then(|| Entry::new(&key.namespace, longest))
        };
        let place = (kind, key.clone());
        if let Some(entry) = self.all.remove(&place).and_then(|before| entry(&before)) {
            self.services.remove(entry, &key.name);
        }
        if let Some(workload) = workload {
            if let Some(entry) = entry(&workload) {
                self.services.insert(entry, key.name.clone());
            }
            self.all.insert(place, workload);
        }
    }

    /// Combines the selectors of the pod's Services and controller. Returns `None` if it has neither.
    pub fn selector(&self, pod: &Requirements) -> Option<LabelSelector> {
        let find = |kind: Kind, name: &str| self.all.get(&(kind, ObjectKey::new(&pod.namespace, name)));
        let names = Entry::all(&pod.namespace, Some(&pod.labels)).flat_map(|entry| self.services.get(entry));
        let services = names.filter_map(|name| find(Kind::Service, name));
        let services = services.filter(|one| client::labels::matches(&one.selector, Some(&pod.labels)));
        let controller = pod.controller.as_ref().and_then(|(kind, name)| find(*kind, name));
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
