//! The patch verb: all four patch formats, for objects and subresources. Server-side apply may create the
//! object.

use std::borrow::Cow;

use api::{
    GroupVersionKind, Status, apply, meta,
    objects::Target,
    patch,
    schema::{self, TypeError},
    status::{Cause, Reason},
};
use serde_json::{Value, json};

use super::{
    Call, Core,
    core::check_scope,
    create::create_object,
    facet::Facet,
    metadata,
    modify::{Proposal, Reads},
    scale,
    versions::OtherVersions,
};
use crate::{
    Resource,
    catalog::{Schema, conversion, decode},
    clock,
    contract::{FieldValidation, PatchBody, WriteOptions, Written},
    limits,
    storage::with_nulls,
    tree::{copy, set, take},
};

/// See [`crate::Registry::patch`].
pub(crate) async fn patch(call: Call<'_>, mut body: PatchBody) -> Result<Written, Status> {
    let Call { core, target, options, .. } = call;
    let row = core.row_for_write(&target.scope).await?;
    let facet = Facet::of(&row, &target.subresource)?;
    row.require_verb("patch")?;
    check_scope(&row, &target.scope.namespace, true)?;
    if row.is_custom() && matches!(body, PatchBody::Strategic(_)) {
        return Err(unsupported_format());
    }
    let (kind, schema, versions) = (facet.kind(&row), facet.schema(&row), OtherVersions::new(core, &row));
    let mut patcher =
        Patcher { core, row: &row, target, options, facet, kind, schema, versions, manifest: None };
    // A new object starts with some fields that the apply does not own, such as the status of a Node.
    let mut initial = Vec::new();
    if let PatchBody::Apply { object, .. } = &mut body {
        decode::check_applied(&patcher.kind, patcher.schema.as_ref(), object)?;
        metadata::identify(&row, target, object)?;
        if facet == Facet::Main {
            let fields =
                row.unowned_fields().filter(|field| *field != "status" || row.strategy.creates_with_status());
            initial.extend(fields.filter_map(|field| Some((field, object.get(field)?.clone()))));
        }
        patcher.manifest = (options.field_manager == apply::KUBECTL).then(|| object.clone());
        facet.restrict_applied(&row, object);
        if options.field_manager.is_empty() {
            return Err(Status::failure(
                Reason::Invalid,
                "PatchOptions.meta.k8s.io \"\" is invalid: fieldManager: Required value: is required for apply patch",
            ));
        }
    }
    let modify = call.modify(&row, facet);
    let reads = reads(&body);
    for _ in 0..limits::CREATE_ON_UPDATE_ATTEMPTS_MAX {
        let written = loop {
            let outcome = modify.run_reading(reads, |old| patcher.change(old, &body)).await;
            if outcome.is_ok() || !patcher.versions.call_webhook().await? {
                break outcome?;
            }
        };
        if let Some(written) = written {
            return Ok(written);
        }
        let (PatchBody::Apply { object, force }, Facet::Main) = (&body, facet) else {
            return Err(Status::not_found(&row.group_resource(), &target.name));
        };
        // Controllers include the UID so that they do not recreate an object that has been deleted.
        let uid = meta::uid(object);
        if !uid.is_empty() {
            let why = format!(
                "uid mismatch: the provided object specified UID {uid}, and no existing object was found"
            );
            return Err(Status::conflict(&row.group_resource(), &target.name, &why));
        }
        let mut object = patcher.applied(patcher.schema.as_ref(), None, object, *force)?;
        for (field, value) in &initial {
            set(&mut object, &[field], value.clone());
        }
        decode::check(&patcher.kind, patcher.schema.as_ref(), &mut object, FieldValidation::Ignore)?;
        decode::to_stored(&row, &mut object);
        match create_object(call, &row, object, Vec::new(), true).await {
            // The object was created concurrently, so retry as an update.
            Err(status) if status.is(Reason::AlreadyExists) => {}
            created => return created,
        }
    }
    Err(Status::modified(&row.group_resource(), &target.name))
}

