//! Applies changes on this machine. It runs in the supervisor, so reverting a trial needs no working server.

use std::{fs::File, path::Path, time::Duration};

use apiserver::endpoint::Query;
use async_recursion::async_recursion as boxed;
use client::error::chain;
use operations::{
    files::{failed, remove, write_json, write_private},
    upgrade::Phase,
};
use serde_json::Value;
use tokio::time::{Instant, sleep};
use tracing::{debug, info, warn};

use super::{
    Error, State, Values, endpoint, files, join_state, main_role, normalize,
    overlay::{Overlay, trial_path},
    values,
};
use crate::{
    config::{self, Config, Role},
    service::{self, ProbeError, Supervisor, Unhealthy, health::forbids_nodes},
    status,
};

/// Intervals between requests for the settings. Nodes are numerous, and no change waits for them.
const SERVER_POLL: Duration = Duration::from_secs(3);
const NODE_POLL: Duration = Duration::from_secs(15);
/// Delay before a node tries failed settings again. Each attempt restarts its agent twice.
const NODE_RETRY: Duration = Duration::from_secs(600);
/// The health probe interval during a trial. Shorter than the delay before an exited process is restarted.
const PROBE: Duration = Duration::from_millis(250);
/// How long a restarted process must stay healthy.
const STABLE: Duration = Duration::from_secs(5);
/// How long a restarted process may take to become healthy.
pub(super) const TRIAL_TIMEOUT: Duration = Duration::from_secs(120);

/// Why a server restarts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Restart {
    Apply,
    Revert,
}

/// Follows the cluster's settings on behalf of this machine. Never returns.
#[boxed]
pub async fn follow(supervisor: Supervisor) {
    let (own, role) = (supervisor.config().clone(), main_role(supervisor.config()));
    let mut follower = Follower { supervisor, rejected: None };
    if trial_path().exists() {
        warn!("a trial of new cluster settings was interrupted");
        follower.end_trial(&own.roles()).await;
    }
    loop {
        sleep(if role == Role::Server { SERVER_POLL } else { NODE_POLL }).await;
        // A cloned machine must not take the original machine's turn.
        if operations::identity::is_from_another_machine(&own.data_dir(role)) {
            continue;
        }
        match Box::pin(follower.step(role)).await {
            Ok(()) => {}
            Err(why @ Error::File(_)) => warn!(why = chain(&why), "cannot follow the cluster settings"),
            Err(why) => debug!(why = chain(&why), "cannot follow the cluster settings"),
        }
    }
}

struct Follower {
    supervisor: Supervisor,
    /// The settings that last failed on this node, and when.
    rejected: Option<(Overlay, Instant)>,
}

impl Follower {
    async fn step(&mut self, role: Role) -> Result<(), Error> {
        let own = self.supervisor.config();
        let state = endpoint::get(own).await?;
        let current = Overlay::read(own).or_else(|why| {
            warn!(why = chain(&why), "restoring the copy of the cluster settings");
            super::restore_copy(own, &state)
        })?;
        if role == Role::Server {
            return self.step_server(&state, current).await;
        }
        let desired = Overlay { inherited: state.settings, change: Values::new() };
        let is_rejected =
            |(overlay, at): &(Overlay, Instant)| *overlay == desired && at.elapsed() < NODE_RETRY;
        if desired == current || self.rejected.as_ref().is_some_and(is_rejected) {
            return Ok(());
        }
        let [old, new] = [&current, &desired].map(|overlay| values(&overlay.apply(own), role));
        // Without its flag, the agent falls back to the join state, which it may be about to replace.
        let loses_flag = current.inherited.keys().any(|key| !desired.inherited.contains_key(key));
        let roles = Vec::from_iter((old != new || loses_flag).then_some(role));
        self.rejected = self.try_overlay(&desired, &roles).await.is_err().then(|| (desired, Instant::now()));
        Ok(())
    }

