//! The steps shared by every write: admission, field management, validation, allocation and the transaction.

use std::collections::BTreeSet;

use api::{
    Reason, Status, apply, meta, objects::Target, pointer::Pointer as _, quota::Charge, status::Cause,
};
use bytes::Bytes;
use serde_json::Value;

use super::{
    Core, deferral,
    facet::{self, Facet},
    fence, list_limits, metadata, quota, scale,
    versions::OtherVersions,
    zero_values,
};
use crate::{
    Resource,
    admission::{self, Admitted, Mutated, Operation, Request, Warnings},
    catalog::{Schema, WriteRule, conversion},
    contract::{Caller, Encoded, WriteOptions},
    offload, past_state,
    storage::{Outcome, TxnExtras, codec},
    strategy::{self, Context, fields, rules},
    tree::{Unparsed, copy, take},
};

/// The field manager used when the request specifies none.
const UNKNOWN_MANAGER: &str = "unknown";

/// The context of one write attempt.
pub(super) struct Write<'a> {
    pub(super) core: &'a Core,
    pub(super) caller: &'a Caller,
    pub(super) row: &'a Resource,
    pub(super) target: &'a Target,
    /// See [`Request::submitted_name`].
    pub(super) submitted_name: &'a str,
    pub(super) options: &'a WriteOptions,
    pub(super) facet: Facet,
    pub(super) now: &'a str,
    /// Whether server-side apply has already updated `managedFields`.
    pub(super) applied: bool,
    /// Whether parts of the spec are left unparsed.
    pub(super) has_partial_spec: bool,
    /// Collects admission warnings for the client.
    pub(super) warnings: &'a Warnings,
}

