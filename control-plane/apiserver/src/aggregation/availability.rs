//! Availability checks for APIServices.
//!
//! Probes extension servers, sets the `Available` condition of their APIServices, and caches their discovery
//! documents (kube-aggregator `pkg/controllers/status`).

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use api::{Status, objects::Target};
use futures::{FutureExt as _, StreamExt as _, future, stream};
use prometheus_text::{Format, Kind, Page};
use registry::{Caller, Registry, WriteOptions, bootstrap};
use serde_json::{Value, json};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::{
    Aggregator, Backend, DiscoveryResult, OVERRIDABLE_GROUP, api_services, discovery, identity, is_available,
    openapi, proxy, read, registration,
};
use crate::{
    authn::Identity,
    limits,
    reply::JSON,
    webhook::{Endpoints, ResolveError, Service},
};

/// The reason of the `Available` condition if the Service has endpoints, but the request fails.
const FAILED_CHECK: &str = "FailedDiscoveryCheck";

fn caller() -> Caller {
    Caller::new("system:kube-aggregator", &["system:masters"])
}

/// The user that fetches discovery from extension servers.
pub(super) fn own_identity() -> Identity {
    Identity { caller: caller() }
}

/// Probes every extension server periodically until shutdown. `client_ca` holds the CAs that this server
/// trusts for client certificates.
pub async fn follow(aggregator: Arc<Aggregator>, client_ca: crate::Pem, shutdown: CancellationToken) {
    let work = async {
        let (mut issued_at, mut published) = (jiff::Timestamp::now(), String::new());
        let mut checks = Checks::new();
        loop {
            let trusted = client_ca.read().unwrap_or_else(|_| published.clone());
            // Measure the certificate's age with the wall clock, because its validity period is in wall-clock
            // time and the clock may have been adjusted since the certificate was issued.
            let age = jiff::Timestamp::now().duration_since(issued_at);
            let is_old = age.is_negative() || age.unsigned_abs() > limits::FRONT_PROXY_AGE_MAX;
            let is_missing = match &*aggregator.identity.load_full() {
                Some(identity) => identity::is_damaged(&aggregator.registry, identity).await,
                None => true,
            };
            if is_old || is_missing || trusted != published {
                match identity::load_or_create(&aggregator.registry, &caller(), &trusted).await {
                    Ok(identity) => {
                        aggregator.identity.store(Arc::new(Some(identity)));
                        // Drop all clients, so that new connections use the new client certificate.
                        aggregator.clients.clear();
                        (issued_at, published) = (jiff::Timestamp::now(), trusted);
                    }
                    Err(why) => tracing::debug!(%why, "no certificate for extension servers yet"),
                }
            }
            let mut seen = revisions(&aggregator);
            let (catalog, backends) =
                (aggregator.registry.catalog(), Backends::read(&aggregator.registry).await);
            restore(&aggregator).await;
            let next = probe_due(&aggregator, &backends, &mut checks).await;
            seen.extend(checks.iter().map(|(name, check)| (name.clone(), check.revision)));
            // Wake up early after a change, because a client that has just registered or started an extension
            // server is waiting for the `Available` condition.
            let changed = async {
                let registry = &aggregator.registry;
                while !has_changed(&aggregator, &seen)
                    && Arc::ptr_eq(&catalog, &registry.catalog())
                    && !backends.have_changed(registry).await
                {
                    tokio::time::sleep(limits::AVAILABILITY_POLL).await;
                }
            };
            _ = tokio::time::timeout_at(next, changed).await;
        }
    };
    shutdown.run_until_cancelled(work).await;
}

/// The last check of each extension server, by the name of its APIService.
type Checks = BTreeMap<String, Check>;

/// What a check was based on, and when the next one is due.
struct Check {
    /// The revision of the APIService, after any update of its condition.
    revision: i64,
    has_endpoint: bool,
    /// The delay before the next check, if this one failed.
    retry: Option<Duration>,
    due: Instant,
}

impl Check {
    fn is_about(&self, revision: i64, has_endpoint: bool) -> bool {
        self.revision >= revision && self.has_endpoint == has_endpoint
    }
}

/// Returns the delay after a failed check. `previous` is the last one, unless a success or a change has reset the
/// backoff.
fn next_retry(previous: Option<Duration>) -> Duration {
    previous.map_or(limits::AVAILABILITY_RETRY_MIN, |previous| (previous * 2).min(limits::AVAILABILITY_RETRY))
}