    async fn step_server(&self, state: &State, mut current: Overlay) -> Result<(), Error> {
        let name = server_name(self.supervisor.config());
        if !state.applied.contains(&name) {
            current = commit(state, current)?;
        }
        // A server that the change has broken reverts out of turn, because the others wait for it.
        let must_revert = state.change.is_empty() && state.applied.contains(&name);
        let is_broken = must_revert && self.supervisor.health(Role::Server).await.is_err();
        if state.turn() != Some(&name) && !is_broken {
            return Ok(());
        }
        let own = Config::load()?;
        let desired = Overlay { change: state.change.clone(), ..current.clone() };
        let running = state.servers.get(&name).and_then(Option::as_ref).map(|report| &report.values);
        let mut roles = own.roles();
        roles.retain(|role| {
            let [old, new] = [&current, &desired].map(|overlay| values(&overlay.apply(&own), *role));
            old != new || *role == Role::Server && running != Some(&new)
        });
        let mut query = Query::default();
        query.push("server", name.as_str());
        if desired == current {
            debug!("repeating a result that the cluster has not received");
        } else if must_revert {
            // The server that failed may still be starting, and the cluster may need its vote.
            if !is_broken {
                check_servers(&own, Restart::Revert).await?;
            }
            // The trial file makes the next supervisor finish the restart after a crash.
            write_json(&trial_path(), &desired)?;
            desired.write(&own)?;
            self.end_trial(&roles).await;
        } else {
            let trial = async {
                super::preview(&own, &state.change)?;
                check_change(&own, &state.change, state)?;
                // Give up eventually, because the change may be what broke an earlier server.
                let deadline = Instant::now() + TRIAL_TIMEOUT;
                while let Err(why) = check_servers(&own, Restart::Apply).await {
                    if Instant::now() > deadline {
                        return Err(why);
                    }
                    sleep(SERVER_POLL).await;
                }
                self.try_overlay(&desired, &roles).await
            };
            if let Err(why) = trial.await {
                query.push("failure", chain(&why));
            }
        }
        endpoint::post(&own, &state.change, query).await.map(drop)
    }

    /// Restarts `roles` with `overlay`, and saves it if they stay healthy. Otherwise restarts them as before.
    #[boxed]
    async fn try_overlay(&self, overlay: &Overlay, roles: &[Role]) -> Result<(), Error> {
        let own = self.supervisor.config();
        let must_allow_nodes = roles.contains(&Role::Server) && !forbids_nodes(own).await;
        write_json(&trial_path(), overlay)?;
        let trial = async {
            for role in roles {
                info!(%role, "restarting with new cluster settings");
                self.restart(*role).await?;
            }
            if must_allow_nodes && forbids_nodes(own).await {
                return Err(Error::NodesForbidden);
            }
            Ok::<(), Error>(overlay.write(own)?)
        };
        let outcome = trial.await.inspect_err(|why| warn!(why = chain(why), "the new settings failed"));
        self.end_trial(if outcome.is_ok() { &[] } else { roles }).await;
        outcome
    }

    /// Restarts `roles` with the saved settings.
    #[boxed]
    async fn end_trial(&self, roles: &[Role]) {
        let log = |why: Error| warn!(why = chain(&why), "cannot return to the saved cluster settings");
        // Keep an empty trial until the end, so that the next supervisor repeats this after a crash.
        write_json(&trial_path(), &Value::Null).map_err(Error::from).unwrap_or_else(log);
        for role in roles {
            self.restart(*role).await.unwrap_or_else(log);
        }
        remove(&trial_path()).map_err(Error::from).unwrap_or_else(log);
    }

    /// Restarts the server or the agent, and waits until it has stayed healthy for [`STABLE`].
    async fn restart(&self, role: Role) -> Result<(), Error> {
        self.supervisor.restart_same_binary(role).await.map_err(Box::new)?;
        let (started, mut last_unhealthy) = (Instant::now(), Instant::now());
        while last_unhealthy.elapsed() < STABLE {
            sleep(PROBE).await;
            let health = self.supervisor.health(role).await;
            if self.supervisor.child(role).exits > 0 {
                let output = service::last_error(role).unwrap_or_else(|| "see its log".to_owned());
                return Err(Unhealthy::Exited { role, output }.into());
            }
            match health {
                Ok(()) => {}
                // The agent works, but its Node may be waiting for a replacement of a disabled component.
                Err(Unhealthy::NotReady(_, why)) if matches!(*why, ProbeError::NodeCondition { .. }) => {}
                Err(why) if started.elapsed() > TRIAL_TIMEOUT => return Err(why.into()),
                Err(_) => last_unhealthy = Instant::now(),
            }
        }
        Ok(())
    }
}

