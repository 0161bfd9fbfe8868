//! Computes the next step of an upgrade from the Upgrade object and the cluster state.

use std::time::Duration;

use serde_json::{Value, json};

use super::{Cluster, Goal, Machine, Phase, Progress, State, Upgrade};

/// Timeout for a machine's first report. Machines poll for instructions every few seconds.
const SILENCE_MAX: Duration = Duration::from_secs(60);
/// The `Preparing` phase fails if no machine's download has advanced for this long. A machine that can still
/// reach a server reports its own stalled download sooner.
const STALL_MAX: Duration = Duration::from_secs(10 * 60);
/// Time allowed per machine in addition to the health timeouts of the new and the old binary. It covers
/// stopping the process twice, and polling delays.
const TURN_MARGIN: Duration = Duration::from_secs(120);
/// How long a server may be down during its turn before it is considered dead rather than restarting.
const RESTART_MAX: Duration = Duration::from_secs(20);
/// The number of agents that restart at once is the node count divided by this value, and at least one.
const NODE_BATCH_DIVISOR: usize = 10;
/// Maximum number of machine names in a message.
const NAMED_MAX: usize = 5;

/// Computes the next status. `waited` is the time since the [`position`] last changed.
pub(super) fn next(upgrade: &Upgrade, cluster: &Cluster, waited: Duration) -> Progress {
    let mut plan = Plan { upgrade, cluster, waited, status: upgrade.status.clone() };
    match (upgrade.status.phase, upgrade.spec.goal) {
        (Phase::RolledBack | Phase::Finalized, _) => {}
        (Phase::Finalizing, _) => plan.finalize(),
        (Phase::RollingBack, _) => plan.roll_back(),
        (_, Goal::Rollback) => plan.abort("requested by an administrator".to_owned()),
        (Phase::Preparing, _) => plan.prepare(),
        (Phase::Upgrading, _) => plan.switch(),
        (Phase::Upgraded, _) => plan.plan_upgraded(),
    }
    plan.status
}

/// Returns a value that changes whenever the upgrade advances. During preparation, it includes the download
/// progress.
pub(super) fn position(upgrade: &Upgrade) -> Value {
    let Progress { phase, switched, reports, .. } = &upgrade.status;
    json!([upgrade.spec.id, phase, switched, (*phase == Phase::Preparing).then_some(reports)])
}

/// Whether [`next`] would change nothing, regardless of the cluster state.
pub(super) fn is_at_rest(upgrade: &Upgrade) -> bool {
    let has_failed = |machine| upgrade.state_of(machine) == Some(State::Failed);
    let mut servers = upgrade.spec.machines.iter().filter(|machine| machine.server_name().is_some());
    let is_held = upgrade.status.phase == Phase::Upgraded && upgrade.spec.goal == Goal::Upgrade;
    upgrade.status.phase.is_over() || is_held && !servers.any(has_failed)
}

/// The order in which servers restart: the leader is last, so that leadership moves only once.
pub fn servers_in_order(cluster: &Cluster) -> Vec<&Machine> {
    let mut servers: Vec<_> = cluster.servers.iter().collect();
    servers.sort_by_key(|(_, server)| server.leads);
    servers.into_iter().map(|(machine, _)| machine).collect()
}

/// Returns the reason, if any, why an upgrade in the `Upgraded` phase cannot be finalized.
pub fn finalize_blocker(upgrade: &Upgrade, cluster: &Cluster) -> Option<String> {
    let machines = &upgrade.spec.machines;
    if let Some(late) = cluster.servers.keys().find(|server| !machines.contains(*server)) {
        return Some(format!("{late} joined after the upgrade started: roll back, and upgrade again"));
    }
    // Do not count a machine that is down as upgraded: its report is stale, and the new binary may have
    // caused the outage.
    let runs_new =
        |machine: &Machine| cluster.is_up(machine) && upgrade.state_of(machine) == Some(State::Upgraded);
    let is_behind = |machine: &&Machine| cluster.has(machine) && !runs_new(machine);
    let behind: Vec<&Machine> = machines.iter().filter(is_behind).collect();
    (!behind.is_empty()).then(|| {
        format!(
            "the new binary does not run on {}: wait, roll back, or exclude nodes with --skip",
            names(&behind)
        )
    })
}