/// Maintains the local APIServices. Uninstalling an extension server that overrode a built-in group deletes the
/// group's APIService, or removes its Service.
async fn restore(aggregator: &Aggregator) {
    if let Err(why) = registration::reconcile_definitions(&aggregator.registry).await {
        tracing::debug!(%why, "failed to update the APIServices of CRDs");
    }
    for (api_service, _) in registration::unmanaged(&aggregator.registry).unwrap_or_default() {
        if read(&api_service).is_none() {
            set_condition(aggregator, api_service, "True", "Local", "Local APIServices are always available")
                .await;
        }
    }
    let restored = bootstrap::restore_api_services(&aggregator.registry, OVERRIDABLE_GROUP).await;
    if let Err(why) = restored {
        tracing::debug!(group = OVERRIDABLE_GROUP, %why, "failed to recreate the APIService");
    }
}

/// The revision of each APIService, by name.
type Revisions = BTreeMap<String, i64>;

fn revisions(aggregator: &Aggregator) -> Revisions {
    let all = aggregator.registry.cached(&api_services());
    all.iter().flat_map(|all| all.iter()).map(|one| (one.name.clone(), one.revision)).collect()
}

fn has_changed(aggregator: &Aggregator, seen: &Revisions) -> bool {
    let all = aggregator.registry.cached(&api_services());
    let mut now = all.iter().flat_map(|all| all.iter());
    all.as_ref().map_or(0, registry::Snapshot::len) != seen.len()
        || now.any(|one| seen.get(&one.name).is_none_or(|seen| *seen < one.revision))
}

/// The Services of the extension servers, and whether each had a ready endpoint.
struct Backends(Vec<(Service, bool)>);

impl Backends {
    async fn read(registry: &Registry) -> Self {
        let (endpoints, mut all) = (Endpoints::new(registry.downgrade()), Vec::new());
        for one in registered_services(registry).unwrap_or_default() {
            let is_ready = endpoints.resolve(&one.backend.service).await.is_ok();
            all.push((one.backend.service, is_ready));
        }
        Self(all)
    }

    async fn have_changed(&self, registry: &Registry) -> bool {
        for (service, was_ready) in &self.0 {
            if Endpoints::new(registry.downgrade()).resolve(service).await.is_ok() != *was_ready {
                return true;
            }
        }
        false
    }
}

/// The availability and outage counts of an extension server.
#[derive(Default)]
pub(super) struct Outages {
    is_unavailable: bool,
    by_reason: BTreeMap<&'static str, u32>,
}

impl Outages {
    fn record_outage(&mut self, reason: Option<&'static str>) {
        if let Some(reason) = reason.filter(|_| !self.is_unavailable) {
            *self.by_reason.entry(reason).or_default() += 1;
        }
        self.is_unavailable = reason.is_some();
    }
}

impl Aggregator {
    /// Appends the `aggregator_unavailable_apiservice` and `aggregator_unavailable_apiservice_total` metrics.
    pub fn write_metrics(&self, text: &mut String) {
        let (all, mut page) = (self.outages.lock(), Page::new(Format::OpenMetrics));
        let help = "Whether an extension server is unavailable.";
        let mut family = page.family("aggregator_unavailable_apiservice", Kind::Gauge, help);
        for (name, outages) in all.iter() {
            family.value(&[("name", name)], f64::from(u8::from(outages.is_unavailable)));
        }
        // Expose `aggregator_unavailable_apiservice_total` as a gauge. In OpenMetrics, a counter's family
        // name omits `_total`, so it would collide with `aggregator_unavailable_apiservice`.
        let help = "Number of times an extension server became unavailable.";
        let mut family = page.family("aggregator_unavailable_apiservice_total", Kind::Gauge, help);
        for (name, outages) in all.iter() {
            for (reason, count) in &outages.by_reason {
                family.value(&[("name", name), ("reason", reason)], f64::from(*count));
            }
        }
        text.push_str(page.end().trim_end_matches("# EOF\n"));
    }
}

/// An APIService backed by an extension server.
pub(super) struct Registered {
    pub(super) api_service: Value,
    revision: i64,
    /// Group and version.
    pub(super) key: (String, String),
    backend: Backend,
}

pub(super) fn registered_services(registry: &Registry) -> Option<Vec<Registered>> {
    let registered = registration::unmanaged(registry)?.into_iter().filter_map(|(api_service, revision)| {
        let (key, backend) = (registration::key(&api_service), read(&api_service)?);
        Some(Registered { api_service, revision, key, backend })
    });
    Some(registered.collect())
}

