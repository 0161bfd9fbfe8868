//! The watchers of one resource and who of them must hear of a change.
//!
//! A watcher sits in the bucket of the narrowest thing it asked for, so a change of one pod wakes the watchers
//! of its node, its namespace and its name, and not those of the other thousand nodes.

use std::{collections::HashMap, sync::Arc};

use tokio::sync::mpsc;

use super::{aspect::Aspect, history::Change, objects::NODE_NAME, selection::Selection};
use crate::{contract::Encoded, limits};

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Bucket {
    All,
    /// All objects, but only some of their modifications.
    Aspect(Aspect),
    Namespace(String),
    /// A namespace, or none for all, and a name. Every namespace has a `kube-root-ca.crt`.
    Name(String, String),
    Node(String),
}

impl Bucket {
    fn of(selection: &Selection) -> Self {
        if let Some(aspect) = selection.aspect {
            return Self::Aspect(aspect);
        }
        if let Some(name) = selection.required("metadata.name") {
            return Self::Name(selection.namespace.clone(), name.to_owned());
        }
        if let Some(node) = selection.required(NODE_NAME) {
            return Self::Node(node.to_owned());
        }
        if selection.namespace.is_empty() { Self::All } else { Self::Namespace(selection.namespace.clone()) }
    }
}

fn node(object: &Encoded) -> Option<&str> {
    object.fields.get(NODE_NAME)
}

/// The queues of the watchers of one resource.
#[derive(Debug, Default)]
pub(super) struct Watchers {
    buckets: HashMap<Bucket, Vec<mpsc::Sender<Arc<Change>>>>,
    count: usize,
    /// How many may be added before the next sweep, which visits all.
    until_sweep: usize,
}

impl Watchers {
    /// Adds a watcher; `None` when there are too many.
    pub(super) fn add(&mut self, selection: &Selection) -> Option<mpsc::Receiver<Arc<Change>>> {
        match self.until_sweep.checked_sub(1) {
            Some(left) => self.until_sweep = left,
            None => self.sweep(),
        }
        if self.count >= limits::WATCHERS_MAX {
            return None;
        }
        let (sender, receiver) = mpsc::channel(limits::WATCHER_QUEUE_MAX);
        self.buckets.entry(Bucket::of(selection)).or_default().push(sender);
        self.count += 1;
        Some(receiver)
    }

    /// Hands a change to everyone it may concern. A full queue cuts its watcher off: its sender is dropped.
    pub(super) fn tell(&mut self, change: &Arc<Change>) {
        if self.count == 0 {
            return;
        }
        let object = &change.object;
        self.tell_bucket(&Bucket::All, change);
        for aspect in Aspect::ALL {
            let differs = |before: &Arc<Encoded>| aspect.differs(&before.json.bytes(), &object.json.bytes());
            let bucket = Bucket::Aspect(aspect);
            if self.buckets.contains_key(&bucket)
                && (change.deleted || change.before.as_ref().is_none_or(differs))
            {
                self.tell_bucket(&bucket, change);
            }
        }
        if !object.namespace.is_empty() {
            self.tell_bucket(&Bucket::Namespace(object.namespace.clone()), change);
            self.tell_bucket(&Bucket::Name(object.namespace.clone(), object.name.clone()), change);
        }
        self.tell_bucket(&Bucket::Name(String::new(), object.name.clone()), change);
        let before = change.before.as_deref().and_then(node);
        let after = node(object);
        if let Some(node) = after {
            self.tell_bucket(&Bucket::Node(node.to_owned()), change);
        }
        if let Some(node) = before.filter(|before| after != Some(before)) {
            self.tell_bucket(&Bucket::Node(node.to_owned()), change);
        }
    }

    fn tell_bucket(&mut self, bucket: &Bucket, change: &Arc<Change>) {
        let Some(senders) = self.buckets.get_mut(bucket) else { return };
        let before = senders.len();
        senders.retain(|sender| sender.try_send(Arc::clone(change)).is_ok());
        self.count -= before - senders.len();
        if senders.is_empty() {
            self.buckets.remove(bucket);
        }
    }

    /// Forgets watchers that went away.
    fn sweep(&mut self) {
        for senders in self.buckets.values_mut() {
            senders.retain(|sender| !sender.is_closed());
        }
        self.buckets.retain(|_, senders| !senders.is_empty());
        self.count = self.buckets.values().map(Vec::len).sum();
        self.until_sweep = limits::WATCHERS_BETWEEN_SWEEPS_MIN.max(self.count / 16);
    }

    /// Cuts everyone off: the past they rely on is gone.
    pub(super) fn cut_all(&mut self) {
        *self = Self::default();
    }
}
