//! Simulates point-in-time reads, undelete and rollback. An operation's dry run defines the outcome expected
//! from the real run.

use std::collections::BTreeSet;

use anyhow::Result;
use history::wire::{Report, Step, Verb};
use serde_json::Value;

use super::Recovery;
use super::limits::WINDOW_S;
use super::objects::{CLAIMS, Contents, NAMESPACE, SECRETS, VOLUMES, WRITTEN, collection, contents, items};
use crate::scenarios::expect;

/// An earlier state of the namespace.
#[derive(Clone)]
pub struct PointInTime {
    revision: i64,
    at_ms: u64,
    contents: Contents,
}

impl Recovery {
    pub(super) fn record_moment(&mut self) {
        if self.objects.has_namespace() {
            let (revision, at_ms) = (self.objects.revision, self.cluster.now_ms());
            self.moments.push(PointInTime { revision, at_ms, contents: self.expected.clone() });
        }
    }

    /// Picks a recorded state, biased toward recent ones.
    pub(super) fn recent_moment(&mut self) -> Option<PointInTime> {
        let count = self.moments.len();
        let index = self.pick(0..count).max(self.pick(0..count))?;
        Some(self.moments[index].clone())
    }

    /// Checks that every member returns the recorded state, unless its retention has expired.
    pub(super) fn read_past(&mut self, moment: &PointInTime) -> Result<()> {
        for server in self.members.clone() {
            for resource in WRITTEN {
                let path = format!("/kontiki/v1/at/{}{}", moment.revision, collection(resource));
                let (code, body) = self.request(server, "GET", &path, &Value::Null)?;
                let age_s = (self.cluster.now_ms() - moment.at_ms).div_ceil(1000);
                if code == 410 && resource == SECRETS && age_s >= WINDOW_S {
                    self.cluster.coverage.hit("reads of expired history");
                    continue;
                }
                let mut expected = moment.contents.clone();
                expected.retain(|key, _| key.0 == resource);
                expect(code == 200 && contents(resource, &items(body.clone())) == expected, "past", || {
                    format!("{path} at server-{server} was {expected:?} {age_s} s ago, but is {body}")
                })?;
            }
        }
        Ok(())
    }

    /// Undeletes or rolls back the namespace.
    pub(super) fn go_back(&mut self, command: &str, to: &PointInTime, prune: bool) -> Result<()> {
        let path = format!("/kontiki/v1/{command}?namespace={NAMESPACE}&to={}&prune={prune}", to.revision);
        let Some(report) = self.rehearse_and_run(&path)? else { return Ok(()) };
        for step in report.steps.iter().filter(|step| step.error.is_none() || step.partial) {
            if step.object.resource == CLAIMS && step.action == Verb::Create {
                self.cluster.coverage.hit("claims undeleted");
                self.get(&format!("{}/{}", collection(CLAIMS), step.object.name))?;
            }
            let Some(resource) = WRITTEN.into_iter().find(|one| *one == step.object.resource) else {
                continue;
            };
            let key = (resource, step.object.name.clone());
            match step.action {
                Verb::Create | Verb::Update => {
                    self.expected.extend(to.contents.get(&key).map(|then| (key.clone(), then.clone())))
                }
                Verb::Delete => drop(self.expected.remove(&key)),
                Verb::Skip => {}
            }
        }
        let is_back = to.contents.iter().all(|(key, then)| {
            self.expected.get(key).is_some_and(|now| now == then || command == "undelete")
        });
        Ok(expect(is_back || !report.complete, "dry-run", || {
            format!(
                "{path} claims to be complete, but gives {:?} instead of {:?}",
                self.expected, to.contents
            )
        })?)
    }

    pub(super) fn undelete_volume(&mut self, name: &str) -> Result<()> {
        self.rehearse_and_run(&format!("/kontiki/v1/undelete?resource={VOLUMES}&name={name}")).map(drop)
    }

    /// Runs a command as a dry run and then for real. Returns `None` if the command is rejected.
    fn rehearse_and_run(&mut self, path: &str) -> Result<Option<Report>> {
        let volumes = items(self.get(&collection(VOLUMES))?);
        let compacted = self.compacted_revision();
        let Some(plan) = self.report(&format!("{path}&dryRun=true"))? else { return Ok(None) };
        let report = self.report(path)?;
        let (planned, done) = (summary(&plan), report.as_ref().map(summary));
        if Some(&planned) == done.as_ref() {
            self.cluster.coverage.hit("dry runs that matched");
            return Ok(report);
        }
        // A compaction since the dry run can change the result without creating a revision, because it
        // expires the history of Secrets.
        if (compacted..self.compacted_revision()).contains(&plan.revision)
            && done == Some(with_expired_secrets(&planned))
        {
            self.cluster.coverage.hit("dry runs overtaken by a compaction");
            return Ok(report);
        }
        // The result may differ from the dry run only if the cluster changed in between: controllers keep
        // writing, and a volume's grace period may end at any time.
        let remaining = contents(VOLUMES, &items(self.get(&collection(VOLUMES))?));
        let is_overtaken = report.as_ref().map_or(self.cluster.revision(), |report| report.planned_at)
            != plan.planned_at
            || contents(VOLUMES, &volumes).keys().any(|volume| !remaining.contains_key(volume));
        self.cluster.coverage.hit("dry runs overtaken by a write");
        expect(is_overtaken, "dry-run", || format!("{path} planned {planned:?}, but did {done:?}"))?;
        Ok(report)
    }

    /// The latest compaction that any member has applied.
    fn compacted_revision(&self) -> i64 {
        let stores = self.members.iter().filter_map(|server| self.cluster.servers[*server].store());
        stores.map(|store| store.compacted_revision().0).max().unwrap_or(0)
    }

    fn report(&mut self, path: &str) -> Result<Option<Report>> {
        let server = self.any_member();
        let (code, body) = self.request(server, "POST", path, &Value::Null)?;
        self.cluster.remark(format_args!("{body}"));
        if matches!(code, 404 | 409 | 410) {
            self.cluster.coverage.hit("undeletes and rollbacks refused");
            return Ok(None);
        }
        anyhow::ensure!(code == 200, "{path}: {body}");
        Ok(Some(serde_json::from_value(body)?))
    }
}

/// Summarizes the steps of an undelete or rollback that write an object or fail. Omits the default service
/// account, because its controller may create it first.
fn summary(report: &Report) -> BTreeSet<String> {
    let line = |Step { action, object, error, .. }: &Step| {
        let outcome = if error.is_some() { " (incomplete)" } else { "" };
        ((*action != Verb::Skip || error.is_some())
            && (object.resource != "serviceaccounts" || error.is_some()))
        .then(|| format!("{action:?} {}/{}{outcome}", object.resource, object.name))
    };
    report.steps.iter().filter_map(line).collect()
}

/// Returns the [`summary`] expected for the `planned` steps once the history of Secrets has expired.
fn with_expired_secrets(planned: &BTreeSet<String>) -> BTreeSet<String> {
    let others = planned.iter().filter(|line| !line.contains(&format!(" {SECRETS}/")));
    others.cloned().chain([format!("Skip {SECRETS}/ (incomplete)")]).collect()
}