struct Plan<'a> {
    upgrade: &'a Upgrade,
    cluster: &'a Cluster,
    waited: Duration,
    status: Progress,
}

impl<'a> Plan<'a> {
    fn prepare(&mut self) {
        let silent = self.machines(|_, state| state.is_none());
        let busy = self.machines(|_, state| state != Some(State::Prepared));
        if let Some(failure) = self.failure(|_| true) {
            self.abort(failure);
        } else if !silent.is_empty() && self.waited > SILENCE_MAX {
            let cause = if silent.iter().any(|machine| self.cluster.is_up(machine)) {
                "a machine must reach a server and run the service from `kontiki install`"
            } else {
                "down or unreachable"
            };
            self.abort(format!("no response from {}: {cause}; exclude nodes with --skip", names(&silent)));
        } else if busy.is_empty() {
            self.enter(Phase::Upgrading);
        } else if self.waited > STALL_MAX {
            self.abort(format!("the download on {} made no progress for {STALL_MAX:?}", names(&busy)));
        } else {
            self.status.message = format!("sending the binary to {}", names(&busy));
        }
    }

    fn switch(&mut self) {
        let switched = &self.upgrade.status.switched;
        let busy =
            self.machines(|machine, state| switched.contains(machine) && state != Some(State::Upgraded));
        let remaining = self.machines(|machine, _| !switched.contains(machine));
        if let Some(failure) = self.failure(|machine| switched.contains(machine)) {
            self.abort(failure);
        } else if !busy.is_empty() && self.is_late() {
            self.status.switched.retain(|machine| !busy.contains(&machine));
            self.abort(format!("no report from {} in time", names(&busy)));
        } else if !busy.is_empty() {
            self.status.message = format!("upgrading {}", names(&busy));
        } else if let Some(server) = self.first_server(&remaining) {
            if self.may_restart(server) {
                self.status.switched.insert(server.clone());
                self.status.message = format!("upgrading {server}");
            }
        } else if remaining.is_empty() {
            self.enter(Phase::Upgraded);
        } else {
            let batch = self.node_batch(&remaining);
            self.status.message = format!("upgrading {}", names(&batch));
            self.status.switched.extend(batch.into_iter().cloned());
        }
    }

    /// Handles the `Upgraded` phase. Only a server failure triggers a rollback. A rollback restarts the
    /// servers, and a node must not be able to cause that by reporting a failure.
    fn plan_upgraded(&mut self) {
        if let Some(failure) = self.failure(|machine| machine.server_name().is_some()) {
            self.abort(failure);
        } else if self.upgrade.spec.goal == Goal::Finalize {
            match finalize_blocker(self.upgrade, self.cluster) {
                Some(obstacle) => self.status.message = obstacle,
                None => self.enter(Phase::Finalizing),
            }
        }
    }

    /// Rolls back nodes first, so that none is newer than a server.
    fn roll_back(&mut self) {
        let switched = &self.upgrade.status.switched;
        let is_down = |machine: &Machine| {
            !self.cluster.is_up(machine) && (machine.server_name().is_none() || self.waited > RESTART_MAX)
        };
        let busy = self.machines(|machine, state| match switched.contains(machine) {
            true => matches!(state, Some(State::Prepared | State::Trying)) && !is_down(machine),
            false => state == Some(State::Upgraded) && !is_down(machine),
        });
        let remaining =
            self.machines(|machine, state| switched.contains(machine) && state != Some(State::Failed));
        let nodes = self.node_batch(&remaining);
        if !busy.is_empty() && !self.is_late() {
            self.status.message = format!("rolling back {}", names(&busy));
        } else if !nodes.is_empty() {
            self.status.switched.retain(|machine| !nodes.contains(&machine));
            self.status.message = format!("rolling back {}", names(&nodes));
        } else if let Some(first) = self.first_server(&remaining) {
            // Roll back a server that is down first. The new binary may have caused its failure, and
            // restarting that server does not affect the quorum.
            let is_dead =
                |machine: &&Machine| self.cluster.servers.get(*machine).is_some_and(|server| !server.is_live);
            let server = remaining.iter().copied().find(is_dead).unwrap_or(first);
            if self.may_restart(server) {
                self.status.switched.remove(server);
                self.status.message = format!("rolling back {server}");
            }
        } else {
            let absent = self.machines(|_, state| matches!(state, Some(State::Trying | State::Upgraded)));
            self.status.switched.clear();
            self.enter(Phase::RolledBack);
            if !absent.is_empty() {
                self.status.message =
                    format!("unreachable, and will roll back on reconnecting: {}", names(&absent));
            }
        }
    }

