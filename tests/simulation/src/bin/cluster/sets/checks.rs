//! Checks the rules of placement against the objects in each cluster.

use std::collections::BTreeSet;

use anyhow::Result;
use api::{meta, pointer::items};
use kontiki::simulation::engine::Failure;
use serde_json::Value;

use super::limits::{POLL_MS, ROLLOUT_MS};
use super::objects::{BUDGETS, CLAIMS, CONFIG_MAPS, DEPLOYMENTS, Kind, PLACEMENTS, PODS, STATEFUL_SETS};
use super::programs::Trouble;
use super::{HUB, MEMBERS, NAMES, Sets};
use crate::scenarios::expect;

/// Each entry is (kind, name, Placement) of an object that a member may delete only after a withdrawal. The
/// StatefulSet is recreated when its claim template changes, but its pod and claim must stay.
const TRACKED: [(Kind, &str, &str); 5] = [
    (DEPLOYMENTS, "web", "web"),
    (CONFIG_MAPS, "web", "web"),
    (BUDGETS, "web", "web"),
    (PODS, "db-0", "db"),
    (CLAIMS, "data-db-0", "db"),
];

impl Sets {
    /// Checks that the members still have each object that they had, unless it was withdrawn.
    pub(super) fn check_deletions(&mut self) -> Result<()> {
        for cluster in MEMBERS {
            for (kind, name, placement) in TRACKED {
                let uid = meta::uid(&self.get(cluster, kind.named(name))?).to_owned();
                let known = self.uids.insert((cluster, kind), uid.clone()).unwrap_or_default();
                if !known.is_empty() && known != uid {
                    expect(self.withdrawn.contains(&(cluster, placement)), "withdrawal", || {
                        format!("{} deleted {kind:?} {name}, which was not withdrawn", NAMES[cluster])
                    })?;
                    self.cluster.coverage.hit("withdrawn objects deleted");
                }
            }
        }
        Ok(())
    }

    /// Returns the members that have a share of the Deployment.
    pub(super) fn sharing(&mut self) -> Result<BTreeSet<usize>> {
        let placement = self.get(HUB, PLACEMENTS.named("web"))?;
        let shares = &placement["status"]["workloads"][0]["shares"];
        Ok(MEMBERS
            .into_iter()
            .filter(|&one| shares[NAMES[one]].as_i64().is_some_and(|share| share > 0))
            .collect())
    }

    /// Checks that `kubectl rollout status` does not succeed while a member runs an earlier version. `before`
    /// are the members that had a share before the edit.
    pub(super) fn check_rollout(&mut self, before: &BTreeSet<usize>) -> Result<()> {
        for _ in 0..ROLLOUT_MS / POLL_MS {
            self.cluster.pass(POLL_MS)?;
            let web = self.get(HUB, DEPLOYMENTS.named("web"))?;
            if meta::annotation(&web, client::placement::PLACED_BY).is_none() || !is_rolled_out(&web) {
                continue;
            }
            for &cluster in self.sharing()?.intersection(before) {
                let copy = self.get(cluster, DEPLOYMENTS.named("web"))?;
                expect(self.is_current(&copy["spec"]["template"]), "rollout", || {
                    format!("the hub reports {}, but {} has {copy}", web["status"], NAMES[cluster])
                })?;
            }
            self.cluster.coverage.hit("rollouts completed");
            break;
        }
        Ok(())
    }

