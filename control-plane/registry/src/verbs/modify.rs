//! A change of an object that exists: what a body, a patch, a binding or an eviction make of it.
//!
//! Each attempt goes the way of every write: change, mutating admission, what the kind computes, validation, ownership of fields, validating
//! admission, and the transaction.

use api::{Status, meta, objects::Target, pointer::Pointer as _};
use async_trait::async_trait;
use serde_json::Value;

use super::{
    Call, Core,
    attempts::{self, Attempt, until_written},
    commit::Write,
    facet::Facet,
    heartbeats, metadata,
};
use crate::{
    Resource,
    admission::{Operation, Warnings},
    clock,
    contract::{Caller, Encoded, WriteOptions, Written},
    storage::{Outcome, codec, split},
    strategy::rules::items,
    tree::{Unparsed, set, take},
};

/// What a change proposes: the whole object, as the facet's writer wants it.
pub(super) struct Proposal {
    pub(super) object: Value,
    pub(super) warnings: Vec<String>,
    /// Whether `managedFields` are written already, by an apply.
    pub(super) applied: bool,
}

/// The parts of the current object that a change needs. The rest may be left unparsed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Reads {
    /// Everything but `managedFields` and [`Write::unused_spec_fields`].
    Facet,
    /// Everything but `managedFields`.
    Spec,
    Everything,
}

/// A change of one object.
#[derive(Clone, Copy)]
pub(super) struct Modify<'a> {
    pub(super) call: Call<'a>,
    pub(super) row: &'a Resource,
    pub(super) facet: Facet,
}

impl Core {
    /// Changes the status of an object for the server itself, unless it is gone. `change` answers the whole object.
    pub(crate) async fn rewrite_status(
        &self,
        caller: &Caller,
        target: &Target,
        options: &WriteOptions,
        mut change: impl FnMut(&Value) -> Result<Value, Status> + Send,
    ) -> Result<(), Status> {
        let row = self.row(&target.scope)?;
        let modify = Call { core: self, caller, target, options }.modify(&row, Facet::Status);
        modify
            .run(|old| Ok(Proposal { object: change(old)?, warnings: Vec::new(), applied: false }))
            .await
            .map(drop)
    }
}

struct Change<'a, F> {
    of: Modify<'a>,
    propose: F,
    reads: Reads,
    said: Warnings,
}

impl Modify<'_> {
    /// Runs `propose` on the current object, parsed as for [`Reads::Facet`], until the result could be written. `Ok(None)`: there is no object.
    pub(super) async fn run(
        &self,
        propose: impl FnMut(&Value) -> Result<Proposal, Status> + Send,
    ) -> Result<Option<Written>, Status> {
        self.run_reading(Reads::Facet, propose).await
    }

    /// The same for a change that may need more of the object.
    pub(super) async fn run_reading(
        &self,
        reads: Reads,
        propose: impl FnMut(&Value) -> Result<Proposal, Status> + Send,
    ) -> Result<Option<Written>, Status> {
        heartbeats::gather(self.call.core, self.call.caller, self.row).await;
        let mut change = Change { of: *self, propose, reads, said: Warnings::default() };
        until_written(self.call.core, self.row, self.call.target, &mut change).await
    }
}

#[async_trait]
impl<F: FnMut(&Value) -> Result<Proposal, Status> + Send> attempts::Write for Change<'_, F> {
    type Answer = Written;

    fn is_refused(&self) -> bool {
        self.said.is_refused()
    }

    async fn attempt(&mut self, current: &Encoded, fresh: bool) -> Result<Attempt<Written>, Status> {
        let Modify { call: Call { core, target, .. }, row, facet } = self.of;
        if row.is_custom() {
            Box::pin(core.check_schema_covers(&target.scope, row, current.revision)).await?;
        }
        let (now, said) = (clock::now(), &self.said);
        let write = Write { facet, ..self.of.call.write(row, &now, said) };
        let (mut old, mut apart) =
            if self.reads != Reads::Everything && write.can_split(Operation::Update).await? {
                let unused = if self.reads == Reads::Facet { write.unused_spec_fields() } else { &[] };
                split(&current.json.bytes(), unused).map(|(tree, unparsed)| (tree, Some(unparsed)))?
            } else {
                (core.worked_on(row, current).await?, None)
            };
        let Proposal { object: mut new, mut warnings, applied } =
            propose_on(current, &mut old, &mut apart, &mut self.propose)?;
        let has_partial_spec = apart.as_ref().is_some_and(|unparsed| !unparsed.spec.is_empty());
        let write = Write { applied, has_partial_spec, ..write };
        metadata::carry_over(row, &old, &mut new)?;
        let mut mutated = write.mutate(Operation::Update, Some(&old), new).await?;
        write.prepare(&old, mutated.object_mut());
        write.validate(Some(&old), &mut mutated)?;
        let is_finished = is_finished(row, mutated.object());
        if is_unchanged(&old, mutated.object_mut(), applied)
            && !is_finished
            && write.is_up_to_date(current, &old).await?
        {
            // People try a new policy by writing what exists once more.
            write.judge(Some(&old), mutated).await?;
            warnings.extend(self.said.take());
            let json = core.show(row, facet, current.json.bytes()).await?;
            return Ok(Attempt::Unchanged(Written { json, warnings, created: false }));
        }
        write.track(Some(&old), mutated.object_mut(), apart.as_mut())?;
        mutated.unparsed = apart.unwrap_or_default();
        if facet == Facet::Main {
            warnings.extend(row.strategy.warnings(Some(&old), mutated.object()));
        }
        let outcome = if is_finished {
            // The last finalizer went: so does the object, and the writer sees its last state.
            let last = write.judge(Some(&old), mutated).await?;
            match write.remove(&old, current.revision, fresh).await? {
                Outcome::Done { revision, .. } => {
                    Outcome::Done { revision, stored: codec::encode_with(last.object(), last.unparsed())? }
                }
                other => other,
            }
        } else {
            write.put(Some(&old), current.revision, mutated, fresh).await?
        };
        Ok(match outcome {
            Outcome::Done { revision, stored } => {
                warnings.extend(self.said.take());
                let json = write.answer(&stored, revision).await?;
                Attempt::Done(Written { json, warnings, created: false })
            }
            Outcome::Conflict(found) => {
                let cache = core.cache_on_demand(row)?;
                Attempt::Beaten(found.and_then(|kv| cache.object(&kv)))
            }
            Outcome::SideConflict => Attempt::Again,
        })
    }
}

