//! Update: PUT of an object or of a subresource.

use api::{Reason, Status, meta, status::Cause};
use serde_json::Value;

use super::{Call, core::check_scope, create::create_object, facet::Facet, metadata, modify::Proposal};
use crate::{
    catalog::{WriteRule, decode},
    contract::Written,
    limits,
    tree::take,
};

/// See [`crate::Registry::update`].
pub(crate) async fn update(call: Call<'_>, mut body: Value) -> Result<Written, Status> {
    let Call { core, target, options, .. } = call;
    let row = core.row_for_write(&target.scope).await?;
    let facet = Facet::of(&row, &target.subresource)?;
    row.require_verb("update")?;
    check_scope(&row, &target.scope.namespace, true)?;
    metadata::keep_managers_reset(&row, &mut body);
    let restore_claims_reset = metadata::claims_reset(&row, facet, &body);
    let mut warnings =
        decode::check(&facet.kind(&row), facet.schema(&row).as_ref(), &mut body, options.field_validation)?;
    restore_claims_reset(&mut body);
    metadata::identify(&row, target, &mut body)?;
    warnings.extend(metadata::drop_repeated_owners(&mut body, false));
    warnings.iter().for_each(|warning| options.warn(warning));
    let unconditional = matches!(meta::resource_version(&body), "" | "0");
    facet.to_stored(&row, &mut body);
    if facet == Facet::Status {
        // This subresource ignores the spec, so drop it to avoid copying it on each attempt.
        take(&mut body, &["spec"]);
    }
    let modify = call.modify(&row, facet);
    let change = |old: &Value| {
        if unconditional
            && matches!(facet, Facet::Main | Facet::Status)
            && row.has(WriteRule::ConditionalUpdate)
        {
            let cause = Cause::invalid(
                "metadata.resourceVersion",
                &Value::from(0),
                "must be specified for an update",
            );
            return Err(Status::invalid(&row.group, &row.kind, &target.name, vec![cause]));
        }
        let object = facet.merge(&row, old, body.clone())?;
        Ok(Proposal { object, warnings: warnings.clone(), applied: false })
    };
    for _ in 0..limits::CREATE_ON_UPDATE_ATTEMPTS_MAX {
        if let Some(written) = modify.run(change).await? {
            return Ok(written);
        }
        if facet != Facet::Main || !row.create_on_update() {
            return Err(Status::not_found(&row.group_resource(), &target.name));
        }
        // The UID is a precondition that a missing object fails. The resource version is not.
        if !meta::uid(&body).is_empty() {
            return Err(metadata::uid_conflict(&row, &body, ""));
        }
        let mut object = body.clone();
        take(&mut object, &["metadata", "resourceVersion"]);
        match create_object(call, &row, object, warnings.clone(), false).await {
            // The object was created concurrently, so retry as an update.
            Err(status) if status.is(Reason::AlreadyExists) => {}
            created => return created,
        }
    }
    Err(Status::modified(&row.group_resource(), &target.name))
}
