//! Drives a rotation: requests one step after the other from a server of this machine.

use std::{path::Path, time::Duration};

use async_recursion::async_recursion as boxed;
use http::Method;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep};

use super::{Overview, Progress, Request, Waiting};
use crate::join::Admin;

/// The user in the audit log.
const USER: &str = "kontiki-rotate";
/// Time between two steps.
const POLL: Duration = Duration::from_millis(500);
/// The same in a phase that has taken long.
const SLOW_POLL: Duration = Duration::from_secs(5);
/// Time after which the machines that delay a phase are reported. Servers need eleven seconds.
const PHASE_USUAL: Duration = Duration::from_secs(20);
/// How long the server may be away or fail before the command gives up.
const PATIENCE: Duration = Duration::from_secs(60);
/// Names in one line.
const NAMES_MAX: usize = 20;

/// Why a rotation failed.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Error {
    #[error(transparent)]
    Cluster(#[from] crate::join::Error),
    #[error(transparent)]
    Request(#[from] crate::http::Error),
    #[error("this server cannot rotate keys: it is of an earlier version, or its store is external")]
    Unsupported,
    #[error("{0}. The cluster works as it is; run the command again to go on")]
    Interrupted(crate::http::Error),
}

/// Says whom the rotation would involve, or why it cannot begin. Changes nothing.
#[boxed]
pub async fn overview(data_dir: &Path, port: Option<u16>, request: &Request) -> Result<Overview, Error> {
    ask(data_dir, port, Method::GET, request).await
}

/// Begins or resumes the rotation, and returns when it is complete. `before_step` renews credentials that the caller keeps.
pub async fn run<E: From<Error>>(
    data_dir: &Path,
    port: Option<u16>,
    mut request: Request,
    say: &(dyn Fn(&str) + Sync),
    mut before_step: impl FnMut() -> Result<(), E>,
) -> Result<(), E> {
    let phases = request.key.phases();
    let (mut shown_phase, mut shown_waiting, mut since) = (None, None, Instant::now());
    loop {
        before_step()?;
        let Progress { phase, waiting } = ask(data_dir, port, Method::POST, &request).await?;
        request.may_begin = false;
        let Some(phase) = phase else { return Ok(()) };
        if shown_phase != Some(phase) {
            say(&format!("phase {} of {}: {}", phase + 1, phases.len(), phases.get(phase).unwrap_or(&"")));
            (shown_phase, shown_waiting, since) = (Some(phase), None, Instant::now());
        }
        let is_slow = since.elapsed() > PHASE_USUAL;
        if (is_slow || matches!(waiting, Some(Waiting::Tokens(_)))) && waiting != shown_waiting {
            if let Some(waiting) = &waiting {
                say(&format!("  {}", describe(waiting)));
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
            "waiting for the servers {}: start them, see their logs, or remove a lost one with `kontiki leave --server NAME`",
            listed(names)
        ),
        Waiting::Nodes(names) => format!(
            "waiting for the nodes {}: start them, see their logs, or run this again with --skip-node NAME",
            listed(names)
        ),
        Waiting::Objects => "rewriting objects".to_owned(),
        Waiting::Tokens(at) => {
            let now = std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
            let minutes = u64::try_from(*at).unwrap_or(0).saturating_sub(now).div_ceil(60);
            format!(
                "waiting {minutes} minutes for pods to renew their tokens. You can stop this and run it again then; --now does not wait"
            )
        }
    }
}

fn listed(names: &[String]) -> String {
    match names.split_at_checked(NAMES_MAX) {
        Some((first, rest)) if !rest.is_empty() => format!("{} and {} more", first.join(", "), rest.len()),
        Some(_) | None => names.join(", "),
    }
}

async fn ask<T: DeserializeOwned>(
    data_dir: &Path,
    port: Option<u16>,
    method: Method,
    request: &Request,
) -> Result<T, Error> {
    use crate::http::Error::{Connection, Refused};
    let (deadline, is_step) = (Instant::now() + PATIENCE, method == Method::POST);
    loop {
        // Anew each time: the CA that issues the command's own certificate changes.
        let admin = Admin::of(data_dir, port, USER)?;
        let has_begun = is_step && !request.may_begin;
        match admin.ask(method.clone(), &request.path()).await {
            Ok(answer) => return Ok(answer),
            Err(Refused { code: 429 | 503, .. }) if Instant::now() < deadline => {}
            Err(Connection { .. } | Refused { code: 500.., .. })
                if has_begun && Instant::now() < deadline => {}
            Err(Refused { code: 404, .. }) => return Err(Error::Unsupported),
            Err(why) if has_begun => return Err(Error::Interrupted(why)),
            Err(why) => return Err(why.into()),
        }
        sleep(POLL).await;
    }
}
