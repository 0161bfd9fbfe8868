//! Modifies an existing object for an update, patch, binding or eviction.
//!
//! Each attempt runs the full write path: the change, field management, mutating admission, strategy
//! preparation, validation, validating admission and the transaction.

use api::{Status, meta, objects::Target, pointer::Pointer as _};
use async_trait::async_trait;
use serde_json::Value;

use super::{
    Call, Core,
    attempts::{self, Attempt, until_written},
    commit::Write,
    facet::Facet,
    metadata,
};
use crate::{
    Resource,
    admission::{Operation, Warnings, check_pod_status},
    clock,
    contract::{Caller, Encoded, WriteOptions, Written},
    storage::{Outcome, codec, split},
    strategy::{rules::items, status::containers},
    tree::{Unparsed, take},
};

/// The complete object that a modification proposes to store.
pub(super) struct Proposal {
    pub(super) object: Value,
    pub(super) warnings: Vec<String>,
    /// Whether server-side apply has already updated `managedFields`.
    pub(super) applied: bool,
}

/// The parts of the stored object that an update or patch needs to read. The rest may be left unparsed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Reads {
    /// Everything but `managedFields` and [`Write::unused_spec_fields`].
    Facet,
    /// Everything but `managedFields`.
    Spec,
    Everything,
}

/// A request to modify an object.
#[derive(Clone, Copy)]
pub(super) struct Modify<'a> {
    pub(super) call: Call<'a>,
    pub(super) row: &'a Resource,
    pub(super) facet: Facet,
}

impl Core {
    /// Updates an object's status on the server's behalf, if the object still exists. `change` returns the
    /// whole object.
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
    admission_warnings: Warnings,
}

impl Modify<'_> {
    /// Runs `propose` on the current object, parsed as for [`Reads::Facet`], and retries on conflict. Returns
    /// `Ok(None)` if the object does not exist.
    pub(super) async fn run(
        &self,
        propose: impl FnMut(&Value) -> Result<Proposal, Status> + Send,
    ) -> Result<Option<Written>, Status> {
        self.run_reading(Reads::Facet, propose).await
    }

    /// Like `run`, with `reads` selecting how much of the object is parsed.
    pub(super) async fn run_reading(
        &self,
        reads: Reads,
        propose: impl FnMut(&Value) -> Result<Proposal, Status> + Send,
    ) -> Result<Option<Written>, Status> {
        let mut change = Change { of: *self, propose, reads, admission_warnings: Warnings::default() };
        until_written(self.call.core, self.row, self.call.target, &mut change).await
    }
}

#[async_trait]
impl<F: FnMut(&Value) -> Result<Proposal, Status> + Send> attempts::Write for Change<'_, F> {
    type Output = Written;

    fn is_refused(&self) -> bool {
        self.admission_warnings.is_refused()
    }

    async fn attempt(&mut self, current: &Encoded, fresh: bool) -> Result<Attempt<Written>, Status> {
        let Modify { call: Call { core, caller, target, options }, row, facet } = self.of;
        if facet == Facet::Status {
            check_pod_status(caller, row, current)?;
        }
        if row.is_custom() {
            Box::pin(core.check_schema_covers(&target.scope, row, current.revision)).await?;
        }
        let (now, admission_warnings) = (clock::now(), &self.admission_warnings);
        let write = Write { facet, ..self.of.call.write(row, &now, admission_warnings) };
        let json = current.json.bytes();
        let is_other_version = row.is_custom() && !codec::has_api_version(&json, &row.api_version());
        let (mut old, mut apart) = if self.reads != Reads::Everything
            && !is_other_version
            && write.can_split(Operation::Update).await?
        {
            let unused = if self.reads == Reads::Facet { write.unused_spec_fields() } else { &[] };
            split(&json, unused).map(|(tree, unparsed)| (tree, Some(unparsed)))?
        } else {
            (core.parse_in_request_version(row, current).await?, None)
        };
        let Proposal { object: mut new, mut warnings, applied } =
            propose_on(caller, current, &mut old, &mut apart, &mut self.propose)?;
        let has_partial_spec = apart.as_ref().is_some_and(|unparsed| !unparsed.spec.is_empty());
        let write = Write { applied, has_partial_spec, ..write };
        metadata::check_current(row, &old, &new)?;
        // Status updates ignore the field, so a client may copy the status of a terminating object.
        if facet != Facet::Status {
            metadata::forbid_deletion(row, &old, &new)?;
        }
        metadata::copy_immutable(&old, &mut new);
        if facet == Facet::Main {
            metadata::default_labels(row, &mut new);
        }
        let stored_record = apart.as_ref().and_then(|unparsed| unparsed.managed_fields.clone());
        write.track(Some(&old), &mut new, apart.as_mut()).await?;
        let record = apart.as_ref().and_then(|unparsed| unparsed.managed_fields.as_deref());
        let mut mutated = write.mutate(Operation::Update, Some(&old), new).await?;
        metadata::check_identity(row, &old, mutated.object_mut())?;
        write.check_update(&old, &mut mutated).await?;
        if matches!(facet, Facet::Main | Facet::Scale) {
            warnings.extend(row.strategy.warnings(Some(&old), mutated.object()));
            warnings.iter().for_each(|warning| options.warn(warning));
        }
        let is_finished = is_finished(row, mutated.object());
        if is_unchanged(&old, mutated.object())
            && is_same_text(stored_record.as_deref(), record)
            && !is_finished
            && write.is_up_to_date(current, &old).await?
        {
            // Run validating admission even for a no-op, because users test new policies by rewriting
            // existing objects.
            write.admit_validating(Some(&old), mutated).await?;
            warnings.extend(self.admission_warnings.take());
            let json = core.show(row, facet, json).await?;
            return Ok(Attempt::Unchanged(Written { json, warnings, created: false }));
        }
        mutated.unparsed = apart.unwrap_or_default();
        let is_status = facet == Facet::Status && !row.is_custom();
        if is_status && row.kind == "Pod" {
            warnings.extend(crate::strategy::warnings::of_pod_addresses(&old, mutated.object()));
        } else if is_status && mutated.object()["status"]["loadBalancer"].is_object() {
            let addresses = ["status.loadBalancer.ingress.*.ip"];
            warnings.extend(crate::strategy::warnings::of_addresses(mutated.object(), &addresses));
        }
        if is_status {
            warnings.iter().for_each(|warning| options.warn(warning));
        }
        let outcome = if is_finished {
            // The last finalizer was removed, so delete the object and return its final state.
            let last = write.admit_validating(Some(&old), mutated).await?;
            match write.remove(&old, current.revision, fresh).await? {
                // As upstream, the response keeps its resource version, so a watch from it sees the removal.
                Outcome::Done { .. } => {
                    let stored = codec::encode_with(last.object(), last.unparsed())?;
                    Outcome::Done { revision: current.revision, stored }
                }
                other => other,
            }
        } else {
            write.put(Some(&old), current.revision, mutated, fresh).await?
        };
        Ok(match outcome {
            Outcome::Done { revision, stored } => {
                warnings.extend(self.admission_warnings.take());
                let json = write.response_body(&stored, revision).await?;
                Attempt::Done(Written { json, warnings, created: false })
            }
            Outcome::Conflict(found) => {
                let cache = core.cache_on_demand(row)?;
                Attempt::LostRace(found.and_then(|kv| cache.object(&kv)))
            }
            Outcome::SideConflict => Attempt::Again,
        })
    }
}

