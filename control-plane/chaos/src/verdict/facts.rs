//! Reduces a recording to the facts that faults must not change (rules 1, 4 and 5).

use std::collections::{BTreeMap, BTreeSet};

use api::meta;
use serde_json::Value;

use super::fields::{Fields, Path, fields, identity, in_order, normalize};
use crate::{Author, Recording, objects::built_in_kind, recording::Write};

/// The value of a field that a client has removed from an object that it did not create.
const REMOVED: &str = "removed";

/// The result of one step.
#[derive(Clone, Default)]
pub(super) struct Facts {
    /// The sorted values of each field. The path of an object has one element for each object of that name.
    pub(super) state: BTreeMap<Path, Vec<String>>,
    /// Every value that each field has had so far.
    pub(super) past: BTreeMap<Path, BTreeSet<String>>,
    /// The fields of the objects that the cluster created during the step, and at their own paths, their UIDs.
    pub(super) given: BTreeSet<(Path, String)>,
    /// What happened during the step.
    pub(super) acts: BTreeMap<(Path, Act), Count>,
    /// The terminating objects, with a finalizer that each waits for.
    pub(super) stuck: Vec<(Path, String)>,
    /// The number of the workload's writes.
    pub(super) inputs: usize,
}

/// Something that has consequences even if the final state is the same.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Act {
    Created,
    /// Only for the cluster's objects, such as a Deployment's pods. For others, the creations imply it.
    Deleted,
    /// A workload got a pod template that it has not had before.
    RolledOut,
    /// A key of a Secret got a value that it has not had before.
    Generated,
}

#[derive(Clone, Copy, Default)]
pub(super) struct Count {
    /// The acts of clients on objects that are not garbage.
    pub(super) deliberate: usize,
    /// All acts. A correct controller races with the garbage collector, and either may win.
    pub(super) all: usize,
    /// The acts that are not part of an intermediate state, and so cannot be skipped.
    pub(super) lasting: usize,
}

/// An act, the keys of the part that it replaces, and the new content.
type Version = (Act, Path, String);

/// An object that a client has written.
#[derive(Default)]
struct Object {
    identity: Path,
    /// The fields before a client's first write, or `None` if that write created the object.
    original: Option<Fields>,
    /// The fields that a client was the last to change.
    written: Fields,
    /// The versions that it has had, each with the step that introduced it, unless it is the original.
    versions: BTreeMap<Version, Option<usize>>,
    current: Vec<Version>,
    finalizer: Option<String>,
}

impl Facts {
    /// Returns the facts of each step.
    pub(super) fn of(recording: &Recording) -> Vec<Self> {
        let (mut objects, mut steps) = (BTreeMap::new(), Vec::<Self>::new());
        for (number, step) in recording.steps.iter().enumerate() {
            let past = steps.last().map(|previous| previous.past.clone()).unwrap_or_default();
            let mut facts = Self { past, ..Self::default() };
            for write in &step.writes {
                facts.apply(write, number, &recording.ignored, &mut objects);
            }
            for object in objects.values() {
                facts.stuck.extend(object.finalizer.clone().map(|name| (object.identity.clone(), name)));
                for (act, keys, _) in object.current.iter().filter(|it| object.versions[it] == Some(number)) {
                    facts.count(object.path(keys), *act, Count { lasting: 1, ..Count::default() });
                }
                for (keys, value) in &object.written {
                    facts.state.entry(object.path(keys)).or_default().push(value.clone());
                }
            }
            facts.state.values_mut().for_each(|values| values.sort());
            steps.push(facts);
        }
        steps
    }

    /// Merges the facts whose paths `rename` makes equal.
    pub(super) fn renamed(&self, rename: impl Fn(&[String]) -> Path) -> Self {
        let mut merged = Self { stuck: self.stuck.clone(), inputs: self.inputs, ..Self::default() };
        merged.given.extend(self.given.iter().map(|(path, value)| (rename(path), value.clone())));
        for (path, values) in &self.state {
            merged.state.entry(rename(path)).or_default().extend(values.clone());
        }
        merged.state.values_mut().for_each(|values| values.sort());
        for (path, values) in &self.past {
            merged.past.entry(rename(path)).or_default().extend(values.clone());
        }
        for ((path, act), count) in &self.acts {
            merged.count(rename(path), *act, *count);
        }
        merged
    }

    pub(super) fn values(&self, path: &[String]) -> &[String] {
        self.state.get(path).map_or(&[], Vec::as_slice)
    }

