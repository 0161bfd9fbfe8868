//! The stored settings and their transitions. This module performs no I/O.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::Values;

/// The cluster's settings, and how far each server follows them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct State {
    /// For each key, the last value that all servers ran with.
    pub(super) settings: Values,
    /// The change in progress. Empty if there is none, or if it is being reverted.
    pub(super) change: Values,
    /// The servers that run with the change.
    pub(super) applied: BTreeSet<String>,
    /// Where and why the last change failed.
    pub(super) failure: Option<String>,
    /// All servers, by name. A server that `kontiki run` did not start has no report.
    pub(super) servers: BTreeMap<String, Option<Report>>,
    /// The cluster ID of the store that this state was written to. A restore changes it. It is 0 after a
    /// write by version 0.1.0, which drops the field.
    pub(super) store_id: u64,
}

/// The settings that a server runs with.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Report {
    pub(super) values: Values,
    /// The digests of the files that must be identical, by key.
    pub(super) digests: Values,
}

/// A deviation from the cluster's settings.
#[derive(Debug, Serialize)]
pub struct Difference {
    /// One sentence, without the trailing period.
    pub problem: String,
    /// A command that fixes the problem or shows its cause.
    pub remedy: String,
}

impl State {
    /// Discards a change that was in progress before a restore. The restored server defines the settings.
    pub(super) fn enter_store(&mut self, store_id: u64) {
        if ![0, store_id].contains(&std::mem::replace(&mut self.store_id, store_id)) {
            self.change.clear();
            self.applied.clear();
        }
    }

    /// Records the current members, and the report of one of them.
    pub(super) fn observe(&mut self, members: &[String], server: &str, report: &Report) {
        self.servers.insert(server.to_owned(), Some(report.clone()));
        let mut known = std::mem::take(&mut self.servers);
        self.servers = members.iter().map(|name| (name.clone(), known.remove(name).flatten())).collect();
        self.applied.retain(|name| members.contains(name));
        self.settle();
    }

    /// Returns the server that must now apply or revert the change.
    pub(super) fn turn(&self) -> Option<&str> {
        let is_reverting = self.change.is_empty();
        self.servers.keys().find(|name| self.applied.contains(*name) == is_reverting).map(String::as_str)
    }

    /// Ends the turn of `server`, in which it tried `change`. A repeated or outdated result is ignored.
    pub(super) fn finish_turn(&mut self, server: &str, change: &Values, failure: Option<&str>) {
        if self.turn() != Some(server) || *change != self.change {
            return;
        }
        if change.is_empty() {
            self.applied.remove(server);
        } else if let Some(why) = failure {
            self.change.clear();
            self.failure = Some(format!("{server}: {why}"));
        } else {
            self.applied.insert(server.to_owned());
        }
        self.settle();
    }

    /// Completes a change that all servers have applied, and stores the values on which they agree.
    fn settle(&mut self) {
        if self.turn().is_some() {
            return;
        }
        self.change.clear();
        self.applied.clear();
        let reports: Option<Vec<&Report>> = self.servers.values().map(Option::as_ref).collect();
        let Some([first, others @ ..]) = reports.as_deref() else { return };
        let agree = |key: &String| others.iter().all(|other| other.values.get(key) == first.values.get(key));
        self.settings.retain(|key, _| !agree(key));
        self.settings.extend(first.values.clone().into_iter().filter(|(key, _)| agree(key)));
    }

    /// Whether a machine can inherit the settings. They are also empty before the servers have reported.
    pub(super) fn is_published(&self) -> bool {
        let is_waiting = self.servers.values().any(Option::is_none) && self.disputed_keys().next().is_some();
        !self.settings.is_empty() || self.reports().next().is_some() && !is_waiting
    }

    /// Returns the keys that some servers set, but for which no value is stored.
    pub(super) fn disputed_keys(&self) -> impl Iterator<Item = &String> {
        self.reports().flat_map(|(_, of)| of.values.keys()).filter(|key| !self.settings.contains_key(*key))
    }

