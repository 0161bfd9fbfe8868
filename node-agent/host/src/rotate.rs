//! `kontiki rotate`: asks a server of this machine for one step after the other, and renews the credentials that this machine keeps.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use async_recursion::async_recursion as boxed;
use http::Method;
pub use operations::rotation::{Key, Overview, Request};
use operations::{
    join::Admin,
    pki::Pki,
    rotation::{Progress, Waiting},
};
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep};

use crate::{
    config::{Config, KUBECONFIG, Role},
    install,
    local::{self, state::Layout},
};

/// The user in the audit log.
const USER: &str = "kontiki-rotate";
/// Time between two steps.
const POLL: Duration = Duration::from_millis(500);
/// The same in a phase that has taken long.
const SLOW_POLL: Duration = Duration::from_secs(5);
/// Time after which a phase has taken long, and whoever holds it up is named. Servers need eleven seconds.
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
    Pki(#[from] operations::pki::Error),
    #[error(transparent)]
    Cluster(#[from] operations::join::Error),
    #[error(transparent)]
    Request(#[from] operations::http::Error),
    #[error(transparent)]
    Local(#[from] local::Error),
    #[error(transparent)]
    Install(#[from] install::Error),
    #[error("this server cannot rotate keys: it is of an earlier version, or its store is external")]
    Unsupported,
    #[error("{0}. The cluster works as it is; run the command again to go on")]
    Interrupted(operations::http::Error),
}

/// Says whom the rotation would involve, or why it cannot begin. Changes nothing.
#[boxed]
pub async fn overview(data_dir: &Path, port: Option<u16>, request: &Request) -> Result<Overview, Error> {
    ask(data_dir, port, Method::GET, request).await
}

/// Begins or resumes the rotation, and returns when it is complete. Returns the kubeconfigs that were rewritten.
#[boxed]
pub async fn run(
    data_dir: &Path,
    port: Option<u16>,
    mut request: Request,
    say: &(dyn Fn(&str) + Sync),
) -> Result<Vec<PathBuf>, Error> {
    let (phases, mut credentials) = (request.key.phases(), Credentials::default());
    let (mut shown_phase, mut shown_waiting, mut since) = (None, None, Instant::now());
    loop {
        if request.key == Key::Ca {
            credentials.renew(data_dir)?;
        }
        let Progress { phase, waiting } = ask(data_dir, port, Method::POST, &request).await?;
        request.may_begin = false;
        let Some(phase) = phase else { return Ok(credentials.kubeconfigs) };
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

/// The credentials on this machine that no process renews.
#[derive(Default)]
struct Credentials {
    /// The trusted CAs and the signing one, when they were last renewed.
    renewed_for: (String, String),
    kubeconfigs: Vec<PathBuf>,
}

impl Credentials {
    fn renew(&mut self, data_dir: &Path) -> Result<(), Error> {
        let layout = Layout::new(data_dir);
        let pki = Pki::load(&layout.pki())?;
        let current = (pki.ca().to_owned(), pki.signer().to_owned());
        if current == self.renewed_for {
            return Ok(());
        }
        self.kubeconfigs.clear();
        if layout.exists() {
            local::renew_credentials(&layout, &pki)?;
            self.kubeconfigs.push(layout.kubeconfig());
        } else if let Ok(Some(config)) = Config::installed()
            && Layout::new(&config.data_dir(Role::Server)).root() == layout.root()
        {
            install::issue_kubeconfig(&config)?;
            self.kubeconfigs.push(KUBECONFIG.into());
        }
        self.renewed_for = current;
        Ok(())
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
    use operations::http::Error::{Connection, Refused};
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
