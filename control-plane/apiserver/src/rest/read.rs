//! The REST get and list verbs.

use registry::{Resource, past::Unreadable};

use super::{Handler, components, list, metrics, object, options};
use crate::{
    context::Context,
    deadline::retry_read,
    inflight,
    reply::{self, Reply},
    resource_metrics,
};

/// Reads one object or subresource.
pub async fn get(handler: &Handler, context: &Context, row: &Resource) -> Reply {
    let wanted = object::negotiate_representation(context, row)?;
    if row.location.is_none() {
        return match row.group.as_str() {
            resource_metrics::GROUP => metrics::get(&handler.resource_metrics, context, row, wanted).await,
            _ => components::get(context, row, wanted).await,
        };
    }
    let version = context.query.get("resourceVersion").unwrap_or_default();
    let target = context.what.target();
    let json = retry_read(context, || context.registry.get(&target, version)).await?;
    handler.authorizer.confirm_get(&context.requester, &context.what).await?;
    object::respond(context, row, wanted, 200, json)
}

/// Lists a collection. Unreadable objects are skipped with a warning.
pub async fn list(handler: &Handler, context: &Context, row: &Resource) -> Reply {
    let wanted = object::negotiate_representation(context, row)?;
    let options = options::list(&context.query)?;
    if row.location.is_none() {
        return match row.group.as_str() {
            resource_metrics::GROUP => metrics::list(&handler.resource_metrics, context, row, wanted).await,
            _ => components::list(context, row, wanted).await,
        };
    }
    let scope = context.what.scope();
    let converter = inflight::converter(&context.registry, &scope);
    let reading = handler.inflight.enter_list(&context.requester, &options, converter).await?;
    let (listed, left_out) = retry_read(context, || context.registry.list_past(&scope, &options)).await?;
    let memory = handler.inflight.hold_list(&context.requester, inflight::unshared_bytes(&listed.items))?;
    drop(reading);
    let mut response = list::respond(context, row, wanted, listed).await?;
    if let Some(memory) = memory {
        response = reply::holding(response, memory);
    }
    let warning = |one: &Unreadable| format!("{} {:?} is left out: {}", row.kind, one.name, one.why);
    reply::warn(&mut response, &left_out.iter().map(warning).collect::<Vec<_>>());
    Ok(response)
}
