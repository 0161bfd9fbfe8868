//! The availability check of APIServices.
//!
//! Whether extension servers answer: the condition `Available` of APIServices, and what they say they serve
//! (kube-aggregator `pkg/controllers/status`).

use std::{collections::BTreeMap, sync::Arc};

use api::{Status, objects::Target};
use futures::{StreamExt as _, stream};
use prometheus_text::{Format, Kind, Page};
use registry::{Caller, WriteOptions, bootstrap};
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use super::{
    Aggregator, Backend, DiscoveryResult, Served, YIELDED, api_services, identity, is_available, openapi,
    proxy, read,
};
use crate::{
    authn::Identity,
    limits,
    webhook::{Endpoints, ResolveError, ServiceResolver as _},
};

fn caller() -> Caller {
    Caller::new("system:kube-aggregator", &["system:masters"])
}

/// The user that fetches discovery from extension servers.
pub(super) fn own_identity() -> Identity {
    Identity { caller: caller() }
}

/// Asks every extension server from time to time, until shutdown. `client_ca`: the CAs whose client certificates this server trusts.
pub async fn follow(aggregator: Arc<Aggregator>, client_ca: crate::Pem, shutdown: CancellationToken) {
    let work = async {
        let (mut shown_since, mut published) = (jiff::Timestamp::now(), String::new());
        loop {
            let trusted = client_ca.read().unwrap_or_else(|_| published.clone());
            // By the wall clock, as the certificate's dates are: it may have been corrected since.
            let age = jiff::Timestamp::now().duration_since(shown_since);
            let is_old = age.is_negative() || age.unsigned_abs() > limits::FRONT_PROXY_AGE_MAX;
            if is_old || trusted != published || aggregator.identity.load().is_none() {
                match identity::take_up(&aggregator.registry, &caller(), &trusted).await {
                    Ok(identity) => {
                        aggregator.identity.store(Arc::new(Some(identity)));
                        aggregator.clients.forget();
                        (shown_since, published) = (jiff::Timestamp::now(), trusted);
                    }
                    Err(why) => tracing::debug!(%why, "no certificate for extension servers yet"),
                }
            }
            let mut seen = revisions(&aggregator);
            restore(&aggregator).await;
            let are_well = look(&aggregator, &mut seen).await;
            let period = if are_well { limits::AVAILABILITY_PERIOD } else { limits::AVAILABILITY_RETRY };
            // Who registers an extension server waits for the condition.
            let changed = changed(&aggregator, &seen);
            let _elapsed = tokio::time::timeout(period, changed).await;
        }
    };
    shutdown.run_until_cancelled(work).await;
}

/// Who uninstalls an extension server deletes its APIService. If this server serves the same group, it does so again from then on, and says so.
async fn restore(aggregator: &Aggregator) {
    let restored = bootstrap::restore_api_services(&aggregator.registry, YIELDED).await;
    if let Err(why) = restored {
        tracing::debug!(group = YIELDED, %why, "an APIService was not made anew");
    }
}

/// The revision of each APIService, by its name.
type Revisions = BTreeMap<String, i64>;

fn revisions(aggregator: &Aggregator) -> Revisions {
    let all = aggregator.registry.cached(&api_services());
    all.iter().flat_map(|all| all.iter()).map(|one| (one.name.clone(), one.revision)).collect()
}

async fn changed(aggregator: &Aggregator, seen: &Revisions) {
    loop {
        let all = aggregator.registry.cached(&api_services());
        let mut now = all.iter().flat_map(|all| all.iter());
        let is_changed = all.as_ref().map_or(0, registry::Snapshot::len) != seen.len()
            || now.any(|one| seen.get(&one.name).is_none_or(|seen| *seen < one.revision));
        if is_changed {
            return;
        }
        tokio::time::sleep(limits::AVAILABILITY_LOOK).await;
    }
}

/// The times at which an extension server did not answer.
#[derive(Default)]
pub(super) struct Outages {
    is_unavailable: bool,
    by_reason: BTreeMap<&'static str, u32>,
}

impl Outages {
    fn note(&mut self, reason: Option<&'static str>) {
        if let Some(reason) = reason.filter(|_| !self.is_unavailable) {
            *self.by_reason.entry(reason).or_default() += 1;
        }
        self.is_unavailable = reason.is_some();
    }
}

impl Aggregator {
    /// Appends `aggregator_unavailable_apiservice` and its count.
    pub fn write_metrics(&self, text: &mut String) {
        let (all, mut page) = (self.outages.lock(), Page::new(Format::Plain));
        let help = "Whether an extension server does not answer.";
        let mut family = page.family("aggregator_unavailable_apiservice", Kind::Gauge, help);
        for (name, outages) in all.iter() {
            family.value(&[("name", name)], f64::from(u8::from(outages.is_unavailable)));
        }
        // As a counter, its family would have the gauge's name in OpenMetrics.
        let help = "How often an extension server ceased to answer.";
        let mut family = page.family("aggregator_unavailable_apiservice_total", Kind::Gauge, help);
        for (name, outages) in all.iter() {
            for (reason, count) in &outages.by_reason {
                family.value(&[("name", name), ("reason", reason)], f64::from(*count));
            }
        }
        text.push_str(&page.end());
    }
}

/// An APIService that names an extension server.
struct Registered {
    api_service: Value,
    revision: i64,
    /// Group and version.
    key: (String, String),
    backend: Backend,
}

fn registered(aggregator: &Aggregator) -> Option<Vec<Registered>> {
    let all = aggregator.registry.cached(&api_services())?;
    let registered = all.iter().filter_map(|found| {
        let api_service = serde_json::from_slice::<Value>(&found.json.bytes()).ok()?;
        let text = |field: &str| api_service["spec"][field].as_str().unwrap_or_default().to_owned();
        let (key, backend) = ((text("group"), text("version")), read(&api_service)?);
        Some(Registered { api_service, revision: found.revision, key, backend })
    });
    Some(registered.collect())
}

