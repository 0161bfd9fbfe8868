//! Drives a rotation by requesting one step at a time from a local server.

use std::{path::Path, time::Duration};

use async_recursion::async_recursion as boxed;
use http::Method;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep};

use super::{Overview, Progress, Request, Waiting};
use crate::join::Admin;

/// The user in the audit log.
const USER: &str = "kontiki-rotate";
/// Interval between step requests.
const POLL: Duration = Duration::from_millis(500);
/// Interval between step requests once a phase takes longer than usual.
const SLOW_POLL: Duration = Duration::from_secs(5);
/// Delay before reporting the machines that are blocking a key rotation phase. Servers normally take 11
/// seconds to confirm a phase.
const PHASE_USUAL: Duration = Duration::from_secs(20);
/// How long to retry an unreachable or failing server.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of names in a progress message.
const NAMES_MAX: usize = 20;

/// Why a rotation failed.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Error {
    #[error(transparent)]
    Cluster(#[from] crate::join::Error),
    #[error(transparent)]
    Request(#[from] crate::http::Error),
    #[error("this server cannot rotate keys: its store is external")]
    Unsupported,
    #[error("{0}. The cluster remains operational; run the command again to resume")]
    Interrupted(crate::http::Error),
}

/// Returns the participants of the rotation, or the reason it cannot start. Changes nothing.
#[boxed]
pub async fn overview(data_dir: &Path, port: Option<u16>, request: &Request) -> Result<Overview, Error> {
    call_endpoint(data_dir, port, Method::GET, request).await
}

/// Starts or resumes the rotation and waits for it to complete. `before_step` lets the caller renew its
/// credentials.
pub async fn run<E: From<Error>>(
    data_dir: &Path,
    port: Option<u16>,
    mut request: Request,
    report_progress: &(dyn Fn(&str) + Sync),
    mut before_step: impl FnMut() -> Result<(), E>,
) -> Result<(), E> {
    let phases = request.key.phases();
    let (mut shown_phase, mut shown_waiting, mut since) = (None, None, Instant::now());
    loop {
        before_step()?;
        let Progress { phase, waiting } = call_endpoint(data_dir, port, Method::POST, &request).await?;
        request.may_begin = false;
        let Some(phase) = phase else { return Ok(()) };
        if shown_phase != Some(phase) {
            report_progress(&format!(
                "phase {} of {}: {}",
                phase + 1,
                phases.len(),
                phases.get(phase).unwrap_or(&"")
            ));
            (shown_phase, shown_waiting, since) = (Some(phase), None, Instant::now());
        }
        let is_slow = since.elapsed() > PHASE_USUAL;
        if (is_slow || matches!(waiting, Some(Waiting::Tokens(_)))) && waiting != shown_waiting {
            if let Some(waiting) = &waiting {
                report_progress(&format!("  {}", describe(waiting)));
            }
            shown_waiting.clone_from(&waiting);
        }
        sleep(if is_slow && waiting.is_some_and(|what| what != Waiting::Objects) { SLOW_POLL } else { POLL })
            .await;
    }
}

fn describe(waiting: &Waiting) -> String {
    match waiting {
        Waiting::Servers(names) => format!(
            "waiting for the servers {}: start them, see their logs, or remove a lost one with \
             `kontiki leave --server-name NAME`",
            format_names(names)
        ),
        Waiting::Nodes(names) => format!(
            "waiting for the nodes {}: start them, see their logs, or run this again with --skip-node NAME",
            format_names(names)
        ),
        Waiting::Objects => "rewriting objects".to_owned(),
        Waiting::Tokens(at) => {
            let now = std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
            let minutes = u64::try_from(*at).unwrap_or(0).saturating_sub(now).div_ceil(60);
            format!(
                "waiting {minutes} minutes for pods to renew their tokens. You can interrupt this and \
                 resume later; --now skips the wait"
            )
        }
    }
}

fn format_names(names: &[String]) -> String {
    match names.split_at_checked(NAMES_MAX) {
        Some((first, rest)) if !rest.is_empty() => format!("{} and {} more", first.join(", "), rest.len()),
        Some(_) | None => names.join(", "),
    }
}

async fn call_endpoint<T: DeserializeOwned>(
    data_dir: &Path,
    port: Option<u16>,
    method: Method,
    request: &Request,
) -> Result<T, Error> {
    use crate::http::Error::{Connection, Refused};
    let (deadline, is_step) = (Instant::now() + RETRY_TIMEOUT, method == Method::POST);
    let mut backoff = retry::BRIEF.backoff();
    loop {
        // Recreate the admin client for each request, because a CA rotation changes the CA that must issue
        // its certificate.
        let admin = Admin::of(data_dir, port, USER)?;
        let has_begun = is_step && !request.may_begin;
        match admin.request_json(method.clone(), &request.path()).await {
            Ok(response) => return Ok(response),
            Err(Refused { code: 429 | 503, .. }) if Instant::now() < deadline => {}
            Err(Connection { .. } | Refused { code: 500.., .. })
                if has_begun && Instant::now() < deadline => {}
            Err(Refused { code: 404, .. }) => return Err(Error::Unsupported),
            Err(why) if has_begun => return Err(Error::Interrupted(why)),
            Err(why) => return Err(why.into()),
        }
        backoff.wait().await;
    }
}
