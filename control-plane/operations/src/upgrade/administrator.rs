//! The client side of `kontiki upgrade`. It only writes the Upgrade object; the servers do the rest, even if
//! the command exits.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use async_recursion::async_recursion as boxed;
use http::Method;
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::{
    Cluster, Goal, Machine, PATH, Phase, Spec, Upgrade,
    plan::{finalize_blocker, servers_in_order},
};
use crate::{
    ClusterAdmin,
    http::Error::{Connection, Refused},
    join::Admin,
};

/// Maximum number of machines per upgrade, so that their reports fit in one object.
const MACHINES_MAX: usize = 2000;
/// Poll interval for the Upgrade object.
const POLL: Duration = Duration::from_millis(500);
/// How long to retry a write that conflicts or whose new resource is not served yet.
const WRITE_RETRY_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the local server may be unresponsive while following an upgrade, in addition to the health
/// timeout.
const SILENCE_MAX: Duration = Duration::from_secs(300);

/// An error starting, changing or following an upgrade.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Error {
    #[error("the last upgrade is in the phase {0:?}: see --status, --finalize and --rollback")]
    Unfinished(Phase),
    #[error("this server was not set up with `kontiki install`: upgrade its cluster manually")]
    NotInstalled,
    #[error("the pre-upgrade backup failed")]
    Backup(#[source] Box<crate::backup::Error>),
    #[error("another upgrade has started in the meantime")]
    Superseded,
    #[error("there has been no upgrade")]
    NoUpgrade,
    #[error("the Upgrade object was deleted")]
    Deleted,
    #[error("--skip: there is no {0}")]
    UnknownNode(Machine),
    #[error(
        "{0} is down: start it. If it is permanently lost, remove it with `kontiki leave --server-name NAME`"
    )]
    ServerDown(Machine),
    #[error("{0} is not ready: repair it, or exclude it with --skip")]
    NodeNotReady(Machine),
    #[error("{0} has a different architecture than this server: exclude it with --skip")]
    Architecture(Machine),
    #[error("an upgrade supports at most {MACHINES_MAX} machines")]
    TooManyMachines,
    #[error("the upgrade was finalized; the only way back is to restore {backup}")]
    Finalized { backup: String },
    #[error("{obstacle}")]
    CannotFinalize { obstacle: String },
    #[error("the upgrade is in the phase {0:?}")]
    Phase(Phase),
    #[error(transparent)]
    Server(#[from] crate::http::Error),
    #[error(transparent)]
    Cluster(#[from] crate::join::Error),
}

/// Manages cluster upgrades through a local server.
pub struct Administrator {
    data_dir: PathBuf,
    port: Option<u16>,
    admin: Admin,
}

/// An upgrade that has passed its preflight checks but has not started.
pub struct Proposal {
    /// Machines in upgrade order: servers, then nodes.
    pub order: Vec<Machine>,
    /// Whether restarting a server interrupts the API, because the cluster has fewer than three servers.
    pub interrupts_api: bool,
    last: Option<Upgrade>,
}

impl Administrator {
    /// Creates a client for the server running in `data_dir`.
    pub fn new(data_dir: &Path, port: Option<u16>) -> Result<Self, Error> {
        Ok(Self { data_dir: data_dir.to_owned(), port, admin: Admin::of(data_dir, port, "kontiki-upgrade")? })
    }

    /// The current or last upgrade.
    #[boxed]
    pub async fn status(&self) -> Result<Option<Upgrade>, Error> {
        Ok(self.admin.call(|api| async move { Upgrade::find(&api).await }).await?)
    }

    /// Runs the preflight checks for a binary of this architecture, excluding the nodes in `skip`.
    #[boxed]
    pub async fn propose(&self, architecture: &str, skip: &[String]) -> Result<Proposal, Error> {
        let last = self.status().await?;
        if let Some(phase) = last.as_ref().map(|last| last.status.phase).filter(|phase| !phase.is_over()) {
            return Err(Error::Unfinished(phase));
        }
        if let Err(Refused { code: 404, .. }) =
            self.admin.request_json::<serde::de::IgnoredAny>(Method::GET, PATH).await
        {
            return Err(Error::NotInstalled);
        }
        let cluster = self.cluster().await?;
        let order = order(&cluster, architecture, skip)?;

        Ok(Proposal { order, interrupts_api: cluster.voters() < 3, last })
    }

    /// Takes a backup and starts the upgrade. The binary that `spec` refers to must already be at its
    /// [`binary_file`](super::binary_file) path.
    #[boxed]
    pub async fn begin(&self, proposal: Proposal, mut spec: Spec) -> Result<Spec, Error> {
        let Proposal { order, last, .. } = proposal;
        spec.machines = order.into_iter().collect();
        let backup = crate::backup::now(&self.data_dir).await;
        let backup = backup.map_err(|why| Error::Backup(why.into()))?;
        spec.backup = backup.location;
        let definition = &Upgrade::definition();
        match self.admin.call(|api| async move { api.create(definition).await }).await {
            Ok(_) | Err(Refused { code: 409, .. }) => {}
            Err(why) => return Err(why.into()),
        }
        let exists = last.is_some();
        let (object, started) = (&Upgrade::manifest(&spec, last.as_ref()), Instant::now());
        let mut backoff = retry::BRIEF.backoff();
        loop {
            let write = |api: client::Client| async move {
                if exists { api.update(object).await } else { api.create(object).await }
            };
            match self.admin.call(write).await {
                Ok(_) => return Ok(spec),
                Err(Refused { code: 404 | 405 | 503, .. }) if started.elapsed() < WRITE_RETRY_TIMEOUT => {
                    backoff.wait().await
                }
                Err(Refused { code: 409, .. }) => {
                    // An earlier attempt may have succeeded although its response was lost.
                    let is_ours = self.status().await?.is_some_and(|stored| stored.spec.id == spec.id);
                    return if is_ours { Ok(spec) } else { Err(Error::Superseded) };
                }
                Err(why) => return Err(why.into()),
            }
        }
    }

    /// Requests that the upgrade be rolled back or finalized, and removes the nodes in `skip` from it.
    #[boxed]
    pub async fn set_goal(&self, goal: Goal, skip: &[String]) -> Result<Spec, Error> {
        let (started, mut backoff) = (Instant::now(), retry::BRIEF.backoff());
        loop {
            let Some(mut upgrade) = self.status().await? else {
                return Err(Error::NoUpgrade);
            };
            upgrade.spec.machines.retain(|machine| skip.iter().all(|node| *machine != Machine::node(node)));
            if let Some(why) = transition_error(&upgrade, &self.cluster().await?, goal) {
                return Err(why);
            }
            let patch = json!({"spec": {"goal": goal, "machines": upgrade.spec.machines}});
            match self.admin.call(|api| async move { api.merge_if_unchanged(&upgrade, patch).await }).await {
                Err(Refused { code: 409, .. }) if started.elapsed() < WRITE_RETRY_TIMEOUT => {
                    backoff.wait().await
                }
                patched => return Ok(patched?.spec),
            }
        }
    }

    /// Reports each step to `progress` until the upgrade reaches its goal or finishes, and returns its final
    /// state.
    #[boxed]
    pub async fn follow(&self, spec: &Spec, progress: &(dyn Fn(&str) + Sync)) -> Result<Upgrade, Error> {
        let silence_max = SILENCE_MAX.saturating_add(Duration::from_secs(spec.timeout_seconds));
        let (mut last_message, mut last_response) = (String::new(), Instant::now());
        loop {
            match self.status().await {
                Ok(Some(upgrade)) if upgrade.spec.id == spec.id => {
                    let (phase, message) = (upgrade.status.phase, &upgrade.status.message);
                    if phase.is_over() || phase == Phase::Upgraded && upgrade.spec.goal == Goal::Upgrade {
                        return Ok(upgrade);
                    }
                    if !message.is_empty() && *message != last_message {
                        progress(message);
                        last_message.clone_from(message);
                    }
                    last_response = Instant::now();
                }
                Ok(Some(_)) => return Err(Error::Superseded),
                // Tolerate errors while the local server restarts.
                Ok(None) | Err(Error::Server(Connection { .. } | Refused { code: 429 | 500.., .. }))
                    if last_response.elapsed() < silence_max => {}
                Ok(None) => return Err(Error::Deleted),
                Err(why) => return Err(why),
            }
            sleep(POLL).await;
        }
    }

    async fn cluster(&self) -> Result<Cluster, Error> {
        let members = ClusterAdmin::new(&self.data_dir, self.port).members().await?;
        Ok(self.admin.call(|api| async move { Cluster::observe(&api, &members).await }).await?)
    }
}

/// Returns the participating machines in upgrade order, or the reason the upgrade cannot start.
fn order(cluster: &Cluster, architecture: &str, skip: &[String]) -> Result<Vec<Machine>, Error> {
    let skipped: Vec<Machine> = skip.iter().map(|name| Machine::node(name)).collect();
    if let Some(unknown) = skipped.iter().find(|node| !cluster.has(node)) {
        return Err(Error::UnknownNode(unknown.clone()));
    }
    if let Some((server, _)) = cluster.servers.iter().find(|(_, server)| !server.is_live) {
        return Err(Error::ServerDown(server.clone()));
    }
    let mut order: Vec<Machine> = servers_in_order(cluster).into_iter().cloned().collect();
    for (machine, node) in cluster.nodes.iter().filter(|(machine, _)| !skipped.contains(machine)) {
        if !node.is_ready {
            return Err(Error::NodeNotReady(machine.clone()));
        }
        if node.architecture != architecture {
            return Err(Error::Architecture(machine.clone()));
        }
        order.push(machine.clone());
    }
    if order.len() > MACHINES_MAX {
        return Err(Error::TooManyMachines);
    }
    Ok(order)
}

/// Returns an error if the upgrade cannot switch to `goal`.
fn transition_error(upgrade: &Upgrade, cluster: &Cluster, goal: Goal) -> Option<Error> {
    match (goal, upgrade.status.phase) {
        (Goal::Rollback, Phase::Finalizing | Phase::Finalized) => {
            Some(Error::Finalized { backup: upgrade.spec.backup.clone() })
        }
        (Goal::Rollback, _) | (Goal::Finalize, Phase::Finalizing | Phase::Finalized) => None,
        (Goal::Finalize, Phase::Upgraded) => {
            finalize_blocker(upgrade, cluster).map(|obstacle| Error::CannotFinalize { obstacle })
        }
        (Goal::Finalize | Goal::Upgrade, phase) => Some(Error::Phase(phase)),
    }
}

#[cfg(test)]
mod tests {
    use crate::upgrade::{Node, Server};

    use super::*;

    #[test]
    fn an_upgrade_starts_only_when_all_machines_are_healthy() {
        let check = |is_live, is_ready, architecture: &str, skip: &[&str]| {
            let server = |leads| Server { votes: true, leads, is_live };
            let cluster = Cluster {
                servers: [(Machine::server("a"), server(true)), (Machine::server("b"), server(false))].into(),
                nodes: [(Machine::node("n"), Node { is_ready, architecture: architecture.to_owned() })]
                    .into(),
            };
            let skip: Vec<String> = skip.iter().map(ToString::to_string).collect();
            order(&cluster, "amd64", &skip)
                .ok()
                .map(|order| order.iter().map(ToString::to_string).collect::<Vec<_>>().join(" "))
        };
        let own = "amd64";
        assert_eq!(check(true, true, own, &[]).as_deref(), Some("server/b server/a node/n"));
        assert_eq!(check(true, false, "other", &["n"]).as_deref(), Some("server/b server/a"));
        assert_eq!(check(false, true, own, &[]), None);
        assert_eq!(check(true, false, own, &[]), None);
        assert_eq!(check(true, true, "other", &[]), None);
        assert_eq!(check(true, true, own, &["a"]), None);
    }
}