/// Runs `propose` on `old`, and parses the rest of the object if the outcome requires it.
fn propose_on(
    caller: &Caller,
    current: &Encoded,
    old: &mut Value,
    apart: &mut Option<Unparsed>,
    propose: &mut impl FnMut(&Value) -> Result<Proposal, Status>,
) -> Result<Proposal, Status> {
    let Some(unparsed) = apart.as_mut() else { return propose(old) };
    let mut proposal = match propose(old) {
        // The error message may quote the object, so parse the full spec and run the change again.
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
    } else if !unparsed.spec.is_empty() && containers::is_checked(caller, old, &proposal.object) {
        unparsed.clone().restore_spec(old)?;
        unparsed.restore_spec(&mut proposal.object)?;
    }
    Ok(proposal)
}

/// Whether the client changed `managedFields`. If they equal the stored ones, they are removed from `new`.
fn rewrites_managed_fields(new: &mut Value, stored: Option<&str>) -> bool {
    let Some(sent) = new.at("/metadata/managedFields") else { return false };
    let is_same = stored.is_some_and(|text| text == api::json::canonical(sent));
    if is_same {
        take(new, &["metadata", "managedFields"]);
    }
    !is_same
}

/// Whether a terminating object is ready to be removed from the store.
pub(super) fn is_finished(row: &Resource, object: &Value) -> bool {
    meta::is_terminating(object)
        && meta::finalizers(object).next().is_none()
        && object.at("/metadata/deletionGracePeriodSeconds").and_then(Value::as_i64).unwrap_or(0) == 0
        && !row.strategy.blocks_deletion(object)
}

/// Whether a write changes nothing except `managedFields` timestamps and order.
fn is_unchanged(old: &Value, new: &Value) -> bool {
    let (Some(a), Some(b)) = (old.as_object(), new.as_object()) else { return false };
    let rest = |key: &&String| *key != "metadata";
    a.keys().filter(rest).eq(b.keys().filter(rest))
        && a.iter().filter(|(key, _)| *key != "metadata").all(|(key, value)| b.get(key) == Some(value))
        && is_same_metadata(a.get("metadata"), b.get("metadata"))
        && is_same_record(&old["metadata"]["managedFields"], &new["metadata"]["managedFields"])
}

/// Like [`is_same_record`], for `managedFields` that were left unparsed.
fn is_same_text(a: Option<&str>, b: Option<&str>) -> bool {
    let parse = |text: Option<&str>| text.and_then(|text| api::json::trusted::from_str::<Value>(text).ok());
    a == b || parse(a).zip(parse(b)).is_some_and(|(a, b)| is_same_record(&a, &b))
}

fn is_same_metadata(old: Option<&Value>, new: Option<&Value>) -> bool {
    let (Some(Value::Object(old)), Some(Value::Object(new))) = (old, new) else { return false };
    let kept = |key: &&String| *key != "managedFields";
    old.keys().chain(new.keys()).filter(kept).all(|key| old.get(key) == new.get(key))
}

fn is_same_record(a: &Value, b: &Value) -> bool {
    fn timeless(record: &Value) -> Vec<[&Value; 6]> {
        let fields = ["manager", "operation", "apiVersion", "subresource", "fieldsType", "fieldsV1"];
        let mut entries: Vec<_> =
            items(Some(record)).map(|entry| fields.map(|field| &entry[field])).collect();
        // Ignore the order of `managedFields`, because it depends on the times, which a write renews even
        // if admission reverts its changes.
        entries.sort_by_key(|entry| entry.map(Value::as_str));
        entries
    }
    timeless(a) == timeless(b)
}