    /// Waits for all machines to commit to the new binary. There is no timeout, because an uncommitted
    /// machine could still roll back, and its old binary could not read data written after finalization.
    fn finalize(&mut self) {
        let busy = self.machines(|_, state| state != Some(State::Committed));
        if busy.is_empty() {
            self.enter(Phase::Finalized);
        } else {
            self.status.message =
                format!("replacing the old binary on {}{}", names(&busy), self.remedy(&busy));
        }
    }

    fn enter(&mut self, phase: Phase) {
        self.status.phase = phase;
        self.status.message.clear();
    }

    fn abort(&mut self, reason: String) {
        self.enter(Phase::RollingBack);
        self.status.reason = reason;
    }

    /// Whether `server` can restart safely. If not, records the reason in the status.
    fn may_restart(&mut self, server: &Machine) -> bool {
        let may = self.cluster.can_spare(server);
        if !may {
            let down = self.cluster.servers.iter().filter(|(_, server)| !server.is_live);
            let down: Vec<&Machine> = down.map(|(machine, _)| machine).collect();
            self.status.message =
                format!("waiting for {}: quorum requires {server}{}", names(&down), self.remedy(&down));
        }
        may
    }

    /// Returns advice to append to a message, if one of the `awaited` machines is a dead server.
    fn remedy(&self, awaited: &[&Machine]) -> String {
        let dead = awaited.iter().filter(|machine| !self.cluster.is_up(machine));
        let name =
            dead.filter_map(|machine| machine.server_name()).next().filter(|_| self.waited > RESTART_MAX);
        // Unlike `--server-name`, this flag also works with 0.1.0, which may be the installed command.
        name.map(|name| {
            format!(
                "; start {name}, or if it is permanently lost, remove it with `kontiki leave --server {name}`"
            )
        })
        .unwrap_or_default()
    }