/// Returns the parts of the object that a patch needs parsed. A status patch cannot change the spec, but any
/// spec changes it contains are still type-checked.
fn reads(body: &PatchBody) -> Reads {
    let (PatchBody::Merge(Value::Object(patch)) | PatchBody::Strategic(Value::Object(patch))) = body else {
        return Reads::Everything;
    };
    let ignores_spec =
        patch.keys().all(|key| matches!(key.as_str(), "apiVersion" | "kind" | "metadata" | "status"));
    // Labels can default to those of a pod template.
    let has_labels = patch.get("metadata").is_some_and(|metadata| metadata.get("labels").is_some());
    if ignores_spec && !has_labels { Reads::Facet } else { Reads::Spec }
}

/// Returns the 422 error for a patch that produces a wrong type or unknown fields. `bad_value` is the patch
/// or its result.
fn invalid_patch(bad_value: String, why: &str) -> Status {
    Status::invalid("", "", "", vec![Cause::invalid("patch", &Value::String(bad_value), why)])
}

/// Returns the 415 error for a strategic merge patch of a kind without merge strategies.
fn unsupported_format() -> Status {
    let message = "the body of the request was in an unknown format - accepted media types include: \
        application/json-patch+json, application/merge-patch+json, application/apply-patch+yaml";
    Status::failure(Reason::UnsupportedMediaType, message)
}

struct Patcher<'a> {
    core: &'a Core,
    row: &'a Resource,
    target: &'a Target,
    options: &'a WriteOptions,
    facet: Facet,
    kind: GroupVersionKind,
    schema: Option<Schema>,
    versions: OtherVersions<'a>,
    /// All that kubectl applies, including the parts that this request cannot write.
    manifest: Option<Value>,
}