/// Probes the extension servers that have changed or whose check is due, and updates their APIServices. Returns
/// when the next check is due.
async fn probe_due(aggregator: &Aggregator, backends: &Backends, checks: &mut Checks) -> Instant {
    let Some(mut all) = registered_services(&aggregator.registry) else {
        return Instant::now() + limits::AVAILABILITY_RETRY_MIN;
    };
    aggregator.discovered.lock().retain(|key, _| all.iter().any(|one| one.key == *key));
    let name = |one: &Registered| api::meta::name(&one.api_service).to_owned();
    aggregator.outages.lock().retain(|known, _| all.iter().any(|one| name(one) == *known));
    let has_endpoint =
        |one: &Registered| backends.0.iter().any(|(of, is_ready)| *is_ready && *of == one.backend.service);
    checks.retain(|known, check| {
        all.iter().any(|one| name(one) == *known && check.is_about(one.revision, has_endpoint(one)))
    });
    all.retain(|one| checks.get(&name(one)).is_none_or(|check| check.due <= Instant::now()));
    let previous = &*checks;
    let probe = |one: Registered| async move {
        let (name, has_endpoint) = (name(&one), has_endpoint(&one));
        // Refresh discovery before setting the `Available` condition, so that clients that see the condition
        // also see the updated discovery data.
        let learned = refresh_discovery(aggregator, &one).await;
        let reason = learned.as_ref().err().map(|(reason, _)| *reason);
        aggregator.outages.lock().entry(name.clone()).or_default().record_outage(reason);
        let written = match &learned {
            Ok(()) => set_condition(aggregator, one.api_service, "True", "Passed", "all checks passed").await,
            Err((reason, why)) => set_condition(aggregator, one.api_service, "False", reason, why).await,
        };
        let retry = reason.map(|_| next_retry(previous.get(&name).and_then(|check| check.retry)));
        let due = Instant::now() + retry.unwrap_or(limits::AVAILABILITY_PERIOD);
        (name, Check { revision: written.unwrap_or(one.revision), has_endpoint, retry, due })
    };
    let done: Vec<_> =
        stream::iter(all).map(probe).buffer_unordered(limits::AVAILABILITY_PARALLEL).collect().await;
    checks.extend(done);
    checks.values().map(|check| check.due).fold(Instant::now() + limits::AVAILABILITY_PERIOD, Instant::min)
}

/// Probes the extension servers that another API server has marked available since this server last probed
/// them. A client that has seen the `Available` condition expects every API server to list the group in
/// discovery.
pub async fn catch_up(aggregator: &Aggregator) {
    let mut unknown = registered_services(&aggregator.registry).unwrap_or_default();
    unknown.retain(|one| {
        let is_known =
            |discovered: &DiscoveryResult| discovered.is_available || discovered.revision >= one.revision;
        is_available(&one.api_service) && !aggregator.discovered.lock().get(&one.key).is_some_and(is_known)
    });
    let fetch_discovery = |one: Registered| async move { _ = refresh_discovery(aggregator, &one).await };
    stream::iter(unknown).for_each_concurrent(limits::AVAILABILITY_PARALLEL, fetch_discovery).await;
}

/// Fetches and caches the discovery document of one extension server.
async fn refresh_discovery(aggregator: &Aggregator, one: &Registered) -> Result<(), (&'static str, String)> {
    let (group, version) = &one.key;
    let deadline = Instant::now() + limits::AVAILABILITY_TIMEOUT;
    let outcome = fetch_discovery(aggregator, &one.backend, &format!("/apis/{group}/{version}")).await;
    let list = outcome.as_ref().ok().and_then(Option::as_ref);
    let mut resources = list.and_then(discovery::from_resource_list);
    // A server's aggregated discovery takes precedence, and may be all that it publishes.
    if matches!(outcome, Ok(_) | Err((FAILED_CHECK, _))) {
        let aggregated = discovery::fetch_aggregated(aggregator, &one.backend, group, version);
        resources = tokio::time::timeout_at(deadline, aggregated).await.ok().flatten().or(resources);
    }
    let is_available = outcome.is_ok();
    let openapi_v3 =
        if is_available { openapi::v3_hash(aggregator, &one.backend, group, version).await } else { None };
    let resources = resources.map(Arc::from);
    let result = DiscoveryResult { revision: one.revision, is_available, resources, openapi_v3 };
    aggregator.discovered.lock().insert(one.key.clone(), result);
    outcome.map(drop)
}