impl Write<'_> {
    pub(super) fn context(&self) -> Context<'_> {
        Context {
            options: &self.core.options,
            now: self.now,
            caller: self.caller,
            subresource: &self.target.subresource,
        }
    }

    pub(super) fn request<'r>(&'r self, operation: Operation, old: Option<&'r Value>) -> Request<'r> {
        Request {
            cluster: self.core,
            options: &self.core.options,
            caller: self.caller,
            row: self.row,
            namespace: &self.target.scope.namespace,
            name: &self.target.name,
            submitted_name: self.submitted_name,
            subresource: &self.target.subresource,
            operation,
            old,
            write: self.options,
            deletion: None,
            is_collection: false,
            // The pod update caused by a binding was already admitted as a Binding.
            is_admitted: Facet::of(self.row, &self.target.subresource).is_err(),
            is_posted: false,
            has_partial_spec: self.has_partial_spec,
            rounds: Default::default(),
            webhooks: self.core.webhooks.get().map(|webhooks| &**webhooks),
            warnings: self.warnings,
            authorizer: self.core.authorizer(),
        }
    }

    /// Adds a warning that the client gets even if the write fails later.
    fn warn(&self, warning: String) {
        self.options.warn(&warning);
        self.warnings.record(warning);
    }

    /// Checks list limits, runs mutating admission and removes duplicate owner references.
    pub(super) async fn mutate(
        &self,
        operation: Operation,
        old: Option<&Value>,
        object: Value,
    ) -> Result<Mutated, Status> {
        if let Some(Err(cause)) = self.stored_schema().map(|schema| list_limits::check(&schema, old, &object))
        {
            return Err(Status::invalid(&self.row.group, &self.row.kind, display_name(&object), vec![cause]));
        }
        offload::checkpoint().await;
        let mut mutated = admission::mutate(&self.request(operation, old), object).await?;
        if let Some(warning) = metadata::drop_repeated_owners(mutated.object_mut(), true) {
            self.warn(warning);
        }
        offload::checkpoint().await;
        Ok(mutated)
    }

    /// Sets the fields that the server computes for a new object.
    pub(super) fn prepare_create(&self, object: &mut Value) {
        self.row.strategy.submitted_warnings(object).into_iter().for_each(|one| self.warn(one));
        self.row.strategy.prepare_create(self.context(), object);
        self.complete_status(object);
    }

    fn complete_status(&self, object: &mut Value) {
        if self.row.has_status()
            && let Some(schema) = self.builtin_schema()
        {
            zero_values::add_status(schema.table(), schema.ty, object);
        }
    }

    /// Prepares and validates an update.
    pub(super) async fn check_update(&self, old: &Value, mutated: &mut Mutated) -> Result<(), Status> {
        let schema = self.builtin_schema().filter(|_| self.facet != Facet::Status);
        let equal =
            schema.and_then(|of| zero_values::in_new_notation(of.table(), of.ty, old, mutated.object()));
        let old = equal.as_ref().unwrap_or(old);
        self.prepare(old, mutated.object_mut());
        self.guard(Some(old), mutated.object()).await?;
        self.validate(Some(old), mutated)
    }

    /// Undoes the differences from `old` that do not count as changes: the notation of zero values, and metadata
    /// that this write may not change.
    fn normalize(&self, old: &Value, new: &mut Value) {
        match self.facet {
            Facet::Main | Facet::Scale | Facet::EphemeralContainers | Facet::Resize => {
                if let Some(schema) = self.builtin_schema() {
                    zero_values::align(schema.table(), schema.ty, old, new);
                }
            }
            Facet::Status | Facet::Approval => {
                for field in facet::kept_by_status(self.row) {
                    copy(old, new, &["metadata", field]);
                }
                self.complete_status(new);
            }
            Facet::Finalize => {}
        }
    }

    /// Restores the fields that this write may not change, and sets derived fields.
    fn prepare(&self, old: &Value, new: &mut Value) {
        match self.facet {
            Facet::Main | Facet::Scale | Facet::EphemeralContainers | Facet::Resize => {
                self.normalize(old, new);
                self.row.strategy.prepare_update(self.context(), old, new);
                metadata::count_generation(self.row, old, new);
            }
            Facet::Status | Facet::Approval => {
                for field in facet::kept_by_status(self.row) {
                    copy(old, new, &["metadata", field]);
                }
                self.row.strategy.prepare_status(self.context(), old, new);
                metadata::default_labels(self.row, new);
                self.complete_status(new);
            }
            Facet::Finalize => self.row.strategy.prepare_status(self.context(), old, new),
        }
    }

    /// Whether `managedFields` can stay unparsed, because nothing in this write reads them.
    pub(super) async fn can_split(&self, operation: Operation) -> Result<bool, Status> {
        // Conversion webhooks need complete custom resources.
        let is_converted = self.row.location.as_ref().is_some_and(|at| at.kind.version != self.row.version);
        let is_seen = self.row.is_custom() && is_converted || self.row.has(WriteRule::ParsedWhole);
        let reads_owners = self.is_restore() || self.facet == Facet::Scale;
        Ok(!is_seen && !reads_owners && !admission::is_inspected(&self.request(operation, None)).await?)
    }

    /// Returns the spec fields that this write does not read. They may stay unparsed if the write [allows
    /// partial parsing](Self::can_split).
    pub(super) fn unused_spec_fields(&self) -> &'static [&'static str] {
        let is_status =
            self.facet == Facet::Status && matches!(self.target.subresource.as_str(), "status" | "binding");
        if is_status && self.core.options.admission.is_built_in_only() {
            self.row.strategy.spec_fields_unused_by_status()
        } else {
            &[]
        }
    }

    fn is_restore(&self) -> bool {
        self.options.field_manager == past_state::FIELD_MANAGER
    }

    /// Records field ownership. It is written to `apart` if `managedFields` were left unparsed, and to the
    /// object otherwise. Call this before admission: if the client owned the fields that admission adds, they
    /// would be removed or cause conflicts in a later apply.
    pub(super) async fn track(
        &self,
        old: Option<&Value>,
        object: &mut Value,
        apart: Option<&mut Unparsed>,
    ) -> Result<(), Status> {
        if self.applied {
            return Ok(());
        }
        // Upstream tracks a `Scale`, which has only the entries that own the count, and omits a count of zero.
        let mut is_zero = false;
        if let Some(old) = old.filter(|_| self.facet == Facet::Scale) {
            let is_same = scale::replicas(self.row, old) == scale::replicas(self.row, object);
            if is_same || !scale::is_owned(self.core, self.row, old) {
                return Ok(());
            }
            is_zero = scale::take_zero(self.row, object);
        }
        self.track_changes(old, object, apart).await?;
        if is_zero {
            scale::set_replicas(self.row, object, 0.into());
        }
        Ok(())
    }

    async fn track_changes(
        &self,
        old: Option<&Value>,
        object: &mut Value,
        mut apart: Option<&mut Unparsed>,
    ) -> Result<(), Status> {
        if let Some(old) = old {
            self.normalize(old, object);
            let versions = OtherVersions::new(self.core, self.row);
            loop {
                if self.track_served(Some(old), object, apart.as_deref_mut(), Some(&versions)).is_ok() {
                    return Ok(());
                }
                // As upstream, a failed conversion does not fail an update.
                if !matches!(versions.call_webhook().await, Ok(true)) {
                    break;
                }
            }
        }
        self.track_served(old, object, apart, None)
    }

    /// Tracks ownership in the request's API version, to which the paths of its entry must refer.
    fn track_served(
        &self,
        old: Option<&Value>,
        object: &mut Value,
        apart: Option<&mut Unparsed>,
        versions: Option<&dyn apply::Versions>,
    ) -> Result<(), Status> {
        let name = match self.options.field_manager.as_str() {
            "" => UNKNOWN_MANAGER,
            name => name,
        };
        let (api_version, subresource) = (self.row.api_version(), &self.target.subresource);
        let manager =
            apply::Manager { name, api_version: &api_version, subresource, time: self.now, versions };
        if self.row.is_custom() || !self.row.is_converted() {
            return self.track_as(&manager, old, object, apart);
        }
        let served = |object: &Value| {
            let mut served = object.clone();
            conversion::to_served(self.row, &mut served);
            served
        };
        let (old, mut new) = (old.map(served), served(object));
        self.track_as(&manager, old.as_ref(), &mut new, apart)?;
        copy(&new, object, &["metadata", "managedFields"]);
        Ok(())
    }

    fn track_as(
        &self,
        manager: &apply::Manager<'_>,
        old: Option<&Value>,
        object: &mut Value,
        apart: Option<&mut Unparsed>,
    ) -> Result<(), Status> {
        let Some(schema) = &self.row.schema else { return Ok(()) };
        if self.is_restore() && object.at("/metadata/managedFields").is_some() {
            // Compare the object with itself. This validates the `managedFields` entries without assigning
            // any fields to the writer.
            let same = object.clone();
            return apply::track(schema.table(), schema.ty, Some(&same), object, manager);
        }
        let Some(Unparsed { managed_fields: text, .. }) = apart else {
            return apply::track(schema.table(), schema.ty, old, object, manager);
        };
        take(object, &["metadata", "managedFields"]);
        *text = apply::track_text(schema.table(), schema.ty, old, object, text.as_deref(), manager)?;
        Ok(())
    }

    /// Returns the schema of the object version that request handlers operate on.
    fn stored_schema(&self) -> Option<Schema> {
        match self.row.location.as_ref() {
            Some(location) if self.row.is_converted() && !self.row.is_custom() => {
                Schema::builtin(&location.kind)
            }
            _ => self.row.schema.clone(),
        }
    }

    fn builtin_schema(&self) -> Option<Schema> {
        self.stored_schema().filter(|schema| !schema.table().is_custom())
    }

    /// Validates the object's metadata and runs its strategy's validation.
    pub(super) fn validate(&self, old: Option<&Value>, mutated: &mut Mutated) -> Result<(), Status> {
        let object = mutated.object();
        let mut causes: Vec<Cause> = Vec::new();
        let strategy = &self.row.strategy;
        let is_kube = !self.row.has(WriteRule::AnyFinalizer);
        rules::metadata(strategy.name_rule(), is_kube, object, &mut causes);
        if let Some(old) = old {
            // The name cannot change, and another API version may have accepted it, as for Events.
            causes.retain(|cause| cause.field != "metadata.name");
            if self.row.has(WriteRule::AnyLaterPrefix) {
                causes.retain(|cause| cause.field != "metadata.generateName");
            }
            metadata::validate_finalizers(old, object, &mut causes);
        }
        // A status update cannot invalidate the spec, so it skips spec validation.
        if !matches!(self.facet, Facet::Status | Facet::Approval) || old.is_none() {
            let check = |object: &Value, causes: &mut Vec<Cause>| {
                strategy.validate(object, causes);
                if !self.row.is_custom() {
                    fields::validate(object, causes);
                }
            };
            check(object, &mut causes);
            if let Some(old) = old.filter(|_| !causes.is_empty()) {
                // Ignore errors that the old object already had, so that objects predating a rule can still
                // be updated and deleted.
                let mut before = Vec::new();
                check(old, &mut before);
                let before: BTreeSet<_> = before.iter().map(|cause| (&cause.field, &cause.message)).collect();
                causes.retain(|cause| !before.contains(&(&cause.field, &cause.message)));
            }
        }
        match (old, self.facet) {
            (None, _) => strategy.validate_create(object, &mut causes),
            (Some(old), Facet::Main) => strategy::validate_change(&**strategy, old, object, &mut causes),
            (Some(old), Facet::Status | Facet::Approval | Facet::Resize | Facet::EphemeralContainers) => {
                strategy.validate_status(self.context(), old, object, &mut causes);
                if let (Facet::Status, Some(check)) = (self.facet, self.row.status_check) {
                    causes.extend(strategy::status::validate(check, old, object));
                }
            }
            _ => {}
        }
        let warnings = strategy.validate_declared(old, object, self.facet == Facet::Status, &mut causes);
        warnings.into_iter().for_each(|warning| self.warn(warning));
        if causes.is_empty() {
            mutated.is_validated = true;
            return Ok(());
        }
        causes.extend(admission::claim_permission_errors(&self.request(Operation::Update, old), object));
        Err(Status::invalid(&self.row.group, &self.row.kind, display_name(object), causes))
    }

    /// Runs the request's guard. As upstream, this precedes validation.
    pub(super) async fn guard(&self, old: Option<&Value>, new: &Value) -> Result<(), Status> {
        match &self.options.guard {
            Some(guard) => guard.check(old, new).await,
            None => Ok(()),
        }
    }

    /// Runs validating admission.
    pub(super) async fn admit_validating(
        &self,
        old: Option<&Value>,
        mutated: Mutated,
    ) -> Result<Admitted, Status> {
        let operation = if old.is_some() { Operation::Update } else { Operation::Create };
        admission::validate(&self.request(operation, old), mutated).await
    }

    /// Allocates any cluster IPs and node ports, runs validating admission, and commits the write together
    /// with its quota usage.
    pub(super) async fn put(
        &self,
        old: Option<&Value>,
        expected: i64,
        mut mutated: Mutated,
        retry: bool,
    ) -> Result<Outcome, Status> {
        offload::checkpoint().await;
        let side = match self.row.strategy.claims() {
            Some(claims) if self.facet == Facet::Main => {
                self.core.claim(claims, old, mutated.object_mut(), retry).await?
            }
            _ => TxnExtras::default(),
        };
        // Marking an object as terminating is part of its deletion, which no quota restricts.
        let is_exempt = mutated.is_admitted;
        let admitted = self.admit_validating(old, mutated).await?;
        let lease = match self.row.strategy.ttl_s(&self.core.options) {
            Some(ttl_s) if !self.options.dry_run => self.core.leases.lease(&self.core.storage, ttl_s).await?,
            _ => 0,
        };
        let key = self.key(admitted.object())?;
        let admitted = match self.row.is_custom() {
            true => admitted.in_version(|object| self.core.to_be_stored(self.row, object)).await?,
            false => admitted,
        };
        let resource = self.row.group_resource();
        let charge = Charge {
            resource: &resource,
            subresource: &self.target.subresource,
            old,
            new: admitted.object(),
            now: self.now.parse().map_err(Status::internal)?,
        };
        let is_deferrable = deferral::is_deferrable(self.caller, self.row, old, admitted.object());
        let writer = self.core.writer(self.caller, self.options.dry_run, is_deferrable);
        let write = |cost| async {
            // Read the leader election Lease only after the webhooks and the wait for the namespace's quotas.
            // Otherwise a delay longer than the Lease renewal interval would make every attempt fail.
            let fence = fence::txn_extras(self.core, self.options.fence.as_ref(), retry).await?;
            let side = side.clone().and(fence).and(cost);
            let outcome = match writer.put(key.clone(), expected, &admitted, lease, side.clone()).await {
                // `managedFields` repeats every key, which can double an object's size. As upstream, only an
                // apply fails because of it.
                Err(why) if why.is(Reason::RequestEntityTooLarge) && !self.applied => {
                    writer.put(key.clone(), expected, &admitted.without_managed_fields(), lease, side).await
                }
                outcome => outcome,
            };
            self.core.request_repair(self.row);
            outcome
        };
        if is_exempt
            || self.options.dry_run
                && self.caller.groups.iter().any(|group| group == api::identity::ADMISSION_PROBES)
        {
            return write(TxnExtras::default()).await;
        }
        let operation = if old.is_some() { Operation::Update } else { Operation::Create };
        let refuse = |why: &str| self.request(operation, old).forbid(why);
        quota::write_with_charge(
            self.core,
            &self.target.scope.namespace,
            &charge,
            self.options.dry_run,
            refuse,
            write,
        )
        .await
    }

    /// Removes an object from the store and releases any cluster IPs and node ports that it holds.
    pub(super) async fn remove(&self, old: &Value, expected: i64, retry: bool) -> Result<Outcome, Status> {
        let side = self.core.release(self.row, old).await?;
        let side = side.and(fence::txn_extras(self.core, self.options.fence.as_ref(), retry).await?);
        let key = self.key(old)?;
        let outcome =
            self.core.writer(self.caller, self.options.dry_run, false).delete(key, expected, side).await?;
        self.core.request_repair(self.row);
        let is_removed = matches!(outcome, Outcome::Done { .. }) && !self.options.dry_run;
        if is_removed && self.row.has(WriteRule::DeletesEndpoints) {
            Box::pin(super::delete::delete_endpoints(self.core, self.caller, old)).await;
        }
        Ok(outcome)
    }

    /// Whether an object is stored in the current storage version with the current encryption key. If not,
    /// even a no-op update must be written, because that is upstream's documented way to migrate objects.
    pub(super) async fn is_up_to_date(&self, current: &Encoded, old: &Value) -> Result<bool, Status> {
        let storage = &self.core.storage;
        let has_version = match &self.row.location {
            Some(location) if self.row.is_custom() => {
                codec::has_api_version(&current.json.bytes(), &location.kind.api_version())
            }
            _ => true,
        };
        Ok(has_version && storage.query(storage.encrypted.is_up_to_date(self.key(old)?)).await?)
    }

    fn key(&self, object: &Value) -> Result<Bytes, Status> {
        let location = self.row.location.as_ref().ok_or_else(Status::no_such_resource)?;
        Ok(self.core.storage.key(location, meta::namespace(object), meta::name(object)))
    }

    /// Builds the response body from the value that this write encoded.
    pub(super) async fn response_body(&self, stored: &[u8], revision: i64) -> Result<Bytes, Status> {
        let wire = codec::wire_of_encoded(stored, revision).map_err(Status::internal)?;
        // A create discards the status after defaulting, but its response must equal a later read.
        let has_default_status = self.row.is_custom()
            && self.row.schema.as_ref().is_some_and(|schema| {
                schema.table().field(schema.ty, "status").is_some_and(|status| status.default.is_some())
            });
        if has_default_status && self.facet == Facet::Main {
            return self.core.show_defaulted(self.row, self.facet, &wire).await;
        }
        self.core.show(self.row, self.facet, wire).await
    }
}