impl Patcher<'_> {
    /// Applies the patch to the stored object.
    fn change(&self, old: &Value, body: &PatchBody) -> Result<Proposal, Status> {
        let mut view = Cow::Borrowed(old);
        if self.row.is_converted() && !self.row.is_custom() || self.facet == Facet::Scale {
            let mut served = old.clone();
            conversion::to_served(self.row, &mut served);
            view = Cow::Owned(self.facet.view(self.row, served));
        }
        if let (PatchBody::Json(_), Some(schema)) = (body, &self.schema) {
            // JSON patch paths must exist, and clients rely on fields that upstream always serializes, such
            // as an empty `status`.
            schema::apply_defaults(schema.table(), schema.ty, view.to_mut());
            if !self.row.is_custom() {
                view = Cow::Owned(with_nulls(&view).map_err(Status::internal)?);
            }
        }
        let mut patched = self.apply_patch(&view, body)?;
        if self.facet == Facet::Scale
            && patched["spec"].get("replicas").is_none()
            && let Some(path) = scale::missing_replicas(self.row, old)
        {
            return Err(Status::bad_request(format!("the spec replicas field {path:?} cannot be empty")));
        }
        metadata::keep_managers_reset(self.row, &mut patched);
        let restore_claims_reset = metadata::claims_reset(self.row, self.facet, &patched);
        let applied = matches!(body, PatchBody::Apply { .. });
        let warnings = if applied {
            decode::check(&self.kind, self.schema.as_ref(), &mut patched, FieldValidation::Ignore)?
        } else {
            let refuse = |why: TypeError| match (body, self.apply_patch(&view, body)) {
                (PatchBody::Strategic(patch), _) => {
                    invalid_patch(patch::strategic::format_go(patch), &why.restoring)
                }
                (_, Ok(patched)) => invalid_patch(patched.to_string(), &why.message),
                (_, Err(status)) => status,
            };
            decode::check_patched(&self.kind, self.schema.as_ref(), &mut patched, self.options, refuse)?
        };
        restore_claims_reset(&mut patched);
        warnings.iter().for_each(|warning| self.options.warn(warning));
        if meta::name(&patched).is_empty() {
            let name = &self.target.name;
            return Err(Status::bad_request(format!(
                "the name of the object ({name} based on URL) was undeterminable: name must be provided"
            )));
        }
        metadata::identify(self.row, self.target, &mut patched)?;
        self.facet.to_stored(self.row, &mut patched);
        // Only a server-side apply changes `managedFields` through a subresource.
        let owners = match (body, self.facet) {
            (PatchBody::Apply { object, force }, Facet::Scale) => {
                let mut parent = self.scaled_parent(old, object, *force)?;
                copy(&scale::of(self.row, &parent), &mut patched, &["spec"]);
                take(&mut parent, &["metadata", "managedFields"])
            }
            (PatchBody::Apply { .. }, facet) if facet != Facet::Main => {
                take(&mut patched, &["metadata", "managedFields"])
            }
            _ => None,
        };
        let mut object = self.facet.merge(self.row, old, patched)?;
        if let Some(owners) = owners {
            set(&mut object, &["metadata", "managedFields"], owners);
        }
        Ok(Proposal { object, warnings, applied })
    }

    /// Applies the replica count of a `Scale` to its parent, which records the owners of that field. The count
    /// is removed if its only owner omits it.
    fn scaled_parent(&self, old: &Value, applied: &Value, force: bool) -> Result<Value, Status> {
        let mut parent = json!({"apiVersion": self.row.api_version(), "kind": self.row.kind});
        if let Some(replicas) = applied.pointer("/spec/replicas") {
            scale::set_replicas(self.row, &mut parent, replicas.clone());
        }
        let mut live = old.clone();
        scale::assign_unowned(self.core, self.row, &mut live);
        self.applied(self.row.schema.as_ref(), Some(&live), &parent, force)
    }

    fn apply_patch(&self, view: &Value, body: &PatchBody) -> Result<Value, Status> {
        match body {
            PatchBody::Json(patch) => patch::json(view, patch),
            PatchBody::Merge(patch) => patch::merge(view, patch),
            PatchBody::Strategic(patch) => {
                let schema = self.schema.as_ref().ok_or_else(unsupported_format)?;
                let mut patched = patch::strategic::apply(schema.table(), schema.ty, view, patch)?;
                // Upstream ignores `apiVersion` and `kind` in this type of patch. For example, Ansible
                // patches the `scale` subresource with `kind: Deployment`.
                for field in ["apiVersion", "kind"] {
                    copy(view, &mut patched, &[field]);
                }
                Ok(patched)
            }
            // A `Scale` has no owners of its own, so only its parent can report a conflict.
            PatchBody::Apply { object, force } => {
                let mut live = Cow::Borrowed(view);
                // An apply gives all fields of an untracked object an owner, so hide those of other facets.
                if view["metadata"].get("managedFields").is_none() {
                    self.facet.restrict_applied(self.row, live.to_mut());
                }
                self.applied(self.schema.as_ref(), Some(&*live), object, *force || self.facet == Facet::Scale)
            }
        }
    }

    fn applied(
        &self,
        schema: Option<&Schema>,
        live: Option<&Value>,
        object: &Value,
        force: bool,
    ) -> Result<Value, Status> {
        let schema =
            schema.ok_or_else(|| Status::internal("server-side apply requires a schema for this kind"))?;
        let now = clock::now();
        let api_version = self.row.api_version();
        let manager = apply::Manager {
            name: &self.options.field_manager,
            api_version: &api_version,
            subresource: &self.target.subresource,
            time: &now,
            versions: Some(&self.versions),
        };
        let mut merged = apply::apply(schema.table(), schema.ty, live, object, &manager, force)?;
        if let Some(manifest) = &self.manifest {
            apply::update_last_applied(&mut merged, manifest);
        }
        Ok(merged)
    }
}