    /// Returns how the set differs from the state that it must reach without partitions and mistakes.
    pub(super) fn difference(&mut self) -> Result<Option<Failure>> {
        let trouble = self.troubled.lock().filter(|(cluster, _)| self.manifests.clusters.contains(cluster));
        let (web, db) = (self.ready("web")?, self.ready("db")?);
        if let Some((cluster, Trouble::Broken)) = trouble {
            let cause = format!("in cluster {}: pod web", NAMES[cluster]);
            let is_reported = web["message"].as_str().is_some_and(|message| message.contains(&cause));
            let holds = is_reported && web["status"] == "False" && db["status"] == "False";
            return Ok(
                (!holds).then(|| Failure::new("health", format!("pods fail, but Ready is {web} and {db}")))
            );
        }
        if web["status"] != "True" {
            return Ok(Some(Failure::new("convergence", format!("the Placement web reports {web}"))));
        }
        let mut serving = 0;
        for cluster in self.manifests.clusters.clone() {
            let mut pods = self.list(cluster, PODS.named(""))?;
            pods.retain(|pod| meta::label(pod, "app") == Some("web") && is_ready(pod));
            serving += pods.iter().filter(|pod| self.is_current(pod)).count();
            if let Some(failure) = self.difference_in(cluster, !pods.is_empty())? {
                return Ok(Some(failure));
            }
        }
        if i64::try_from(serving)? < self.manifests.replicas {
            return Ok(Some(Failure::new(
                "health",
                format!("{serving} current pods are ready, but Ready is {web}"),
            )));
        }
        for cluster in MEMBERS {
            let is_unwanted = !self.may_have_strays && !self.manifests.clusters.contains(&cluster);
            if is_unwanted && !self.get(cluster, DEPLOYMENTS.named("web"))?.is_null() {
                return Ok(Some(Failure::new(
                    "convergence",
                    format!("{} keeps the Deployment", NAMES[cluster]),
                )));
            }
        }
        Ok(None)
    }

    fn difference_in(&mut self, cluster: usize, has_pods: bool) -> Result<Option<Failure>> {
        let (name, wanted) = (NAMES[cluster], self.manifests.db());
        let storage = "/spec/volumeClaimTemplates/0/spec/resources/requests/storage";
        let (db, budget) =
            (self.get(cluster, STATEFUL_SETS.named("db"))?, self.get(cluster, BUDGETS.named("web"))?);
        let failure = if db.pointer(storage) != wanted.pointer(storage) || db["status"]["readyReplicas"] != 1
        {
            Failure::new("convergence", format!("{name} has the StatefulSet {db}"))
        } else if self.get(cluster, CONFIG_MAPS.named("web"))?.is_null() {
            Failure::new("convergence", format!("{name} lacks the ConfigMap"))
        } else if has_pods && budget["status"]["disruptionsAllowed"].as_i64().unwrap_or(0) == 0 {
            Failure::new("budget", format!("{name} allows no disruption: {budget}"))
        } else {
            return Ok(None);
        };
        Ok(Some(failure))
    }

    /// Returns the `Ready` condition for the current spec of a Placement, or null.
    fn ready(&mut self, name: &str) -> Result<Value> {
        let placement = self.get(HUB, PLACEMENTS.named(name))?;
        let is_current = |one: &&Value| {
            one["type"] == "Ready" && one["observedGeneration"] == meta::generation(&placement)
        };
        Ok(items(&placement, "/status/conditions").find(is_current).cloned().unwrap_or_default())
    }

    /// Returns whether a pod or pod template has the current version.
    fn is_current(&self, pod: &Value) -> bool {
        meta::annotation(pod, "version").and_then(|text| text.parse::<u32>().ok())
            == Some(self.manifests.version)
    }
}

/// The test of `kubectl rollout status`.
fn is_rolled_out(deployment: &Value) -> bool {
    let count = |field: &str| deployment["status"][field].as_i64().unwrap_or(0);
    let updated = count("updatedReplicas");
    count("observedGeneration") >= meta::generation(deployment)
        && updated >= deployment["spec"]["replicas"].as_i64().unwrap_or(1)
        && updated >= count("replicas")
        && count("availableReplicas") >= updated
}

fn is_ready(pod: &Value) -> bool {
    items(pod, "/status/conditions").any(|one| one["type"] == "Ready" && one["status"] == "True")
}
