//! Create: POST of an object, and creation through PUT or apply.

use api::{Reason, Status, meta, objects::Target, pointer::Pointer as _};
use serde_json::Value;

use super::{Call, binding, commit::Write, core::check_scope, eviction, metadata, registration};
use crate::{
    Resource,
    admission::{Operation, Warnings},
    catalog::{Action, WriteRule, decode},
    clock,
    contract::{Encoded, Written},
    limits,
    storage::Outcome,
    strategy::{NameRule, rules::text},
    tree::{Unparsed, set, take},
};

/// See [`crate::Registry::create`].
pub(crate) async fn create(call: Call<'_>, mut body: Value) -> Result<Written, Status> {
    let Call { core, caller, target, options } = call;
    let row = core.row_for_write(&target.scope).await?;
    match row.action(&target.subresource) {
        Some(Action::Bind) => return binding::bind(call, body).await,
        Some(Action::Evict) => return eviction::evict(call, body).await,
        None if target.subresource.is_empty() => row.require_verb("create")?,
        None => return Err(Status::method_not_allowed(&row.group_resource(), "create")),
    }
    check_scope(&row, &target.scope.namespace, false)?;
    if row.namespaced && target.scope.namespace.is_empty() {
        return Err(Status::bad_request("an empty namespace may not be set during creation"));
    }
    let mut warnings = decode::check(&row.gvk(), row.schema.as_ref(), &mut body, options.field_validation)?;
    metadata::identify(&row, target, &mut body)?;
    warnings.extend(metadata::drop_repeated_owners(&mut body, false));
    warnings.iter().for_each(|warning| options.warn(warning));
    decode::to_stored(&row, &mut body);
    let is_node = api::identity::node_of(&caller.user, &caller.groups).is_some();
    let registers = (is_node && row.has(WriteRule::Registration)).then(|| body.clone());
    match (create_object(call, &row, body, warnings, false).await, registers) {
        (Err(exists), Some(node)) if exists.is(Reason::AlreadyExists) => {
            Box::pin(registration::take_over(call, &node, exists)).await
        }
        (created, _) => created,
    }
}

