//! The effective priority and fairness configuration: seat limits per priority level, and FlowSchemas in
//! matching order.

use std::{collections::BTreeMap, sync::Arc};

use api::meta;
use http::HeaderValue;
use registry::{
    Caller,
    flow_control::{self as defaults, CATCH_ALL},
};
use serde_json::Value;

use super::{
    Shared,
    dispatcher::{LevelId, Limits},
    metrics::{Metrics, Series},
    queues::Queuing,
    schema::Schema,
    wake,
};
use crate::request::Attributes;

/// Maximum percentage of a level's nominal seats that one request may take, as upstream.
const REQUEST_PERCENT_MAX: usize = 15;

/// The active flow control configuration: all FlowSchemas that reference an existing priority level.
pub(super) struct Configuration {
    /// Sorted by matching precedence, then by name.
    routes: Vec<Arc<Route>>,
    /// The fallback for users that even the `catch-all` FlowSchema does not match, because they are in
    /// neither `system:authenticated` nor `system:unauthenticated`.
    catch_all: Arc<Route>,
}

/// A FlowSchema with its priority level.
pub(super) struct Route {
    pub(super) schema: Schema,
    pub(super) schema_name: String,
    level_name: String,
    /// `None` for an exempt priority level.
    pub(super) level: Option<LevelId>,
    /// Maximum seats for one request.
    pub(super) seats_max: usize,
    /// The UIDs of the FlowSchema and the priority level, once they are stored.
    pub(super) uids: Option<[HeaderValue; 2]>,
    pub(super) series: Series,
    pub(super) retry_delay: parking_lot::Mutex<super::retry_delay::RetryDelay>,
}

impl Configuration {
    /// Builds the configuration and applies its priority levels to the dispatcher. Default objects that have
    /// not been created yet are treated as present, so that requests from nodes do not fall back to
    /// `catch-all` in the meantime.
    pub(super) fn new(
        schemas: &[Value],
        levels: &[Value],
        concurrency_limit: usize,
        dispatcher: &Shared,
        metrics: &Metrics,
    ) -> Self {
        let (default_schemas, default_levels) = (defaults::flow_schemas(), defaults::priority_levels());
        let levels: BTreeMap<&str, &Value> =
            default_levels.iter().chain(levels).map(|one| (meta::name(one), one)).collect();
        let limits = limits(&levels, concurrency_limit);
        let (ids, dispatched) = dispatcher.lock().configure(&limits);
        wake(dispatched);
        metrics.set_limits(&limits, concurrency_limit);
        let route = |object: &Value| {
            let name = meta::name(object);
            let schema = api::json::from_tree::<Schema>(&object["spec"])
                .inspect_err(|why| tracing::warn!(name, %why, "failed to decode a FlowSchema"))
                .ok()?;
            let level_name = schema.priority_level_configuration.name.clone();
            let level = levels.get(level_name.as_str())?;
            let uid = |of: &Value| HeaderValue::from_str(meta::uid(of)).ok().filter(|uid| !uid.is_empty());
            Some(Arc::new(Route {
                level: ids.get(&level_name).copied().filter(|_| level["spec"]["type"] != "Exempt"),
                seats_max: limits.get(&level_name).map_or(1, seats_max),
                uids: uid(object).zip(uid(level)).map(<[HeaderValue; 2]>::from),
                series: metrics.series(name, &level_name),
                retry_delay: Default::default(),
                schema_name: name.to_owned(),
                level_name,
                schema,
            }))
        };
        let by_name: BTreeMap<&str, &Value> =
            default_schemas.iter().chain(schemas).map(|one| (meta::name(one), one)).collect();
        let mut routes: Vec<_> = by_name.into_values().filter_map(route).collect();
        routes.sort_by_key(|route| route.schema.matching_precedence);
        let stored = routes.iter().find(|route| route.schema_name == CATCH_ALL).cloned();
        let catch_all = stored
            .or_else(|| default_schemas.iter().find(|one| meta::name(one) == CATCH_ALL).and_then(route));
        Self {
            routes,
            catch_all: catch_all.expect("the defaults include the catch-all FlowSchema and priority level"),
        }
    }

    /// Returns the first matching FlowSchema with its priority level, or the `catch-all` one if none matches.
    pub(super) fn route(&self, requester: &Caller, what: &Attributes) -> &Arc<Route> {
        self.routes.iter().find(|route| route.schema.matches(requester, what)).unwrap_or(&self.catch_all)
    }

    /// Removes the metric series of FlowSchemas that are absent from `next`, so that they do not accumulate.
    pub(super) fn forget_metrics(&self, next: &Self, metrics: &Metrics) {
        for old in &self.routes {
            if !next
                .routes
                .iter()
                .any(|new| new.schema_name == old.schema_name && new.level_name == old.level_name)
            {
                metrics.forget(&old.schema_name, &old.level_name);
            }
        }
    }
}