    /// Returns the matching machines that participate and are still in the cluster.
    fn machines(&self, matches: impl Fn(&Machine, Option<State>) -> bool) -> Vec<&'a Machine> {
        let upgrade = self.upgrade;
        let present = upgrade.spec.machines.iter().filter(|machine| self.cluster.has(machine));
        present.filter(|machine| matches(machine, upgrade.state_of(machine))).collect()
    }

    fn failure(&self, counts: impl Fn(&Machine) -> bool) -> Option<String> {
        let machine =
            *self.machines(|machine, state| counts(machine) && state == Some(State::Failed)).first()?;
        Some(format!("{machine}: {}", self.upgrade.status.reports.get(machine)?.message))
    }

    fn first_server(&self, among: &[&Machine]) -> Option<&'a Machine> {
        servers_in_order(self.cluster).into_iter().find(|server| among.contains(server))
    }

    fn node_batch(&self, among: &[&'a Machine]) -> Vec<&'a Machine> {
        let size = (self.cluster.nodes.len() / NODE_BATCH_DIVISOR).max(1);
        among.iter().copied().filter(|machine| machine.server_name().is_none()).take(size).collect()
    }

    fn is_late(&self) -> bool {
        let trial = Duration::from_secs(self.upgrade.spec.timeout_seconds);
        self.waited > trial.saturating_mul(2).saturating_add(TURN_MARGIN)
    }
}

fn names(machines: &[&Machine]) -> String {
    let named: Vec<String> = machines.iter().take(NAMED_MAX).map(ToString::to_string).collect();
    match machines.len() - named.len() {
        0 => named.join(", "),
        more => format!("{} and {more} more", named.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::{
        super::{Node, Report, Server},
        *,
    };

    /// Runs one step and returns the phase and the switched machines. Machines are written like
    /// `a:Upgraded+`; names from `m` on are nodes. Suffixes: `+` switched, `*` leader, `!` down, `?` left the
    /// cluster, `~` not participating.
    fn step(phase: Phase, goal: Goal, machines: &str, waited_s: u64) -> String {
        let status = status_after(phase, goal, machines, waited_s);
        let mut switched: Vec<char> =
            status.switched.iter().filter_map(|machine| machine.to_string().pop()).collect();
        switched.sort_unstable();
        format!("{:?} {}", status.phase, String::from_iter(switched)).trim().to_owned()
    }

    fn status_after(phase: Phase, goal: Goal, machines: &str, waited_s: u64) -> Progress {
        let (mut upgrade, mut cluster) = (Upgrade::default(), Cluster::default());
        (upgrade.status.phase, upgrade.spec.goal, upgrade.spec.timeout_seconds) = (phase, goal, 120);
        for word in machines.split(' ') {
            let (name, state) = word.trim_end_matches(['+', '*', '!', '?', '~']).split_once(':').unwrap();
            let machine = if name < "m" { Machine::server(name) } else { Machine::node(name) };
            let is_up = !word.contains('!');
            if name < "m" && !word.contains('?') {
                let server = Server { votes: true, leads: word.contains('*'), is_live: is_up };
                cluster.servers.insert(machine.clone(), server);
            } else if !word.contains('?') {
                cluster.nodes.insert(machine.clone(), Node { is_ready: is_up, architecture: String::new() });
            }
            if let Ok(state) = serde_json::from_value(state.into()) {
                upgrade.status.reports.insert(machine.clone(), Report { state, message: String::new() });
            }
            upgrade.status.switched.extend(word.contains('+').then(|| machine.clone()));
            upgrade.spec.machines.extend((!word.contains('~')).then_some(machine));
        }
        let status = next(&upgrade, &cluster, Duration::from_secs(waited_s));
        assert!(!is_at_rest(&upgrade) || status == upgrade.status);
        status
    }

    fn check(phase: Phase, goal: Goal, cases: &[(&str, u64, &str)]) {
        for (machines, waited_s, expected) in cases {
            assert_eq!(step(phase, goal, machines, *waited_s), *expected, "{machines} after {waited_s} s");
        }
    }

    #[test]
    fn nothing_restarts_until_every_machine_has_the_binary() {
        check(
            Phase::Preparing,
            Goal::Upgrade,
            &[
                ("a:Prepared m:Fetching", 100, "Preparing"),
                ("a:Prepared m:Fetching", 2000, "RollingBack"),
                ("a:Prepared m:", 50, "Preparing"),
                ("a:Prepared m:", 70, "RollingBack"),
                ("a:Prepared m:Failed", 0, "RollingBack"),
                ("a:Prepared m:Prepared n:? o:~", 0, "Upgrading"),
            ],
        );
    }

    #[test]
    fn servers_upgrade_serially_preserving_quorum_and_then_nodes() {
        check(
            Phase::Upgrading,
            Goal::Upgrade,
            &[
                ("a:Prepared* b:Prepared c:Prepared m:Prepared", 0, "Upgrading b"),
                ("a:Prepared* b:Trying+ c:Prepared m:Prepared", 0, "Upgrading b"),
                ("a:Prepared* b:Upgraded+ c:Prepared m:Prepared", 0, "Upgrading bc"),
                ("a:Prepared* b:Upgraded+! c:Prepared m:Prepared", 9999, "Upgrading b"),
                ("a:Prepared* b:Upgraded+! c:Prepared d:Prepared e:Prepared", 0, "Upgrading bc"),
                ("a:Prepared* b:Upgraded+ c:Upgraded+ m:Prepared", 0, "Upgrading abc"),
                ("a:Prepared* m:Prepared", 0, "Upgrading a"),
                ("a:Upgraded+* m:Prepared n:Prepared", 0, "Upgrading am"),
                ("a:Upgraded+* m:Upgraded+", 0, "Upgraded am"),
                ("a:Prepared* b:Upgraded+ c:Failed+", 0, "RollingBack bc"),
                ("a:Prepared* b:Upgraded+ c:Trying+!", 400, "RollingBack b"),
            ],
        );
    }

    #[test]
    fn a_node_moves_no_other_machine_out_of_its_turn() {
        check(
            Phase::Upgrading,
            Goal::Upgrade,
            &[
                ("a:Trying+ b:Prepared m:Failed", 0, "Upgrading a"),
                ("a:Trying+ b:Prepared m:Committed", 0, "Upgrading a"),
            ],
        );
        check(
            Phase::Upgraded,
            Goal::Upgrade,
            &[("a:Upgraded+ m:Failed+", 0, "Upgraded am"), ("a:Failed+ m:Upgraded+", 0, "RollingBack am")],
        );
    }

    #[test]
    fn a_rollback_takes_nodes_first_and_is_not_held_up_by_dead_ones() {
        check(Phase::Upgraded, Goal::Rollback, &[("a:Upgraded+", 0, "RollingBack a")]);
        check(
            Phase::RollingBack,
            Goal::Upgrade,
            &[
                ("a:Upgraded+ m:Upgraded+", 0, "RollingBack a"),
                ("a:Upgraded+ m:Upgraded", 0, "RollingBack a"),
                ("a:Upgraded+ m:Upgraded", 400, "RollingBack"),
                ("a:Upgraded+ m:Upgraded!", 0, "RollingBack"),
                ("a:Upgraded+* b:Upgraded+ c:Trying+", 0, "RollingBack abc"),
                ("a:Upgraded+* b:Upgraded+ c:Failed+", 0, "RollingBack ac"),
                ("a:Upgraded+* b:Upgraded+ c:Failed+!", 9999, "RollingBack abc"),
                ("a:Upgraded+* b:Upgraded+ c:Upgraded+!", 0, "RollingBack ab"),
                ("a:Upgraded+* b:Upgraded! c:Returned", 0, "RollingBack a"),
                ("a:Returned* b:Returned c:Upgraded!", 5, "RollingBack"),
                ("a:Returned* b:Returned c:Upgraded!", 30, "RolledBack"),
                ("a:Upgraded+* b:Upgraded+ c:Upgraded! d:Returned e:Returned", 30, "RollingBack a"),
                ("a:Upgraded+* b:Upgraded+ c:Trying+!", 30, "RollingBack ab"),
                ("a:Returned b:Failed+ m:Prepared", 0, "RolledBack"),
            ],
        );
    }

    #[test]
    fn a_wait_for_a_dead_server_names_the_command_that_ends_it() {
        for (phase, machines, waited_s, is_named) in [
            (Phase::RollingBack, "a:Upgraded+* b:Upgraded+ c:Upgraded!", 30, true),
            (Phase::RollingBack, "a:Upgraded+* b:Upgraded+ c:Returned!", 5, false),
            (Phase::Upgrading, "a:Prepared* b:Prepared c:Upgraded+!", 30, true),
            (Phase::Finalizing, "a:Committed+* b:Upgraded+ c:Upgraded+!", 30, true),
            (Phase::Finalizing, "a:Committed+* b:Committed+ c:Upgraded+", 30, false),
        ] {
            let message = status_after(phase, Goal::Upgrade, machines, waited_s).message;
            assert_eq!(message.contains("`kontiki leave --server c`"), is_named, "{machines}: {message}");
        }
    }

    #[test]
    fn an_upgrade_is_finalized_only_when_no_machine_can_roll_back() {
        check(
            Phase::Upgraded,
            Goal::Finalize,
            &[
                ("a:Upgraded+ m:Upgraded+", 0, "Finalizing am"),
                ("a:Upgraded+ m:Failed+", 0, "Upgraded am"),
                ("a:Upgraded+ m:Upgraded+!", 0, "Upgraded am"),
                ("a:Upgraded+ b:Upgraded+! c:Upgraded+", 0, "Upgraded abc"),
                ("a:Upgraded+ b:~", 0, "Upgraded a"),
            ],
        );
        check(
            Phase::Finalizing,
            Goal::Rollback,
            &[
                ("a:Committed+ m:Upgraded+!", 99_999, "Finalizing am"),
                ("a:Committed+ m:Upgraded+?", 0, "Finalized am"),
                ("a:Committed+ m:Committed+", 0, "Finalized am"),
            ],
        );
    }

    #[test]
    fn download_progress_restarts_the_timeout_only_during_preparation() {
        let at = |phase, message: &str| {
            let report = Report { state: State::Fetching, message: message.to_owned() };
            let status =
                Progress { phase, reports: [(Machine::node("n"), report)].into(), ..Progress::default() };
            position(&Upgrade { status, ..Upgrade::default() })
        };
        assert_ne!(at(Phase::Preparing, "1"), at(Phase::Preparing, "2"));
        assert_eq!(at(Phase::Upgrading, "1"), at(Phase::Upgrading, "2"));
    }
}
