//! `/healthz`, `/livez`, `/readyz`: open to everybody, like `/version`.

use std::{sync::atomic::Ordering, time::Duration};

use crate::{
    gateway::Context,
    reply::{self, Response},
};

/// How long a readiness check may take before it counts as failed.
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);

/// Runs the checks. `/livez` asks only whether the process answers.
pub async fn serve(context: &Context) -> Response {
    let path = context.what.path.trim_end_matches('/').trim_start_matches('/');
    let (endpoint, single) = path.split_once('/').unwrap_or((path, ""));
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
    if !single.is_empty() {
        checks.retain(|(name, _)| *name == single);
        if checks.is_empty() {
            return reply::text(404, "404 page not found\n");
        }
    }
    let excluded: Vec<&str> = context.query.all("exclude").collect();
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
