//! `metrics.k8s.io` over HTTP.

use registry::{Listed, Resource};

use super::{list, negotiate::Representation, object};
use crate::{
    context::Context,
    reply::Reply,
    resource_metrics::{self, ResourceMetrics},
};

/// Returns the metrics of one node or pod.
pub(super) async fn get(
    metrics: &ResourceMetrics,
    context: &Context,
    row: &Resource,
    wanted: Representation,
) -> Reply {
    let found = resource_metrics::get_metrics(metrics, &context.what).await?;
    object::respond(context, row, wanted, 200, found.json.bytes())
}

/// Lists the metrics of the selected nodes or pods.
pub(super) async fn list(
    metrics: &ResourceMetrics,
    context: &Context,
    row: &Resource,
    wanted: Representation,
) -> Reply {
    let items = resource_metrics::list_metrics(metrics, &context.what).await?;
    let listed = Listed { revision: 0, continue_token: String::new(), remaining: None, items };
    list::respond(context, row, wanted, listed).await
}
