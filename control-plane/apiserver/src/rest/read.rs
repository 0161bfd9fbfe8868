//! get and list.

use api::Status;
use registry::{Listed, Resource};

use super::{Handler, components, list, metrics, object, options};
use crate::{context::Context, reply::Response, resource_metrics};

/// Reads one object or subresource.
pub async fn get(handler: &Handler, context: &Context, row: &Resource) -> Result<Response, Status> {
    let wanted = object::wanted(context, row)?;
    if row.location.is_none() {
        return match row.group.as_str() {
            resource_metrics::GROUP => metrics::get(&handler.resource_metrics, context, row, wanted).await,
            _ => components::get(context, row, wanted).await,
        };
    }
    let version = context.query.get("resourceVersion").unwrap_or_default();
    let json = context.registry.get(&context.what.target(), version).await?;
    object::answer(context, row, wanted, 200, json)
}

/// Reads many.
pub async fn list(handler: &Handler, context: &Context, row: &Resource) -> Result<Response, Status> {
    let wanted = object::wanted(context, row)?;
    let options = options::list(&context.query)?;
    if row.location.is_none() {
        return match row.group.as_str() {
            resource_metrics::GROUP => metrics::list(&handler.resource_metrics, context, row, wanted).await,
            _ => components::list(context, row, wanted).await,
        };
    }
    let listed: Listed = context.registry.list(&context.what.scope(), &options).await?;
    list::answer(context, row, wanted, listed).await
}