/// Runs `propose` on `old`, and parses the rest of the object if the outcome requires it.
fn propose_on(
    current: &Encoded,
    old: &mut Value,
    apart: &mut Option<Unparsed>,
    propose: &mut impl FnMut(&Value) -> Result<Proposal, Status>,
) -> Result<Proposal, Status> {
    let Some(unparsed) = apart.as_mut() else { return propose(old) };
    let mut proposal = match propose(old) {
        // The error message may quote the object.
        Err(_) if !unparsed.spec.is_empty() => {
            unparsed.restore_spec(old)?;
            propose(old)?
        }
        result => result?,
    };
    if rewrites_managed_fields(&mut proposal.object, unparsed.managed_fields.as_deref()) {
        unparsed.restore_spec(&mut proposal.object)?;
        *old = current.tree()?;
        *apart = None;
    }
    Ok(proposal)
}

/// Whether a writer sends other `managedFields` than are stored. If it sends back what it has read, they are taken out.
fn rewrites_managed_fields(new: &mut Value, stored: Option<&str>) -> bool {
    let Some(sent) = new.at("/metadata/managedFields") else { return false };
    let is_same = stored.is_some_and(|text| text == api::json::canonical(sent));
    if is_same {
        take(new, &["metadata", "managedFields"]);
    }
    !is_same
}

/// Whether a terminating object has nothing left to wait for.
pub(super) fn is_finished(row: &Resource, object: &Value) -> bool {
    meta::is_terminating(object)
        && meta::finalizers(object).next().is_none()
        && object.at("/metadata/deletionGracePeriodSeconds").and_then(Value::as_i64).unwrap_or(0) == 0
        && !row.strategy.is_held(object)
}

/// Whether a write would change nothing but the record of who wrote when.
fn is_unchanged(old: &Value, new: &mut Value, applied: bool) -> bool {
    let record = take(new, &["metadata", "managedFields"]);
    let before = old.at("/metadata/managedFields");
    let same_record = match (&record, before) {
        (None, _) => true,
        (Some(record), Some(before)) if applied => is_same_record(record, before),
        (Some(record), Some(before)) => record == before,
        (Some(_), None) => false,
    };
    let same = same_record && {
        let (Some(a), Some(b)) = (old.as_object(), new.as_object()) else { return false };
        let rest = |key: &&String| *key != "metadata";
        a.keys().filter(rest).eq(b.keys().filter(rest))
            && a.iter().filter(|(key, _)| *key != "metadata").all(|(key, value)| b.get(key) == Some(value))
            && is_same_metadata(a.get("metadata"), b.get("metadata"))
    };
    if let Some(record) = record {
        set(new, &["metadata", "managedFields"], record);
    }
    same
}

fn is_same_metadata(old: Option<&Value>, new: Option<&Value>) -> bool {
    let (Some(Value::Object(old)), Some(Value::Object(new))) = (old, new) else { return false };
    let kept = |key: &&String| *key != "managedFields";
    old.keys().chain(new.keys()).filter(kept).all(|key| old.get(key) == new.get(key))
}

fn is_same_record(a: &Value, b: &Value) -> bool {
    let timeless = |record: &Value| -> Vec<Value> {
        let mut entries: Vec<Value> = items(Some(record)).cloned().collect();
        entries.iter_mut().for_each(|entry| _ = take(entry, &["time"]));
        // Whoever applies comes last, whether or not that changes anything.
        entries.sort_by_cached_key(Value::to_string);
        entries
    };
    timeless(a) == timeless(b)
}
