//! Faults of nodes and of the backup location, and the operator's response to a lost machine.

use anyhow::Result;
use kontiki::client::refs;
use kontiki::simulation::engine::{Direction, Fault, FaultTarget, Reach, Tree};
use rand::Rng;
use serde_json::{Value, json};
use volume_backups::resources::{OperationSpec, OperationType, Phase, VolumeOperation};

use super::Recovery;
use super::limits::{DETECTION_MS, HANG_MS, LOSS_MS, NOT_READY_MS, PAUSE_MS, QUIET_MS, SKIP_MS};
use super::model::{self, Outage};
use super::objects::{OWNER, VOLUMES};
use super::transfers::OPERATIONS;

impl Recovery {
    /// Aims a fault at a running operation.
    pub(super) fn interrupt(&mut self, operation: &VolumeOperation) -> Result<()> {
        let (VolumeOperation { spec, status, .. }, member) = (operation, self.any_member());
        let source = status.volumes.first().map(|volume| &volume.node);
        let nodes = source.into_iter().chain([&status.node]).filter_map(|name| model::index(name));
        let (node, for_ms) = (self.pick(nodes).unwrap_or(0), self.cluster.chance.random_range(PAUSE_MS));
        match self.cluster.chance.random_range(0..13) {
            0 => self.update(&format!("{OPERATIONS}/{}", refs::name(operation)), |it| {
                it["spec"]["cancel"] = true.into()
            })?,
            1 => self.fail_location(for_ms),
            2 => _ = self.damage_backup(&spec.volume),
            3 => self.back_up(member)?,
            4 => self.backup.clone().map_or(Ok(()), |backup| self.restore(member, backup))?,
            5 => {
                let target = FaultTarget::Server(member);
                let fault = self.pick([Fault::Kill(target), Fault::PowerOff(target), Fault::Pause(target)]);
                self.cluster.inject_fault(fault.expect("there are choices"), for_ms);
                self.cluster.pass(for_ms + QUIET_MS)?;
                self.await_members()?;
            }
            6..9 => _ = self.fail_node(node, for_ms),
            9..12 => self.lose_machine(node)?,
            _ => self.delete_and_undelete(node, for_ms)?,
        }
        Ok(())
    }

    /// Deletes a StatefulSet with its claims and undeletes it, often while a failed node delays the operation.
    fn delete_and_undelete(&mut self, node: usize, for_ms: u64) -> Result<()> {
        let Some(before) = self.moments.last().filter(|_| self.objects.has_namespace()).cloned() else {
            return Ok(());
        };
        if self.cluster.chance.random() {
            self.fail_node(node, for_ms);
        }
        self.cluster.coverage.hit("deletions during an operation");
        self.delete_set(OWNER)?;
        self.settle()?;
        self.observe()?;
        self.go_back("undelete", &before, false)
    }

    /// Injects a random fault into a node, and returns whether it lost power.
    pub(super) fn fail_node(&mut self, node: usize, for_ms: u64) -> bool {
        let target = FaultTarget::Node(node);
        let fault = match self.cluster.chance.random_range(0..6) {
            0 => Fault::Kill(target),
            1 => Fault::Pause(target),
            2 => Fault::Cut(target, Reach::Servers, Direction::Both),
            3 => Fault::Cut(target, Reach::All, Direction::Both),
            _ => Fault::PowerOff(target),
        };
        self.strike_node(node, fault, for_ms) && matches!(fault, Fault::PowerOff(_))
    }

    pub(super) fn strike_node(&mut self, node: usize, fault: Fault, for_ms: u64) -> bool {
        self.mark_unreachable(node, for_ms);
        self.cluster.inject_fault(fault, for_ms)
    }

    pub(super) fn mark_unreachable(&self, node: usize, for_ms: u64) {
        let reachable_ms = &mut self.model.lock().reachable_ms[node];
        *reachable_ms = (self.cluster.now_ms() + for_ms).max(*reachable_ms);
    }

    /// Fails a node, whose volumes the operator then recovers with a taint or by request. The machine returns
    /// before, during or after the recovery.
    pub(super) fn lose_machine(&mut self, node: usize) -> Result<()> {
        let (name, for_ms) =
            (self.cluster.nodes[node].name.clone(), self.cluster.chance.random_range(LOSS_MS));
        if self.fail_node(node, for_ms) && self.cluster.chance.random() {
            self.write_node_disk(node, &Tree::default())?;
        }
        self.cluster.pass(NOT_READY_MS)?;
        if self.cluster.chance.random_ratio(1, 5) {
            self.start_outage(Outage::SlowDownloads, PAUSE_MS.end);
        }
        if self.cluster.chance.random_ratio(1, 3) {
            self.allow_recovery();
            self.set_out_of_service(&name, true)?;
            let wait_ms = self.cluster.chance.random_range(PAUSE_MS);
            self.cluster.pass(wait_ms)?;
            self.await_operations()?;
            self.mark_unreachable(node, 0);
            return self.set_out_of_service(&name, false);
        }
        self.read_objects()?;
        let mut volumes = self.objects.names(VOLUMES);
        volumes.retain(|volume| self.objects.node_of(volume).as_ref() == Some(&name));
        for volume in volumes {
            self.submit(OperationSpec { type_: OperationType::Restore, volume, ..OperationSpec::default() })?;
        }
        self.await_operations()
    }