/// Divides the server's seats among the priority levels in proportion to their concurrency shares.
fn limits(levels: &BTreeMap<&str, &Value>, concurrency_limit: usize) -> BTreeMap<String, Limits> {
    fn part(level: &Value) -> &Value {
        &level["spec"][if level["spec"]["type"] == "Exempt" { "exempt" } else { "limited" }]
    }
    let number = |of: &Value, field: &str| of[field].as_u64().and_then(|number| usize::try_from(number).ok());
    let shares = |level: &Value| number(part(level), "nominalConcurrencyShares").unwrap_or(0);
    let all_shares = levels.values().map(|level| shares(level)).sum::<usize>().max(1);
    let of_level = |level: &Value| {
        let nominal = concurrency_limit.saturating_mul(shares(level)).div_ceil(all_shares);
        let percent = |field| {
            number(part(level), field).map(|percent| nominal.saturating_mul(percent).saturating_add(50) / 100)
        };
        let queuing = api::json::from_tree::<Queuing>(&part(level)["limitResponse"]["queuing"]).ok();
        Limits {
            nominal,
            lendable: percent("lendablePercent").unwrap_or(0).min(nominal),
            borrowable: percent("borrowingLimitPercent"),
            queuing: queuing.filter(|queuing| (1..=queuing.queues).contains(&queuing.hand_size)),
        }
    };
    levels.iter().map(|(name, level)| ((*name).to_owned(), of_level(level))).collect()
}

/// Returns the maximum number of seats per request. The limit keeps a flow within the priority level's
/// capacity even if it runs one list request from each of its shuffle-sharded queues.
fn seats_max(limits: &Limits) -> usize {
    let hand = limits.queuing.map_or(1, |queuing| queuing.hand_size as usize);
    (limits.nominal * REQUEST_PERCENT_MAX).div_ceil(100).min(limits.nominal / hand).max(1)
}

#[cfg(test)]
mod tests {
    use http::Method;
    use serde_json::json;

    use super::*;
    use crate::{authn::Identity, query::Query, request};

    fn classify(schemas: &[Value], user: &str, group: &str, line: &str) -> String {
        let metrics = crate::metrics::Metrics::new().flow_control;
        let configuration = Configuration::new(schemas, &[], 600, &Shared::default(), &metrics);
        let (method, path) = line.split_once(' ').unwrap();
        let what = request::parse(&method.parse::<Method>().unwrap(), path, &Query::default()).unwrap();
        let route = configuration.route(&Identity::new(user, &[group]).caller, &what);
        format!("{} {}", route.schema_name, route.level_name)
    }

    #[test]
    fn default_schemas_assign_upstream_priority_levels() {
        let lease = "PUT /apis/coordination.k8s.io/v1/namespaces/n/leases/l";
        let accounts = "system:serviceaccounts";
        for (user, group, line, expected) in [
            ("root", "system:masters", "GET /api/v1/pods", "exempt exempt"),
            ("ann", "dev", "GET /readyz/ping", "probes exempt"),
            ("ann", "dev", "GET /readyzz", "global-default global-default"),
            ("system:kube-scheduler", "x", lease, "system-leader-election leader-election"),
            ("system:kube-scheduler", "x", "GET /api/v1/pods", "kube-scheduler workload-high"),
            ("system:node:n", "system:nodes", lease, "system-node-high node-high"),
            ("system:node:n", "system:nodes", "PATCH /api/v1/nodes/n/status", "system-node-high node-high"),
            ("system:node:n", "system:nodes", "GET /api/v1/nodes/n/proxy", "system-nodes system"),
            (
                "system:serviceaccount:kube-system:a",
                accounts,
                "GET /apis",
                "kube-system-service-accounts workload-high",
            ),
            ("system:serviceaccount:kube-system2:a", accounts, lease, "service-accounts workload-low"),
        ] {
            assert_eq!(classify(&[], user, group, line), expected, "{user} {line}");
        }
    }

    #[test]
    fn schemas_sort_by_precedence_then_name_and_dangling_ones_are_skipped() {
        let schema = |name: &str, precedence: u32, level: &str| {
            json!({"metadata": {"name": name}, "spec": {"matchingPrecedence": precedence,
                "priorityLevelConfiguration": {"name": level},
                "rules": [{"subjects": [{"kind": "User", "user": {"name": "ann"}}], "resourceRules": [
                    {"verbs": ["list"], "apiGroups": [""], "resources": ["pods"], "namespaces": ["*"]}]}]}})
        };
        let all = [
            schema("c", 20, "system"),
            schema("b", 20, "system"),
            schema("a", 30, "system"),
            schema("d", 10, "none"),
        ];
        assert_eq!(classify(&all, "ann", "dev", "GET /api/v1/namespaces/n/pods"), "b system");
        assert_eq!(classify(&all, "ann", "dev", "GET /api/v1/pods"), "global-default global-default");
    }

    #[test]
    fn seats_are_divided_as_kubernetes_divides_them() {
        let levels = defaults::priority_levels();
        let limits = limits(&levels.iter().map(|level| (meta::name(level), level)).collect(), 600);
        let of = |name: &str| (limits[name].nominal, limits[name].lendable, seats_max(&limits[name]));
        assert_eq!(
            [of("catch-all"), of("global-default"), of("workload-low")],
            [(13, 0, 2), (49, 25, 8), (245, 221, 37)]
        );
    }
}
