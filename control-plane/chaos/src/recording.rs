//! What happened in a run, as the verdict needs it. A recording contains no reading of a clock.

use std::collections::BTreeMap;

use api::meta;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::objects::{describe, kind};

/// The changes to API objects during a run.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Recording {
    /// Kinds (`Job`) and fields (`Job.status`) that are not compared. `*` matches every kind.
    pub(crate) ignored: Vec<String>,
    pub(crate) steps: Vec<Step>,
}

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Step {
    /// The clients' writes, the cluster's writes to the same objects, and all creations and deletions.
    pub(crate) writes: Vec<Write>,
    /// Whether the step was cut short because the writes did not stop.
    pub(crate) is_endless: bool,
    /// How controllers have exited by themselves since the last fault.
    pub(crate) exits: Vec<String>,
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Write {
    pub(crate) author: Author,
    /// Null for a creation.
    pub(crate) before: Value,
    /// Null for a deletion.
    pub(crate) after: Value,
    /// Whether the object has owners, and all of them are gone or are deleting their dependents.
    pub(crate) is_garbage: bool,
}

/// Who made a change, according to the store.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Author {
    /// The control plane or a node.
    Cluster,
    /// The user of the controller under test.
    Workload,
    /// The controller under test.
    Controller,
}

impl Author {
    /// Drivers mark their clients by giving them an impersonator, which no component of the cluster has. This
    /// one stands for the workload, and any other for a controller.
    pub const WORKLOAD: &str = "workload";

    /// Classifies the author of a revision: a user, optionally followed by a newline and the impersonator.
    pub(crate) fn from_store(name: &[u8]) -> Self {
        match String::from_utf8_lossy(name).split_once('\n') {
            None => Self::Cluster,
            Some((_, Self::WORKLOAD)) => Self::Workload,
            Some(_) => Self::Controller,
        }
    }
}

impl Write {
    pub(crate) fn object(&self) -> &Value {
        if self.after.is_null() { &self.before } else { &self.after }
    }

    /// Whether this write deletes the object, or starts its termination.
    pub(crate) fn is_deletion(&self) -> bool {
        !meta::is_terminating(&self.before) && (self.after.is_null() || meta::is_terminating(&self.after))
    }
}

impl Recording {
    /// If the workload has deleted all its objects of some kind, returns the objects without an owner that
    /// controllers have created since their startup. A comparison cannot find a leak that occurs in every run.
    pub fn leftovers(&self) -> Vec<String> {
        let writes = || self.steps.iter().skip(1).flat_map(|step| &step.writes);
        let last: BTreeMap<_, _> = writes().map(|write| (meta::uid(write.object()), &write.after)).collect();
        let created = |author| writes().filter(move |write| write.author == author && write.before.is_null());
        let remaining =
            |author| created(author).map(|write| last[meta::uid(&write.after)]).filter(|it| !it.is_null());
        let is_extinct = |write: &Write| remaining(Author::Workload).all(|it| kind(it) != kind(&write.after));
        let unowned = remaining(Author::Controller).filter(|it| it["metadata"]["ownerReferences"].is_null());
        let names = unowned.map(|object| describe(object, meta::name(object)));
        if created(Author::Workload).any(is_extinct) { names.collect() } else { Vec::new() }
    }
}