/// Checks that this machine has the files for `change`, and that no drop-in file would override it.
pub(super) fn check_change(own: &Config, change: &Values, state: &State) -> Result<(), Error> {
    let mut kept = own.clone();
    for (key, _) in change.iter().filter(|(key, value)| overrides(own, key, value)) {
        if own.origin(key) != Some(Path::new(config::FILE)) {
            let reason = "a file in /etc/kontiki/config.yaml.d sets another value: remove it there first";
            return Err(Error::Key { key: key.clone(), reason });
        }
        kept.remove(key);
    }
    files::check(&kept, change, state)
}

/// Returns the cluster's status if it is safe to restart a server.
pub(super) async fn check_servers(own: &Config, restart: Restart) -> Result<status::Status, Error> {
    let status = status::of_machine(own).await;
    let is_ready = |server: &status::Server| server.member.is_some() && server.state == status::State::Ready;
    let is_upgrading = status.upgrade.as_ref().is_some_and(|(phase, _)| forbids(*phase, restart));
    let is_safe = status.api.is_some() && status.servers.iter().all(is_ready) && !is_upgrading;
    if is_safe { Ok(status) } else { Err(Error::Busy) }
}

/// Whether an upgrade in this phase delays the restart.
fn forbids(phase: Phase, restart: Restart) -> bool {
    match restart {
        // Until an upgrade is finalized, it can return to a binary that ignores the new settings.
        Restart::Apply => !phase.is_over(),
        // A cluster can stay upgraded for weeks, and the servers must not differ for that long.
        Restart::Revert => !phase.is_over() && phase != Phase::Upgraded,
    }
}

/// Turns a completed change into inherited settings, and removes the values that it replaces from the
/// configuration file. The effective configuration is the same before and after each write.
fn commit(state: &State, current: Overlay) -> Result<Overlay, Error> {
    let (own, mut next, mut removed) = (Config::load()?, current.clone(), Config::default());
    let stored = |key: &str| state.settings.get(key).map_or("", String::as_str);
    if next.change != state.change {
        let change = std::mem::take(&mut next.change);
        for (key, value) in change.into_iter().filter(|(key, value)| stored(key) == value) {
            if overrides(&own, &key, &value) {
                removed.set(&key, Value::Null);
            }
            next.inherited.insert(key, value);
        }
    }
    // Forget a key once the files have the cluster's value, so that removing it there takes effect. Wait for
    // `kontiki install`, which may still revert its edit.
    let is_installing = service::lock::holder("install").is_some();
    let is_in_files =
        |key: &str| !is_installing && own.get(key).is_some() && !overrides(&own, key, stored(key));
    next.inherited.retain(|key, value| !value.is_empty() && !is_in_files(key));
    if removed.iter().next().is_some() {
        let file = Path::new(config::FILE);
        let modified = file.metadata().and_then(|of| of.modified()).map_err(failed("read", file))?;
        write_private(file, config::edit(&config::read(file)?, &removed, file)?.as_bytes())?;
        // `kontiki install` would take a newer file for a change that the service has not loaded.
        File::open(file).and_then(|of| of.set_modified(modified)).map_err(failed("write", file))?;
    }
    if next != current {
        next.write(&own)?;
    }
    Ok(next)
}

/// Whether the configuration files set `key` to something other than `value`.
fn overrides(own: &Config, key: &str, value: &str) -> bool {
    own.get(key).is_some() && normalize(key, &own.text(key).unwrap_or_default()) != value
}

pub(super) fn server_name(own: &Config) -> String {
    let joined = || join_state(own, Role::Server)["name"].as_str().map(str::to_owned);
    own.text("name").or_else(joined).unwrap_or_else(|| operations::DEFAULT_SERVER_NAME.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reversal_waits_for_an_upgrade_but_not_for_its_finalization() {
        for (phase, expected) in [
            (Phase::Upgrading, [true, true]),
            (Phase::Upgraded, [true, false]),
            (Phase::RollingBack, [true, true]),
            (Phase::Finalized, [false, false]),
        ] {
            let found = [Restart::Apply, Restart::Revert].map(|restart| forbids(phase, restart));
            assert_eq!(found, expected, "{phase:?}");
        }
    }
}