impl Core {
    /// Converts a stored object to the requested version and subresource.
    pub(crate) async fn show(&self, row: &Resource, facet: Facet, wire: Bytes) -> Result<Bytes, Status> {
        if !row.is_converted() && facet != Facet::Scale {
            return Ok(wire);
        }
        if row.is_custom() && facet != Facet::Scale && codec::has_api_version(&wire, &row.api_version()) {
            return Ok(wire);
        }
        self.show_defaulted(row, facet, &wire).await
    }

    /// Like [`Self::show`], but adds the defaults of a custom resource even if it needs no conversion.
    async fn show_defaulted(&self, row: &Resource, facet: Facet, wire: &[u8]) -> Result<Bytes, Status> {
        let mut object = api::json::trusted::from_slice(wire).map_err(Status::internal)?;
        if row.is_custom() {
            // A write has only the defaults of its own version, but a read would add those of the stored one.
            let stored =
                row.location.as_ref().and_then(|at| at.declared.get(rules::text(&object, "/apiVersion")));
            if let Some(schema) = stored {
                api::schema::apply_defaults(schema.table(), schema.ty, &mut object);
            }
            object = self.as_version(row, object, &row.api_version()).await?;
        }
        conversion::to_served(row, &mut object);
        codec::unstored(&facet.view(row, object))
    }
}

/// Returns the name for error messages, falling back to `generateName`.
fn display_name(object: &Value) -> &str {
    match meta::name(object) {
        "" => object.at("/metadata/generateName").and_then(Value::as_str).unwrap_or(""),
        name => name,
    }
}
