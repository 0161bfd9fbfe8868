//! Checks that a volume is protected whenever the cluster says so (invariant D5), and that the cluster returns
//! to normal after the last fault.

use anyhow::Result;
use api::meta;
use kontiki::Client;
use kontiki::client::volume_tasks::HOLD;
use kontiki::simulation::engine::{Failure, server};
use serde_json::Value;
use volume_backups::Summary;
use volume_backups::resources::{OperationSpec, OperationType};

use super::Recovery;
use super::limits::{
    AGE_ERROR_MS, BACKUP_INTERVAL, CONVERGENCE_POLL_MS, CONVERGENCE_ROUNDS, PATIENCE_ROUNDS, RECOVERY_MS,
    RETRY_SKIP_MS,
};
use super::objects::{CLAIMS, PODS, VOLUMES};
use super::plan::Operation;
use super::transfers::REQUEST;
use crate::scenarios::expect;

impl Recovery {
    /// Checks that each protected volume has a restorable backup that is as recent as reported.
    pub(super) fn check_protection(&mut self) -> Result<Vec<Summary>> {
        let (member, asked_ms) = (self.any_member(), self.model.lock().location.wall_ms());
        let list = async { Ok(volume_backups::list(&Client::new(server::client([member]))).await?) };
        let summaries = self.drive(RECOVERY_MS, list)??;
        let (model, has_wrong_times) = (self.model.lock(), self.done.contains(&Operation::WrongClock));
        for Summary { name, backup_age_seconds, .. } in &summaries {
            let Some(age_s) = backup_age_seconds else { continue };
            let is_true = model
                .location
                .credible_backups(name)
                .any(|backup| has_wrong_times || backup.taken_ms + age_s * 1000 + AGE_ERROR_MS >= asked_ms);
            expect(is_true, "protected", || {
                let snapshots = model.location.repositories.get(name).map(|one| one.snapshots.values());
                format!(
                    "{name} is reported with a backup of {age_s} s ago, which cannot be restored: {snapshots:?}"
                )
            })?;
            self.cluster.coverage.hit("protected volumes checked");
        }
        Ok(summaries)
    }

    /// Waits until all operations have ended, and the pods run and have recent backups.
    pub(super) fn converge(&mut self) -> Result<()> {
        let mut problems = Vec::new();
        for round in 1..=CONVERGENCE_ROUNDS {
            let summaries = self.observe()?;
            let stopped = self.stopped_volumes();
            problems = self.problems(&summaries);
            problems.extend(stopped.iter().map(|names| format!("the pod of {names:?} does not run")));
            if problems.is_empty() {
                return Ok(());
            }
            self.cluster.remark(format_args!("waiting, because {problems:?}"));
            if round.is_multiple_of(PATIENCE_ROUNDS) {
                self.skip_ahead(RETRY_SKIP_MS);
            }
            if !self.unfinished.iter().any(|operation| operation.starts_with(REQUEST)) {
                stopped.iter().try_for_each(|volumes| self.rescue(volumes))?;
            }
            self.cluster.pass(CONVERGENCE_POLL_MS)?;
        }
        Err(Failure::new("liveness", problems.join("; ")).into())
    }

    /// Waits until no ready Node has the status of an earlier boot, as after a restore.
    pub(super) fn check_node_statuses(&mut self) -> Result<()> {
        for _ in 0..CONVERGENCE_ROUNDS {
            let list = self.get("/api/v1/nodes")?;
            let is_stale = |object: &Value| {
                let status = &object["status"];
                let mut conditions = status["conditions"].as_array().into_iter().flatten();
                let node = self.cluster.nodes.iter().find(|it| it.is_up && it.name == meta::name(object));
                conditions.any(|it| it["type"] == "Ready" && it["status"] == "True")
                    && node.is_some_and(|it| status["nodeInfo"]["bootID"] != it.machine.boot_id())
            };
            if !list["items"].as_array().into_iter().flatten().any(is_stale) {
                return Ok(());
            }
            self.cluster.pass(CONVERGENCE_POLL_MS)?;
        }
        Err(Failure::new("liveness", "a ready Node has the status of an earlier boot".to_owned()).into())
    }

    /// Acts as the operator of a pod that does not run after a disk fault, a restore, or a move in its absence.
    fn rescue(&mut self, volumes: &[String]) -> Result<()> {
        let nodes: Vec<_> = volumes.iter().map(|volume| self.objects.node_of(volume)).collect();
        let was_unused = volumes.iter().filter_map(|name| self.volumes.get(name)).any(|it| it.was_unused);
        for (volume, node) in volumes.iter().zip(&nodes) {
            let may_recover = self.model.lock().volumes[volume].may_recover;
            let spec = OperationSpec { volume: volume.clone(), ..OperationSpec::default() };
            if may_recover {
                self.submit(OperationSpec { type_: OperationType::Restore, ..spec.clone() })?;
            }
            // A restore leaves a volume without a backup on the lost machine, which can return.
            if *node != nodes[0] && (may_recover || was_unused) {
                self.submit(OperationSpec { type_: OperationType::Move, node: nodes[0].clone(), ..spec })?;
            }
        }
        Ok(())
    }

    fn problems(&self, summaries: &[Summary]) -> Vec<String> {
        let (mut problems, model) = (self.unfinished.clone(), self.model.lock());
        for volume in self.objects.live(VOLUMES) {
            // A claim whose VolumeSnapshot is lost stays blocked, so that no pod runs on an empty volume.
            let hold = volume["metadata"]["annotations"][HOLD].as_str();
            let hold = hold.filter(|_| model.volumes.contains_key(meta::name(volume)));
            problems.extend(hold.map(|why| format!("{} is held: {why}", meta::name(volume))));
        }
        let is_used = |name| {
            model.writer(name).is_some() && self.volumes.get(name).is_some_and(|it| it.claim_uid.is_some())
        };
        for summary in summaries.iter().filter(|one| model.location.is_remote && is_used(&one.name)) {
            if summary.backup_age_seconds.is_none_or(|age_s| age_s > BACKUP_INTERVAL.as_secs()) {
                problems.push(format!("{} has no recent backup{}", summary.name, summary.problems()));
            }
        }
        problems
    }

    /// Returns the volumes of the pods that do not run, although all of their volumes and data exist.
    fn stopped_volumes(&self) -> Vec<Vec<String>> {
        let (model, claims, volumes) =
            (self.model.lock(), self.objects.live(CLAIMS), self.objects.live(VOLUMES));
        let stopped = |source: &Value| {
            let claim =
                claims.iter().find(|it| source["persistentVolumeClaim"]["claimName"] == meta::name(it))?;
            let name =
                meta::name(volumes.iter().find(|it| it["spec"]["claimRef"]["uid"] == meta::uid(claim))?);
            let history = model.volumes.get(name)?;
            let is_intact =
                !history.may_recover && model.copies(name).iter().any(|it| it.write == history.head);
            let is_restorable = history.may_recover && model.location.is_remote && model.has_backup(name);
            (model.writer(name).is_none() && (is_intact || is_restorable)).then(|| name.to_owned())
        };
        let of_pod =
            |pod: &Value| pod["spec"]["volumes"].as_array()?.iter().map(stopped).collect::<Option<Vec<_>>>();
        self.objects.live(PODS).into_iter().filter_map(of_pod).collect()
    }
}
