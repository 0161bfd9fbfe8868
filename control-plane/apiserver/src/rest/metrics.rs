//! `metrics.k8s.io` over HTTP.

use registry::{Listed, Resource};

use super::{list, negotiate::Wanted, object};
use crate::{
    context::Context,
    reply::Reply,
    resource_metrics::{self, ResourceMetrics},
};

/// What one node or pod uses.
pub(super) async fn get(
    metrics: &ResourceMetrics,
    context: &Context,
    row: &Resource,
    wanted: Wanted,
) -> Reply {
    let found = resource_metrics::one(metrics, &context.what).await?;
    object::answer(context, row, wanted, 200, found.json.bytes())
}

/// What many use.
pub(super) async fn list(
    metrics: &ResourceMetrics,
    context: &Context,
    row: &Resource,
    wanted: Wanted,
) -> Reply {
    let items = resource_metrics::many(metrics, &context.what).await?;
    let listed = Listed { revision: 0, continue_token: String::new(), remaining: None, items };
    list::answer(context, row, wanted, listed).await
}