    pub(super) fn lose_target(&mut self, volume: String) -> Result<()> {
        let name =
            self.submit(OperationSpec { type_: OperationType::Move, volume, ..OperationSpec::default() })?;
        let phase = if self.cluster.chance.random() { Phase::Switching } else { Phase::Finishing };
        let target = self.await_phase(&name, phase)?.and_then(|it| model::index(&it.status.node));
        target.map_or(Ok(()), |node| self.lose_machine(node))
    }

    pub(super) fn fail_location(&mut self, for_ms: u64) {
        let outages = [Outage::Refusing, Outage::Hung, Outage::Unmounted, Outage::Full, Outage::TooSmall];
        let outage = self.pick(outages).expect("there are choices");
        self.start_outage(outage, for_ms);
    }

    /// Fills the location with a failed backup, whose repository is often damaged before it is pruned.
    pub(super) fn fill_location(&mut self, volume: &str) -> Result<()> {
        self.start_outage(Outage::TooSmall, PAUSE_MS.start);
        self.submit(OperationSpec { volume: volume.to_owned(), ..OperationSpec::default() })?;
        self.cluster.pass(PAUSE_MS.start)?;
        if self.cluster.chance.random() {
            self.damage_backup(volume);
        }
        self.skip_ahead(SKIP_MS);
        Ok(())
    }

    /// Deletes or corrupts a file in a volume's repository.
    pub(super) fn damage_backup(&mut self, volume: &str) -> Option<()> {
        let files = self.model.lock().location.repositories.get(volume)?.files();
        let path = self
            .pick(files.keys().filter(|path| path.starts_with("data/") || path.starts_with("snapshots/")))?;
        let is_corruption = path.starts_with("data/") && self.cluster.chance.random_ratio(1, 3);
        let verb = if is_corruption { "corrupted" } else { "lost" };
        self.cluster.note(format_args!("{path} of {volume} is {verb}"));
        self.cluster.coverage.add(format!("fault: a file of a backup is {verb}"), 1);
        self.model.lock().location.damage(volume, path, is_corruption);
        Some(())
    }

    /// Waits until the cluster must have noticed all faults of the location. A current outage continues.
    pub(super) fn await_detection(&mut self) -> Result<()> {
        let (mut wait_ms, now_ms) = (DETECTION_MS, self.cluster.now_ms());
        let outage = self.model.lock().location.outage.clone();
        if let Some((outage, _)) = outage.filter(|(_, time)| time.contains(&now_ms)) {
            wait_ms += HANG_MS;
            self.start_outage(outage, wait_ms + 2 * PAUSE_MS.start);
        }
        Ok(self.cluster.pass(wait_ms)?)
    }

    /// Advances all wall clocks, so that backups, retries, expiry and the reading of samples become due.
    pub(super) fn skip_ahead(&mut self, ms: u64) {
        let cluster = &mut self.cluster;
        cluster.note(format_args!("all clocks advance by {ms} ms"));
        let hosts =
            cluster.servers.iter().map(|one| one.host).chain(cluster.nodes.iter().map(|one| one.host));
        hosts.chain([cluster.clients]).for_each(|host| cluster.world.shift_clock(host, ms as i64));
        self.model.lock().location.skipped_ms += ms;
        self.mark_unwatched(0);
    }

    /// Records that the servers cannot be expected to check the location before `for_ms` have passed.
    pub(super) fn mark_unwatched(&self, for_ms: u64) {
        let watched_ms = &mut self.model.lock().location.watched_ms;
        *watched_ms = (self.cluster.now_ms() + for_ms).max(*watched_ms);
    }

    fn start_outage(&mut self, outage: Outage, for_ms: u64) {
        let now_ms = self.cluster.now_ms();
        self.cluster.note(format_args!("the location is {outage:?} for {for_ms} ms"));
        self.cluster.coverage.add(format!("fault: the location is {outage:?}"), 1);
        self.model.lock().location.outage = Some((outage, now_ms..now_ms + for_ms));
        self.mark_unwatched(for_ms + if outage == Outage::Hung { HANG_MS } else { 0 });
    }

    fn set_out_of_service(&mut self, name: &str, is_set: bool) -> Result<()> {
        self.cluster.note(format_args!("{name} is out of service: {is_set}"));
        let (path, key) = (format!("/api/v1/nodes/{name}"), "node.kubernetes.io/out-of-service");
        self.update(&path, |node| {
            let mut taints = node["spec"]["taints"].as_array().cloned().unwrap_or_default();
            taints.retain(|taint| taint["key"] != key);
            taints.extend(is_set.then(|| json!({"key": key, "effect": "NoExecute"})));
            node["spec"]["taints"] = Value::Array(taints);
        })
    }
}