/// Asks all, and says in their APIServices what came of it; these writes count as `seen`. Whether all answer.
async fn look(aggregator: &Aggregator, seen: &mut Revisions) -> bool {
    let Some(all) = registered(aggregator) else { return false };
    aggregator.asked.lock().retain(|key, _| all.iter().any(|one| one.key == *key));
    let name = |one: &Registered| api::meta::name(&one.api_service).to_owned();
    aggregator.outages.lock().retain(|known, _| all.iter().any(|one| name(one) == *known));
    let look_at = |one: Registered| async move {
        // Discovery has the answer before anybody reads the condition.
        let learned = learn(aggregator, &one).await;
        let reason = learned.as_ref().err().map(|(reason, _)| *reason);
        aggregator.outages.lock().entry(name(&one)).or_default().note(reason);
        let written = match &learned {
            Ok(()) => tell(aggregator, one.api_service, "True", "Passed", "all checks passed").await,
            Err((reason, why)) => tell(aggregator, one.api_service, "False", reason, why).await,
        };
        (learned.is_ok(), written)
    };
    let outcomes: Vec<_> =
        stream::iter(all).map(look_at).buffer_unordered(limits::AVAILABILITY_PARALLEL).collect().await;
    let are_well = outcomes.iter().all(|(is_well, _)| *is_well);
    seen.extend(outcomes.into_iter().filter_map(|(_, written)| written));
    are_well
}

/// Asks now those that another server has found available and this one has not asked since: a client that has read the condition expects the
/// group in discovery, on every server.
pub async fn catch_up(aggregator: &Aggregator) {
    let mut unknown = registered(aggregator).unwrap_or_default();
    unknown.retain(|one| {
        let is_known = |asked: &DiscoveryResult| asked.served.is_some() || asked.revision >= one.revision;
        is_available(&one.api_service) && !aggregator.asked.lock().get(&one.key).is_some_and(is_known)
    });
    let ask = |one: Registered| async move { _ = learn(aggregator, &one).await };
    stream::iter(unknown).for_each_concurrent(limits::AVAILABILITY_PARALLEL, ask).await;
}

/// Asks one what it serves, and keeps the outcome.
async fn learn(aggregator: &Aggregator, one: &Registered) -> Result<(), (&'static str, String)> {
    let (group, version) = &one.key;
    let (served, outcome) = match ask(aggregator, &one.backend, &format!("/apis/{group}/{version}")).await {
        Ok(resources) => {
            let openapi_v3 = openapi::v3_hash(aggregator, &one.backend, group, version).await;
            (Some(Served { resources: Arc::new(resources), openapi_v3 }), Ok(()))
        }
        Err(why) => (None, Err(why)),
    };
    aggregator.asked.lock().insert(one.key.clone(), DiscoveryResult { revision: one.revision, served });
    outcome
}

/// What an extension server says it serves, or why it cannot be asked.
async fn ask(
    aggregator: &Aggregator,
    backend: &Backend,
    path: &str,
) -> Result<Value, (&'static str, String)> {
    let service = &backend.service;
    let failed = |why: String| {
        let url = format!("https://{}.{}.svc:{}{path}", service.name, service.namespace, service.port);
        ("FailedDiscoveryCheck", format!("failing or missing response from {url}: {why}"))
    };
    let place = format!("service/{} in {:?}", service.name, service.namespace);
    let unresolved = |why| match why {
        ResolveError::NotFound(_) => ("ServiceNotFound", format!("{place} is not present")),
        ResolveError::NoPort { port, .. } => {
            ("ServicePortError", format!("{place} is not listening on port {port}"))
        }
        ResolveError::NoEndpoints(_) => {
            ("MissingEndpoints", format!("endpointslices for {place} have no addresses"))
        }
        ResolveError::Read(_) | ResolveError::Decode(_) => failed(why.to_string()),
    };
    let who = own_identity();
    let work = async {
        // A connection that is still open does not tell that the Service is gone.
        Endpoints::new(aggregator.registry.downgrade()).resolve(service).await.map_err(unresolved)?;
        let response = proxy::read(aggregator, &who, backend, path, limits::DISCOVERY_BYTES_MAX).await;
        let (code, body) = response.map_err(failed)?;
        if !code.is_success() {
            return Err(failed(format!("bad status: {}", code.as_u16())));
        }
        serde_json::from_slice(&body).map_err(|why| failed(why.to_string()))
    };
    match tokio::time::timeout(limits::AVAILABILITY_TIMEOUT, work).await {
        Ok(answer) => answer,
        Err(_) => Err(failed("context deadline exceeded".into())),
    }
}

/// Sets the condition. Gives name and revision of the APIService if it has written it.
async fn tell(
    aggregator: &Aggregator,
    mut api_service: Value,
    status: &str,
    reason: &str,
    message: &str,
) -> Option<(String, i64)> {
    let conditions =
        api_service.pointer("/status/conditions").and_then(Value::as_array).cloned().unwrap_or_default();
    let before = conditions.iter().find(|condition| condition["type"] == "Available");
    let is_told =
        before.is_some_and(|c| c["status"] == status && c["reason"] == reason && c["message"] == message);
    if is_told {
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
    // Other servers write the same; who was slower looks again in half a minute.
    let written = written
        .inspect_err(|why| tracing::debug!(name, %why, "the availability of an APIService was not written"));
    let written: Value = serde_json::from_slice(&written.ok()?.json).ok()?;
    Some((name, api::meta::resource_version(&written).parse().ok()?))
}
