//! Dispatches changes to the watchers of one resource.
//!
//! Watchers are bucketed by their narrowest filter, so a pod change wakes the watchers of its node, namespace
//! and name, but not those of other nodes.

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
    Namespace(String),
    /// A namespace (empty for all) and a name. The name alone is too broad, since every namespace has a
    /// `kube-root-ca.crt`.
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

/// The event queues of a resource's watchers.
#[derive(Debug, Default)]
pub(super) struct Watchers {
    buckets: HashMap<Bucket, Vec<mpsc::Sender<Arc<Queued>>>>,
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
        self.buckets.entry(Bucket::of(selection)).or_default().push(sender);
        self.count += 1;
        receiver
    }

    /// Sends a change to every watcher that may match. A watcher with a full queue is disconnected by
    /// dropping its sender.
    pub(super) fn notify(&mut self, change: &Arc<Change>) {
        if self.count == 0 {
            return;
        }
        let (object, queued) = (&change.object, &Arc::new(Queued(Mutex::new(Some(Arc::clone(change))))));
        self.notify_bucket(&Bucket::All, queued);
        for aspect in Aspect::ALL {
            let differs = |before: &Arc<Encoded>| aspect.differs(&before.json.bytes(), &object.json.bytes());
            let bucket = Bucket::Aspect(aspect);
            if self.buckets.contains_key(&bucket)
                && (change.deleted || change.before.as_ref().is_none_or(differs))
            {
                self.notify_bucket(&bucket, queued);
            }
        }
        if !object.namespace.is_empty() {
            self.notify_bucket(&Bucket::Namespace(object.namespace.clone()), queued);
            self.notify_bucket(&Bucket::Name(object.namespace.clone(), object.name.clone()), queued);
        }
        self.notify_bucket(&Bucket::Name(String::new(), object.name.clone()), queued);
        let before = change.before.as_deref().and_then(node);
        let after = node(object);
        if let Some(node) = after {
            self.notify_bucket(&Bucket::Node(node.to_owned()), queued);
        }
        if let Some(node) = before.filter(|before| after != Some(before)) {
            self.notify_bucket(&Bucket::Node(node.to_owned()), queued);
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

    fn notify_bucket(&mut self, bucket: &Bucket, change: &Arc<Queued>) {
        let Some(senders) = self.buckets.get_mut(bucket) else { return };
        let before = senders.len();
        senders.retain(|sender| sender.try_send(Arc::clone(change)).is_ok());
        self.count -= before - senders.len();
        if senders.is_empty() {
            self.buckets.remove(bucket);
        }
    }

    /// Removes closed watchers.
    fn sweep(&mut self) {
        for senders in self.buckets.values_mut() {
            senders.retain(|sender| !sender.is_closed());
        }
        self.buckets.retain(|_, senders| !senders.is_empty());
        self.count = self.buckets.values().map(Vec::len).sum();
        self.until_sweep = limits::WATCHERS_BETWEEN_SWEEPS_MIN.max(self.count / 16);
    }

    /// Disconnects all watchers, because the history that they depend on was lost.
    pub(super) fn cut_all(&mut self) {
        *self = Self::default();
    }
}
