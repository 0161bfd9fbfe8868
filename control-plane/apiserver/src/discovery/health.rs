//! The health endpoints `/healthz`, `/livez` and `/readyz`, which need no authentication. `/metrics/slis`
//! exposes the same checks as metrics.

use std::{sync::atomic::Ordering, time::Duration};

use api::Health;
use prometheus_text::{Format, Kind, Page};

use super::Handler;
use crate::{
    context::Context,
    readiness::Readiness,
    reply::{self, Response},
    request::Attributes,
};

/// Placeholder shown instead of the reason for a failed check.
const WITHHELD: &str = "reason withheld";

/// How long a readiness check may take before it counts as failed.
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);

/// The names of kube-apiserver's startup checks, which probes may request or exclude. In Kontiki,
/// these checks pass once the RBAC policy and the CustomResourceDefinitions are loaded.
const START_CHECKS: [&str; 27] = [
    "poststarthook/aggregator-reload-proxy-client-cert",
    "poststarthook/apiservice-discovery-controller",
    "poststarthook/apiservice-openapiv3-controller",
    "poststarthook/start-kube-apiserver-identity-lease-controller",
    "poststarthook/start-kube-apiserver-identity-lease-garbage-collector",
    "poststarthook/start-kubernetes-service-cidr-controller",
    "poststarthook/start-legacy-token-tracking-controller",
    "poststarthook/start-apiserver-admission-initializer",
    "poststarthook/generic-apiserver-start-informers",
    "poststarthook/storage-readiness",
    "poststarthook/start-apiextensions-informers",
    "poststarthook/start-apiextensions-controllers",
    "poststarthook/crd-informer-synced",
    "poststarthook/start-cluster-authentication-info-controller",
    "poststarthook/start-service-ip-repair-controllers",
    "poststarthook/start-kube-aggregator-informers",
    "poststarthook/apiservice-status-local-available-controller",
    "poststarthook/apiservice-status-remote-available-controller",
    "poststarthook/apiservice-registration-controller",
    "poststarthook/kube-apiserver-autoregistration",
    "autoregister-completion",
    "poststarthook/apiservice-openapi-controller",
    "poststarthook/priority-and-fairness-config-consumer",
    "poststarthook/priority-and-fairness-config-producer",
    "poststarthook/priority-and-fairness-filter",
    "poststarthook/storage-object-count-tracker-hook",
    "poststarthook/peer-endpoint-reconciler-controller",
];

/// The startup checks that also wait until the default objects exist.
const DEFAULTS_CHECKS: [&str; 4] = [
    "poststarthook/start-system-namespaces-controller",
    "poststarthook/rbac/bootstrap-roles",
    "poststarthook/scheduling/bootstrap-system-priority-classes",
    "poststarthook/bootstrap-controller",
];

/// Serves all checks of a health endpoint, or a single named check.
pub async fn serve(server: &Readiness, context: &Context) -> Response {
    let path = context.what.path.trim_end_matches('/').trim_start_matches('/');
    let (endpoint, single) = path.split_once('/').unwrap_or((path, ""));
    let verbose = context.query.get("verbose").is_some();
    // Liveness probes time out after one second, so they must not wait for the store.
    if endpoint == "livez" && matches!(single, "" | "ping") && !verbose {
        return ok_response(jiff::Timestamp::now());
    }
    let mut checks = checks(server, endpoint).await;
    if !single.is_empty() {
        checks.retain(|(name, _)| *name == single);
        if checks.is_empty() {
            return reply::text(404, "404 page not found\n");
        }
    } else if endpoint == "livez" {
        // Omit failed checks from the liveness result, because the process is alive and a restart would not
        // fix them.
        checks.retain(|(_, ok)| *ok);
    }
    let excluded: Vec<&str> = context.query.all("exclude").collect();
    checks.retain(|(name, _)| !excluded.contains(name));
    if !verbose && checks.iter().all(|(_, ok)| *ok) {
        return reply::text(200, "ok");
    }
    verdict(endpoint, checks.iter().map(|(name, ok)| (*name, (!ok).then_some(WITHHELD))).collect())
}

/// Returns `ok` with a `Date` header, which `kontiki doctor` uses to compare clocks. The header is set
/// explicitly because hyper's cached date stops updating after the system clock is set back.
fn ok_response(now: jiff::Timestamp) -> Response {
    let mut response = reply::text(200, "ok");
    if let Ok(date) = http::HeaderValue::try_from(now.strftime("%a, %d %b %Y %H:%M:%S GMT").to_string()) {
        response.headers_mut().insert(http::header::DATE, date);
    }
    response
}