/// Fetches an extension server's discovery document. A server is available even if the document is invalid, slow
/// or too large. On failure, returns the condition's reason and message.
async fn fetch_discovery(
    aggregator: &Aggregator,
    backend: &Backend,
    path: &str,
) -> Result<Option<Value>, (&'static str, String)> {
    let service = &backend.service;
    let failed = |why: String| {
        let url = format!("https://{}.{}.svc:{}{path}", service.name, service.namespace, service.port);
        (FAILED_CHECK, format!("failing or missing response from {url}: {why}"))
    };
    let permit = format!("service/{} in {:?}", service.name, service.namespace);
    let unresolved = |why| match why {
        ResolveError::NotFound(_) => ("ServiceNotFound", format!("{permit} is not present")),
        ResolveError::NoPort { port, .. } => {
            ("ServicePortError", format!("{permit} is not listening on port {port}"))
        }
        ResolveError::NoEndpoints { has_slices: false, .. } => {
            ("EndpointsNotFound", format!("cannot find endpointslices for {permit}"))
        }
        ResolveError::NoEndpoints { .. } => {
            ("MissingEndpoints", format!("endpointslices for {permit} have no addresses"))
        }
        ResolveError::Read(_) | ResolveError::Decode(_) => failed(why.to_string()),
    };
    let requester = own_identity();
    let work = async {
        // Resolve the Service first to check that it exists. A pooled connection would keep working after the
        // Service is deleted.
        Endpoints::new(aggregator.registry.downgrade()).resolve(service).await.map_err(unresolved)?;
        let (requester, failed) = (&requester, &failed);
        // Each new connection goes to the next endpoint, so one broken replica does not fail the check.
        let attempt = |number: u32| async move {
            tokio::time::sleep(limits::AVAILABILITY_STAGGER * number).await;
            let why = match proxy::open(aggregator, requester, backend, path, JSON).await {
                Ok(response) if response.status().is_success() => return Ok(response.into_body()),
                Ok(response) => format!("bad status: {}", response.status().as_u16()),
                Err(why) => why,
            };
            // Do not reuse a connection to a broken replica.
            aggregator.clients.remove(backend);
            Err(failed(why))
        };
        let attempts: Vec<_> =
            (0..limits::AVAILABILITY_ATTEMPTS).map(|number| attempt(number).boxed()).collect();
        future::select_ok(attempts).await.map(|(body, _)| body)
    };
    let deadline = Instant::now() + limits::AVAILABILITY_TIMEOUT;
    let body = tokio::time::timeout_at(deadline, work).await;
    let body = body.unwrap_or_else(|_| Err(failed("context deadline exceeded".into())))?;
    let json = tokio::time::timeout_at(deadline, http_client::read(body, limits::DISCOVERY_BYTES_MAX)).await;
    Ok(json.ok().and_then(|json| api::json::from_slice(&json.ok()?).ok()))
}

/// Sets the `Available` condition. Returns the new revision of the APIService if it was updated.
async fn set_condition(
    aggregator: &Aggregator,
    mut api_service: Value,
    status: &str,
    reason: &str,
    message: &str,
) -> Option<i64> {
    let conditions =
        api_service.pointer("/status/conditions").and_then(Value::as_array).cloned().unwrap_or_default();
    let before = conditions.iter().find(|condition| condition["type"] == "Available");
    let is_up_to_date =
        before.is_some_and(|c| c["status"] == status && c["reason"] == reason && c["message"] == message);
    if is_up_to_date {
        return None;
    }
    let since = match before.filter(|condition| condition["status"] == status) {
        Some(condition) => condition["lastTransitionTime"].clone(),
        None => json!(jiff::Timestamp::now().strftime("%Y-%m-%dT%H:%M:%SZ").to_string()),
    };
    let condition = json!({"type": "Available", "status": status, "reason": reason, "message": message, "lastTransitionTime": since});
    let mut conditions: Vec<Value> = conditions.into_iter().filter(|c| c["type"] != "Available").collect();
    conditions.push(condition);
    api_service["status"] = json!({ "conditions": conditions });
    let name = api::meta::name(&api_service).to_owned();
    let target = Target::new(api_services(), "", &name).subresource("status");
    let options = WriteOptions { field_manager: "kube-apiserver".into(), ..WriteOptions::default() };
    let written: Result<_, Status> =
        aggregator.registry.update(&caller(), &target, api_service, &options).await;
    // A conflict is harmless: other API servers write the same condition, and the next availability check
    // runs in 30 seconds.
    let written = written.inspect_err(
        |why| tracing::debug!(name, %why, "failed to update the availability of the APIService"),
    );
    let written: Value = api::json::from_slice(&written.ok()?.json).ok()?;
    api::meta::resource_version(&written).parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_check_is_retried_with_backoff() {
        for (previous_ms, expected_ms) in [(None, 500), (Some(500), 1000), (Some(4000), 5000)] {
            assert_eq!(next_retry(previous_ms.map(Duration::from_millis)).as_millis(), expected_ms);
        }
    }
}