    /// Returns each server's digest of the file for `key`.
    pub(super) fn digests<'a>(
        &'a self,
        key: &'a str,
    ) -> impl Iterator<Item = (&'a str, &'a Report, &'a str)> {
        self.reports().filter_map(move |(name, of)| Some((name, of, of.digests.get(key)?.as_str())))
    }

    fn reports(&self) -> impl Iterator<Item = (&str, &Report)> {
        self.servers.iter().filter_map(|(name, report)| Some((name.as_str(), report.as_ref()?)))
    }

    /// Lists the settings and files in which servers differ.
    pub(super) fn server_differences(&self) -> Vec<Difference> {
        if let Some(server) = self.turn() {
            let problem = format!("a change is waiting for the server {server}");
            return vec![Difference {
                problem,
                remedy: format!("journalctl --unit kontiki   # on {server}"),
            }];
        }
        // Nothing is stored before every server has reported, as during an upgrade from an older version.
        if self.settings.is_empty() && self.servers.values().any(Option::is_none) {
            return Vec::new();
        }
        let mut found = Vec::new();
        for (name, report) in self.reports() {
            found.extend(self.compare(&format!("the server {name}"), &report.values).map(
                |(key, problem)| {
                    let remedy = format!("kontiki config set {key}=VALUE   # or edit config.yaml on {name}");
                    Difference { problem, remedy }
                },
            ));
        }
        for (key, path) in &self.settings {
            let mut digests = self.digests(key);
            if let Some((first, _, digest)) = digests.next()
                && let Some((other, ..)) = digests.find(|(.., other)| *other != digest)
            {
                let problem = format!("the file for {key} differs between the servers {first} and {other}");
                found.push(Difference { problem, remedy: format!("sha256sum {path}   # on each server") });
            }
        }
        found
    }

    /// Lists the settings in which a node differs. `self` must have been read with the node's credentials.
    pub(super) fn node_differences(&self, values: &Values) -> Vec<Difference> {
        let difference = |(key, problem)| Difference {
            problem,
            remedy: format!(
                "kontiki install --{key} ''   # if it is not set here: journalctl --unit kontiki"
            ),
        };
        self.compare("this node", values).map(difference).collect()
    }

    fn compare<'a>(&'a self, who: &'a str, values: &'a Values) -> impl Iterator<Item = (&'a String, String)> {
        let keys: BTreeSet<&String> = values.keys().chain(self.settings.keys()).collect();
        keys.into_iter().filter_map(move |key| {
            let [own, stored] =
                [values, &self.settings].map(|of| of.get(key).map_or("unset", String::as_str));
            (own != stored)
                .then(|| (key, format!("{who} differs from the cluster: {key} is {own} instead of {stored}")))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn values(text: &str) -> Values {
        text.split(' ').filter_map(|pair| pair.split_once('=')).map(|(k, v)| (k.into(), v.into())).collect()
    }

    fn report(state: &mut State, members: &str, server: &str, text: &str) {
        let members: Vec<String> = members.split(' ').map(str::to_owned).collect();
        state.observe(&members, server, &Report { values: values(text), digests: Values::new() });
    }

    /// Returns two servers, of which the first has applied a change.
    fn halfway() -> State {
        let mut state = State::default();
        report(&mut state, "a b", "a", "x=1");
        report(&mut state, "a b", "b", "x=1");
        state.change = values("x=2");
        report(&mut state, "a b", "a", "x=2");
        state.finish_turn("a", &values("x=2"), None);
        state
    }

    #[test]
    fn only_values_that_all_servers_run_with_are_stored() {
        let mut state = State::default();
        for (members, server, runs_with, stored, differences) in [
            ("a b", "a", "x=1 y=1", "", 0),
            ("a b", "b", "x=1", "x=1", 1),
            ("a b", "b", "y=1", "x=1 y=1", 1),
            ("a b", "a", "y=1", "y=1", 0),
            ("restored", "restored", "z=1", "z=1", 0),
        ] {
            report(&mut state, members, server, runs_with);
            assert_eq!((&state.settings, state.server_differences().len()), (&values(stored), differences));
        }
    }

    #[test]
    fn settings_are_not_inherited_before_they_are_stored() {
        let mut state = State::default();
        assert!(!state.is_published());
        for (members, server, runs_with, is_published) in [
            // A joining server does not hold up other machines, with or without settings.
            ("a b", "a", "", true),
            ("a b", "a", "x=1", false),
            ("a b", "b", "x=1", true),
            ("a b c", "a", "x=1", true),
        ] {
            report(&mut state, members, server, runs_with);
            assert_eq!(state.is_published(), is_published, "{state:?}");
        }
    }

    #[test]
    fn a_change_is_stored_after_the_last_trial_has_passed() {
        let mut state = halfway();
        report(&mut state, "a b", "b", "x=2");
        state.finish_turn("a", &values("x=2"), Some("not its turn"));
        assert_eq!((state.turn(), &state.settings), (Some("b"), &values("x=1")));
        state.finish_turn("b", &values("x=2"), None);
        assert_eq!((state.turn(), &state.settings), (None, &values("x=2")));
    }

    #[test]
    fn a_failure_reverts_the_earlier_servers() {
        let mut state = halfway();
        state.finish_turn("b", &values("x=2"), Some("why"));
        state.finish_turn("a", &values("x=2"), None);
        assert_eq!((state.turn(), state.failure.as_deref()), (Some("a"), Some("b: why")));
        report(&mut state, "a b", "a", "x=1");
        state.finish_turn("a", &Values::new(), None);
        assert_eq!((state.turn(), &state.settings), (None, &values("x=1")));
    }

    #[test]
    fn a_restore_discards_the_change_in_progress() {
        for (store_id, server, turn, stored) in [
            (0, "b", Some("b"), "x=1"),
            (2, "b", Some("b"), "x=1"),
            (1, "a", None, "x=3"),
            (1, "b", None, "x=3"),
        ] {
            let mut state = State { store_id, ..halfway() };
            state.enter_store(2);
            report(&mut state, server, server, "x=3");
            assert_eq!((state.turn(), &state.settings), (turn, &values(stored)), "{store_id} {server}");
        }
    }

    #[test]
    fn removing_a_lost_server_completes_the_change() {
        let mut state = halfway();
        report(&mut state, "a", "a", "x=2");
        assert_eq!((state.turn(), &state.settings), (None, &values("x=2")));
    }
}
