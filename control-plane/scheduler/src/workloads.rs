//! Which pods belong together without saying so: those that the selectors of their Services and of their controller find.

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
    /// Groups every pod that it selects.
    Service,
    /// Groups the pods that it owns.
    ReplicationController,
    /// Groups the pods that it owns.
    ReplicaSet,
    /// Groups the pods that it owns.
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

/// All of them.
#[derive(Debug, Default)]
pub struct Workloads {
    all: HashMap<(Kind, ObjectKey), Arc<Workload>>,
    /// The names of Services, each under one of the labels that it requires.
    services: LabelIndex<String>,
}

impl Workloads {
    /// An object is now like this, or gone.
    pub(crate) fn put(&mut self, kind: Kind, key: &ObjectKey, workload: Option<Arc<Workload>>) {
        // The longest value is the most likely to be rare.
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

    /// Finds the pods that all Services of this pod and its controller select. `None` if it has neither.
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