/// Creates an object that is already defaulted and in its storage version.
pub(super) async fn create_object(
    call: Call<'_>,
    row: &Resource,
    mut object: Value,
    mut warnings: Vec<String>,
    applied: bool,
) -> Result<Written, Status> {
    let Call { target, options, .. } = call;
    if row.strategy.is_definition_terminating() {
        let why = "create not allowed while custom resource definition is terminating";
        return Err(Status::forbidden(&row.group_resource(), meta::name(&object), why));
    }
    // A create must not set a resource version, but report that error late. Upstream checks this in the
    // storage layer, so admission errors take precedence and a dry run succeeds.
    let has_version = !applied
        && !options.dry_run
        && meta::resource_version(&object).parse::<u64>().is_ok_and(|version| version != 0);
    let now = clock::now();
    metadata::clear_system_fields(&mut object);
    let ignores_status = row.has_status() && !row.strategy.creates_with_status();
    let has_default_labels = metadata::default_labels(row, &mut object);
    let prefix = object.at("/metadata/generateName").and_then(Value::as_str).filter(|text| !text.is_empty());
    let has_prefix = prefix.is_some();
    let prefix = prefix.filter(|_| meta::name(&object).is_empty()).map(str::to_owned);
    let submitted_name = meta::name(&object).to_owned();
    let attempts = if prefix.is_some() || row.strategy.claims().is_some() || options.fence.is_some() {
        limits::CLAIM_ATTEMPTS_MAX
    } else {
        1
    };
    let mut collisions = 0;
    // Keep the object serialized for retries. They are rare, and serializing is much cheaper than cloning the
    // parsed value.
    let for_retry =
        if attempts > 1 { serde_json::to_vec(&object).map_err(Status::internal)? } else { Vec::new() };
    for attempt in 0..attempts {
        let mut draft: Value = match attempt {
            0 => object.take(),
            _ => api::json::from_slice(&for_retry).map_err(Status::internal)?,
        };
        let name = prefix.as_deref().unwrap_or_else(|| meta::name(&draft)).to_owned();
        let target = Target { name, ..target.clone() };
        let admission_warnings = Warnings::default();
        let write = call.write(row, &now, &admission_warnings);
        let write = Write { target: &target, submitted_name: &submitted_name, applied, ..write };
        let is_plain = !applied && draft.at("/metadata/managedFields").is_none();
        let mut apart = (is_plain && write.can_split(Operation::Create).await?).then(Unparsed::default);
        // Mutating admission sees the submitted status, although it is never owned and usually not stored.
        let unowned: Vec<_> =
            row.unowned_fields().filter_map(|field| Some((field, take(&mut draft, &[field])?))).collect();
        write.track(None, &mut draft, apart.as_mut()).await?;
        for (field, value) in unowned {
            set(&mut draft, &[field], value);
        }
        let mut mutated = write.mutate(Operation::Create, None, draft).await?;
        if ignores_status {
            take(mutated.object_mut(), &["status"]);
        }
        mutated.unparsed = apart.unwrap_or_default();
        // Admission may rename the object, unless the request was authorized for the name in its URL.
        metadata::identify(row, call.target, mutated.object_mut())?;
        let final_prefix = text(mutated.object(), "/metadata/generateName");
        if meta::name(mutated.object()).is_empty() && !final_prefix.is_empty() {
            let name = generate_name(row.strategy.name_rule(), final_prefix);
            set(mutated.object_mut(), &["metadata", "name"], name);
        }
        metadata::begin(row, &now, mutated.object_mut());
        let target = Target { name: meta::name(mutated.object()).to_owned(), ..target.clone() };
        let submitted_name = if submitted_name.is_empty() { &target.name } else { &submitted_name };
        let write = Write { target: &target, submitted_name, ..write };
        let draft = mutated.object_mut();
        // Unless admission changed them, default labels also include those that the strategy generates.
        if has_default_labels && row.strategy.default_labels(draft) == draft.at("/metadata/labels") {
            take(draft, &["metadata", "labels"]);
        }
        write.prepare_create(draft);
        metadata::default_labels(row, draft);
        write.guard(None, mutated.object()).await?;
        write.validate(None, &mut mutated)?;
        if has_version {
            write.admit_validating(None, mutated).await?;
            return Err(Status::bad_request("resourceVersion should not be set on objects to be created"));
        }
        if attempt == 0 {
            warnings.extend(row.strategy.warnings(None, mutated.object()));
            warnings.iter().for_each(|warning| options.warn(warning));
        }
        match write.put(None, 0, mutated, attempt > 0).await? {
            Outcome::Done { revision, stored } => {
                warnings.extend(admission_warnings.take());
                let json = write.response_body(&stored, revision).await?;
                return Ok(Written { json, warnings, created: true });
            }
            Outcome::Conflict(_) if prefix.is_some() && collisions < limits::GENERATE_NAME_ATTEMPTS => {
                collisions += 1
            }
            Outcome::Conflict(found) => {
                let found = found.and_then(|kv| call.core.cache_on_demand(row).ok()?.object(&kv));
                return Err(already_exists(row, &target.name, found.as_deref(), has_prefix));
            }
            Outcome::SideConflict => {}
        }
    }
    Err(Status::modified(&row.group_resource(), &target.name))
}

/// Returns the error for a name that is taken. Clients look for the prefix to decide whether to wait.
fn already_exists(row: &Resource, name: &str, found: Option<&Encoded>, has_prefix: bool) -> Status {
    let mut status = Status::already_exists(&row.group_resource(), name);
    // With `generateName`, another attempt may choose a free name.
    if has_prefix {
        status.details.get_or_insert_default().retry_after_seconds = Some(1);
    }
    if found.and_then(|found| found.tree().ok()).is_some_and(|found| meta::is_terminating(&found)) {
        status.message.insert_str(0, "object is being deleted: ");
    }
    status
}

/// Appends a random suffix, truncating the prefix so that the name fits in 63 characters, as upstream.
/// An IP address gets no suffix, which would make it invalid.
fn generate_name(rule: NameRule, prefix: &str) -> String {
    const PREFIX_MAX: usize = 58;
    if rule == NameRule::Address {
        return prefix.to_owned();
    }
    format!("{}{}", &prefix[..prefix.ceil_char_boundary(PREFIX_MAX)], clock::name_suffix())
}