    fn apply<'a>(
        &mut self,
        write: &'a Write,
        step: usize,
        ignored: &[String],
        objects: &mut BTreeMap<&'a str, Object>,
    ) {
        let (Some(before), Some(after)) = (fields(&write.before, ignored), fields(&write.after, ignored))
        else {
            return;
        };
        let (uid, identity) = (meta::uid(write.object()), identity(write.object()));
        let by_client = write.author != Author::Cluster;
        let once = Count { deliberate: usize::from(by_client && !write.is_garbage), all: 1, lasting: 0 };
        let is_own = objects.get(uid).map_or(by_client && write.before.is_null(), |it| it.original.is_none());
        self.inputs += usize::from(write.author == Author::Workload);
        if !is_own && write.before.is_null() {
            self.given
                .extend(after.iter().map(|(keys, value)| ([&identity[..], keys].concat(), normalize(value))));
            self.given.insert((identity.clone(), uid.to_owned()));
        } else if !is_own && write.is_deletion() {
            let is_new = self.given.contains(&(identity.clone(), uid.to_owned()));
            self.count(
                identity.clone(),
                Act::Deleted,
                Count { lasting: if is_new { 0 } else { once.deliberate }, ..once },
            );
        }
        if write.after.is_null() || !by_client && !objects.contains_key(uid) {
            return drop(objects.remove(uid));
        }
        let original = (!is_own).then(|| before.clone());
        let object = objects.entry(uid).or_insert(Object { identity, original, ..Object::default() });
        let finalizer = after.iter().find(|(keys, _)| keys.iter().take(2).eq(["metadata", "finalizers"]));
        object.finalizer = finalizer
            .filter(|_| meta::is_terminating(&write.after))
            .map(|(_, name)| name.trim_matches('"').to_owned());
        if write.before.is_null() {
            self.set(object, Vec::new(), Some("exists"));
        }
        // Otherwise, it would matter whether two timestamps fall into the same second.
        let differ = |a: Option<&String>, b: Option<&String>| {
            a != b && a.map(|a| normalize(a)) != b.map(|b| normalize(b))
        };
        for keys in
            before.keys().chain(after.keys()).filter(|keys| differ(before.get(*keys), after.get(*keys)))
        {
            let is_original = !differ(after.get(keys), object.original.as_ref().and_then(|it| it.get(keys)));
            let value = after.get(keys).map_or(REMOVED, String::as_str);
            self.set(object, keys.clone(), (by_client && !is_original).then_some(value));
        }
        for version in versions(&write.before, &before) {
            object.versions.entry(version).or_insert(None);
        }
        object.current = versions(&write.after, &after);
        for version in &object.current {
            if !object.versions.contains_key(version) {
                object.versions.insert(version.clone(), Some(step));
                self.count(object.path(&version.1), version.0, once);
            }
        }
    }

    fn set(&mut self, object: &mut Object, keys: Path, value: Option<&str>) {
        let Some(value) = value.map(normalize) else { return drop(object.written.remove(&keys)) };
        self.past.entry(object.path(&keys)).or_default().insert(value.clone());
        object.written.insert(keys, value);
    }

    fn count(&mut self, path: Path, act: Act, more: Count) {
        let count = self.acts.entry((path, act)).or_default();
        count.deliberate += more.deliberate;
        count.all += more.all;
        count.lasting += more.lasting;
    }
}

impl Object {
    fn path(&self, keys: &[String]) -> Path {
        [&self.identity, keys].concat()
    }
}

/// Returns the parts of an object that are costly to replace: the object itself, a credential, which may be in
/// use, and a template, which restarts pods.
fn versions(object: &Value, fields: &Fields) -> Vec<Version> {
    // The order counts, because the cluster also replaces pods if only their variables are reordered.
    let under = |keys: &[&str]| {
        let path = keys.iter().map(|key| (*key).to_owned()).collect();
        in_order(keys.iter().fold(object, |parent, key| &parent[*key]), &path, fields).into_iter()
    };
    let mut versions = Vec::from_iter(object.is_object().then(|| (Act::Created, Path::new(), String::new())));
    match built_in_kind(object) {
        "Secret" => {
            versions.extend(under(&["data"]).map(|(keys, it)| (Act::Generated, keys.clone(), it.clone())))
        }
        "DaemonSet" | "Deployment" | "StatefulSet" => {
            versions.push((
                Act::RolledOut,
                Path::new(),
                format!("{:?}", Vec::from_iter(under(&["spec", "template"]))),
            ));
        }
        _ => {}
    }
    versions
}
