//! Dispatches changes to the watchers of one resource.
//!
//! Watchers are bucketed by their namespace and their narrowest filter, so a pod change wakes the watchers of
//! its node, namespace and name, but not those of other nodes.

use std::{
    collections::{HashMap, VecDeque},
    sync::{Arc, Weak},
};

use parking_lot::Mutex;
use tokio::sync::mpsc;

use super::{aspect::Aspect, history::Change, objects::NODE_NAME, selection::Selection};
use crate::{contract::Encoded, limits};

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Bucket {
    All,
    /// Watchers of all objects that receive a modification only if it changes the fields that this `Aspect`
    /// covers.
    Aspect(Aspect),
    Name(String),
    Node(String),
}

impl Bucket {
    fn of(selection: &Selection) -> Self {
        if let Some(aspect) = selection.aspect {
            return Self::Aspect(aspect);
        }
        if let Some(name) = selection.required("metadata.name") {
            return Self::Name(name.to_owned());
        }
        selection.required(NODE_NAME).map_or(Self::All, |node| Self::Node(node.to_owned()))
    }
}

fn node(object: &Encoded) -> Option<&str> {
    object.fields.get(NODE_NAME)
}

/// A change in the queues of its watchers. It can be discarded, because a watcher whose client has stopped
/// reading never drains its queue.
#[derive(Debug)]
pub(crate) struct Queued(Mutex<Option<Arc<Change>>>);

impl Queued {
    /// Returns the change, or `None` if the watcher has fallen too far behind and must end.
    pub(crate) fn change(&self) -> Option<Arc<Change>> {
        self.0.lock().clone()
    }
}

type Buckets = HashMap<Bucket, Vec<mpsc::Sender<Arc<Queued>>>>;

/// The event queues of a resource's watchers.
#[derive(Debug, Default)]
pub(super) struct Watchers {
    /// Watchers of all namespaces, or of a cluster-scoped resource, have the empty key.
    by_namespace: HashMap<String, Buckets>,
    /// The queued changes and their sizes, starting with the oldest unread one.
    backlog: VecDeque<(Weak<Queued>, usize)>,
    backlog_bytes: usize,
    count: usize,
    /// The number of watchers that can be added before all buckets are scanned to remove closed watchers.
    until_sweep: usize,
}

impl Watchers {
    /// Adds a watcher and returns its queue.
    pub(super) fn add(&mut self, selection: &Selection) -> mpsc::Receiver<Arc<Queued>> {
        match self.until_sweep.checked_sub(1) {
            Some(left) => self.until_sweep = left,
            None => self.sweep(),
        }
        let (sender, receiver) = mpsc::channel(limits::WATCHER_QUEUE_MAX);
        let buckets = self.by_namespace.entry(selection.namespace.clone()).or_default();
        buckets.entry(Bucket::of(selection)).or_default().push(sender);
        self.count += 1;
        receiver
    }

    /// Sends a change to every watcher that may match. A watcher with a full queue is disconnected by
    /// dropping its sender.
    pub(super) fn notify(&mut self, change: &Arc<Change>) {
        if self.count == 0 {
            return;
        }
        let queued = &Arc::new(Queued(Mutex::new(Some(Arc::clone(change)))));
        self.notify_namespace("", change, queued);
        if !change.object.namespace.is_empty() {
            self.notify_namespace(&change.object.namespace, change, queued);
        }
        if Arc::strong_count(queued) > 1 {
            self.backlog.push_back((Arc::downgrade(queued), change.bytes()));
            self.backlog_bytes += change.bytes();
            self.trim_backlog();
        }
    }

    /// Forgets the changes that every watcher has read, and discards the oldest ones beyond the size limit.
    fn trim_backlog(&mut self) {
        while let Some((oldest, bytes)) = self.backlog.front() {
            match oldest.upgrade() {
                Some(_) if self.backlog_bytes <= limits::WATCHER_BACKLOG_BYTES_MAX => return,
                Some(unread) => *unread.0.lock() = None,
                None => {}
            }
            self.backlog_bytes -= bytes;
            self.backlog.pop_front();
        }
    }

    fn notify_namespace(&mut self, namespace: &str, change: &Change, queued: &Arc<Queued>) {
        let Some(buckets) = self.by_namespace.get_mut(namespace) else { return };
        let (object, before) = (&*change.object, change.before.as_deref());
        let aspects = Aspect::ALL.map(|aspect| {
            let differs = |before: &Encoded| aspect.differs(&before.json.bytes(), &object.json.bytes());
            let bucket = Bucket::Aspect(aspect);
            (buckets.contains_key(&bucket) && (change.deleted || before.is_none_or(differs)))
                .then_some(bucket)
        });
        let nodes = [node(object), before.and_then(node).filter(|old| node(object) != Some(*old))];
        let affected = [Bucket::All, Bucket::Name(object.name.clone())]
            .into_iter()
            .chain(aspects.into_iter().flatten())
            .chain(nodes.into_iter().flatten().map(|node| Bucket::Node(node.to_owned())));
        for bucket in affected {
            let Some(senders) = buckets.get_mut(&bucket) else { continue };
            let count = senders.len();
            senders.retain(|sender| sender.try_send(Arc::clone(queued)).is_ok());
            self.count -= count - senders.len();
            if senders.is_empty() {
                buckets.remove(&bucket);
            }
        }
    }

    /// Removes closed watchers.
    fn sweep(&mut self) {
        self.by_namespace.retain(|_, buckets| {
            buckets.retain(|_, senders| {
                senders.retain(|sender| !sender.is_closed());
                !senders.is_empty()
            });
            !buckets.is_empty()
        });
        self.count = self.by_namespace.values().flat_map(HashMap::values).map(Vec::len).sum();
        self.until_sweep = limits::WATCHERS_BETWEEN_SWEEPS_MIN.max(self.count / 16);
    }

    /// Disconnects the watchers of one namespace. They still receive the changes in their queues.
    pub(super) fn cut_namespace(&mut self, namespace: &str) {
        if let Some(buckets) = self.by_namespace.remove(namespace) {
            self.count -= buckets.values().map(Vec::len).sum::<usize>();
        }
    }

    /// Disconnects all watchers, because the history that they depend on was lost.
    pub(super) fn cut_all(&mut self) {
        *self = Self::default();
    }
}