/// Renders a verbose health report from check names and failure reasons.
fn verdict(endpoint: &str, checks: Vec<(&str, Option<&str>)>) -> Response {
    let failed = checks.iter().any(|(_, failure)| failure.is_some());
    let line = |(name, failure): &(&str, Option<&str>)| match failure {
        None => format!("[+]{name} ok\n"),
        Some(reason) => format!("[-]{name} failed: {reason}\n"),
    };
    let lines: String = checks.iter().map(line).collect();
    match failed {
        true => reply::text(500, format!("{lines}{endpoint} check failed\n")),
        false => reply::text(200, format!("{lines}{endpoint} check passed\n")),
    }
}

/// Serves `/healthz/plugins` or a single plugin check. It needs no credentials, so failure reasons are shown
/// only to users who may get `/metrics`.
pub async fn plugins(handler: &Handler, context: &Context, single: &str) -> Response {
    let metrics = Attributes::of_path(&http::Method::GET, "/metrics");
    let shows_reasons = !context.requester.is_anonymous()
        && handler.readiness.authorizer.authorize(&context.requester, &metrics).await.is_allowed();
    let mut checks: Vec<_> = handler.reports.read().iter().flat_map(|report| report.health()).collect();
    checks.retain(|(name, _)| single.is_empty() || name == single);
    if checks.is_empty() && !single.is_empty() {
        return reply::text(404, "404 page not found\n");
    }
    let checks = checks.iter().map(|(name, health)| match health {
        Health::Healthy => (name.as_str(), None),
        Health::Unhealthy(reason) => {
            (name.as_str(), Some(if shows_reasons { reason.as_str() } else { WITHHELD }))
        }
    });
    verdict("plugins", checks.collect())
}

/// Serves upstream's `kubernetes_healthcheck` gauge. The checks run on each request, so the results are never
/// stale.
pub async fn indicators(server: &Readiness) -> Response {
    let (health, life, readiness) =
        tokio::join!(checks(server, "healthz"), checks(server, "livez"), checks(server, "readyz"));
    let mut page = Page::new(Format::Plain);
    let mut family = page.family("kubernetes_healthcheck", Kind::Gauge, "Whether a health check passes.");
    for (endpoint, checks) in [("healthz", health), ("livez", life), ("readyz", readiness)] {
        for (name, ok) in checks {
            family.value(&[("name", name), ("type", endpoint)], f64::from(u8::from(ok)));
        }
    }
    reply::bytes(200, Format::Plain.content_type(), page.end())
}

/// Runs the checks of an endpoint.
async fn checks(server: &Readiness, endpoint: &str) -> Vec<(&'static str, bool)> {
    // The `log` check always passes. Request threads write log lines synchronously, so if logging were
    // blocked, this handler would not be running.
    let mut checks = vec![("ping", true), ("log", true)];
    let store = !server.registry.readiness().is_stale
        && matches!(tokio::time::timeout(CHECK_TIMEOUT, server.registry.ready()).await, Ok(Ok(())));
    checks.push(("etcd", store));
    let started = server.has_started();
    checks.extend(START_CHECKS.map(|name| (name, started)));
    let has_defaults = started && !server.lacks_defaults.load(Ordering::Relaxed);
    checks.extend(DEFAULTS_CHECKS.map(|name| (name, has_defaults)));
    let services = server.registry.encryption().key_services();
    if !services.is_empty() {
        checks.push(("kms-providers", services.iter().all(|(_, found)| found.is_ok())));
    }
    if endpoint == "readyz" {
        checks.extend([("etcd-readiness", store), ("informer-sync", started)]);
        // A full store fails readiness but not liveness: a restart would free no space, and requests are
        // still served.
        checks.push(("store-space", !server.registry.is_store_full()));
        checks.push(("shutdown", !server.closing.is_cancelled()));
        let shared = server.shared_port.as_ref();
        checks.extend(shared.map(|is_open| ("shared-port", is_open.load(Ordering::Relaxed))));
    } else {
        // Probes may request this check of kube-apiserver. Internal clients connect in memory, so there is no
        // loopback certificate that could expire.
        checks.push(("loopback-serving-certificate", true));
    }
    checks
}

#[cfg(test)]
mod tests {
    #[test]
    fn liveness_has_its_own_date_header() {
        assert_eq!(
            super::ok_response(jiff::Timestamp::UNIX_EPOCH).headers()["date"],
            "Thu, 01 Jan 1970 00:00:00 GMT"
        );
    }
}
