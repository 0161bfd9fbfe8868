//! `/healthz`, `/livez`, `/readyz`: open to everybody, like `/version`. `/metrics/slis` has the same for collectors.

use std::{sync::atomic::Ordering, time::Duration};

use crate::{
    gateway::Context,
    reply::{self, Response},
};

/// How long a readiness check may take before it counts as failed.
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);

/// Answers for all checks of an endpoint, or for one.
pub async fn serve(context: &Context) -> Response {
    let path = context.what.path.trim_end_matches('/').trim_start_matches('/');
    let (endpoint, single) = path.split_once('/').unwrap_or((path, ""));
    let mut checks = checks(context, endpoint).await;
    if !single.is_empty() {
        checks.retain(|(name, _)| *name == own_name(single));
        if checks.is_empty() {
            return reply::text(404, "404 page not found\n");
        }
    }
    let excluded: Vec<&str> = context.query.all("exclude").map(own_name).collect();
    checks.retain(|(name, _)| !excluded.contains(name));
    let failed = checks.iter().any(|(_, ok)| !ok);
    if !failed && context.query.get("verbose").is_none() {
        return reply::text(200, "ok");
    }
    let line = |(name, ok): &(&str, bool)| {
        if *ok { format!("[+]{name} ok\n") } else { format!("[-]{name} failed: reason withheld\n") }
    };
    let lines: String = checks.iter().map(line).collect();
    match failed {
        true => reply::text(500, format!("{lines}{endpoint} check failed\n")),
        false => reply::text(200, format!("{lines}{endpoint} check passed\n")),
    }
}

/// The results of all checks as upstream's gauge. They are run for this, so they are never old.
pub async fn indicators(context: &Context) -> Response {
    let mut text =
        "# HELP kubernetes_healthcheck Whether a health check passes.\n# TYPE kubernetes_healthcheck gauge\n"
            .to_owned();
    let (health, life, readiness) =
        tokio::join!(checks(context, "healthz"), checks(context, "livez"), checks(context, "readyz"));
    for (endpoint, checks) in [("healthz", health), ("livez", life), ("readyz", readiness)] {
        text.extend(checks.into_iter().map(|(name, ok)| {
            format!("kubernetes_healthcheck{{name=\"{name}\",type=\"{endpoint}\"}} {}\n", u8::from(ok))
        }));
    }
    reply::bytes(200, "text/plain; version=0.0.4; charset=utf-8", text)
}

/// Probes that were written for kube-apiserver ask for the check of the store, or exclude it, by these names.
fn own_name(check: &str) -> &str {
    if matches!(check, "etcd" | "etcd-readiness") { "store" } else { check }
}

/// Runs the checks of an endpoint. `/livez` asks only whether the process answers.
async fn checks(context: &Context, endpoint: &str) -> Vec<(&'static str, bool)> {
    let mut checks = vec![("ping", true)];
    if endpoint != "livez" {
        let store = tokio::time::timeout(CHECK_TIMEOUT, context.gateway.registry.ready()).await;
        checks.push(("store", matches!(store, Ok(Ok(())))));
        checks.push(("poststarthook/rbac/rules", context.gateway.rules_known()));
        let services = context.gateway.registry.encryption().key_services();
        if !services.is_empty() {
            checks.push(("kms-providers", services.iter().all(|(_, found)| found.is_ok())));
        }
    }
    if endpoint == "readyz" {
        checks.push(("shutdown", !context.gateway.closing.is_cancelled()));
        let shared = context.gateway.shared_port.as_ref();
        checks.extend(shared.map(|is_open| ("shared-port", is_open.load(Ordering::Relaxed))));
    }
    checks
}
