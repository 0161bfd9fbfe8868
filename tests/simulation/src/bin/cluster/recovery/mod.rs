//! Combines deletions, recovery features, volume operations and faults at random, and checks that no data is
//! lost (invariants D1 to D3 and D5 to D7).
//!
//! Operations run sequentially. Node outages, clock skew, key rotations and all grace periods continue in the
//! background. After each operation, the driver compares the API objects and node disks with the state that
//! the user requested. The [`model`] checks the data that pods find in their volumes at all times.

mod backups;
mod faults;
mod limits;
mod model;
mod objects;
mod pairs;
mod past;
mod plan;
mod protection;
mod requests;
mod servers;
mod transfers;
mod volumes;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use kontiki::simulation::engine::{
    Cluster, Failure, Fault, FaultTarget, Node, Tree, World, generate_cluster_keys,
};
use rand::Rng;
use rand::seq::IteratorRandom;
use volume_backups::{Summary, resources::OperationType};

use self::limits::{
    BOOT_WRITES, ERASURE_MS, IDLE_MS, NODES, PAUSE_MS, QUIET_MS, SERVERS, SETTLE_MS, WINDOW_S,
};
use self::model::Location;
use self::objects::{Contents, Objects, SETS};
use self::plan::Operation;
pub use self::servers::copy;
use crate::batch::Booted;

/// Options that select the recovery operations.
#[derive(Clone, clap::Args)]
pub struct Options {
    /// With --recovery, draw only from these operations.
    #[arg(long, value_delimiter = ',', requires = "recovery")]
    operations: Vec<Operation>,
    /// Run each of --operations once, in the given order.
    #[arg(long, requires = "operations")]
    in_order: bool,
    /// With --recovery, the number of operations for each seed.
    #[arg(long, default_value_t = 12)]
    steps: usize,
    /// With --recovery, run each ordered pair of operations, one for each seed.
    #[arg(long, requires = "recovery", conflicts_with = "operations")]
    pub pairs: bool,
    /// With --pairs, start only with these operations.
    #[arg(long, value_delimiter = ',', requires = "pairs")]
    first: Vec<Operation>,
    /// With --pairs, continue only with these operations.
    #[arg(long, value_delimiter = ',', requires = "pairs")]
    second: Vec<Operation>,
}

impl Options {
    /// The flags that select these options.
    pub fn flags(&self) -> Vec<String> {
        let mut flags = vec!["--recovery".to_owned(), format!("--steps={}", self.steps)];
        for (flag, list) in
            [("operations", &self.operations), ("first", &self.first), ("second", &self.second)]
        {
            flags.extend((!list.is_empty()).then(|| format!("--{flag}={}", names(list))));
        }
        flags.extend(self.in_order.then(|| "--in-order".to_owned()));
        flags.extend(self.pairs.then(|| "--pairs".to_owned()));
        flags
    }
}

/// Formats operations as the value of a flag.
fn names(operations: &[Operation]) -> String {
    let names = operations.iter().filter_map(|one| Some(one.to_possible_value()?.get_name().to_owned()));
    names.collect::<Vec<_>>().join(",")
}

/// A cluster, and the state that its user and operator expect.
pub struct Recovery {
    cluster: Cluster,
    options: Options,
    directory: PathBuf,
    /// The servers that should be serving.
    members: BTreeSet<usize>,
    /// The number of nodes that have joined.
    nodes: usize,
    model: model::Handle,
    /// The names of the volume operations that have finished, and descriptions of the others.
    finished: BTreeSet<String>,
    unfinished: Vec<String>,
    awaited_revision: i64,
    /// The UID of the namespace `kube-system`.
    cluster_uid: String,
    /// The API objects after the last operation.
    objects: Objects,
    /// The contents that the user wrote, or that were reported as restored.
    expected: Contents,
    /// Earlier states since the last restore, oldest first.
    moments: Vec<past::PointInTime>,
    volumes: BTreeMap<String, volumes::Volume>,
    /// The UIDs of the claims that the user has asked to delete.
    deleted_claims: BTreeSet<String>,
    backup: Option<backups::Backup>,
    server_snapshots: BTreeMap<usize, servers::Image>,
    node_snapshots: Vec<Tree>,
    is_rotating: bool,
    /// The operations run so far, included in failure reports.
    done: Vec<Operation>,
    /// The second operation of a pair, until it starts.
    second: Option<Operation>,
}

impl Booted for Recovery {
    fn cluster(&mut self) -> &mut Cluster {
        &mut self.cluster
    }

    fn play_seed(&mut self, seed: u64) -> Result<(), Failure> {
        let outcome = self.run(seed);
        self.cluster.coverage.merge(&self.model.lock().coverage);
        outcome.map_err(|why| {
            let failure = why.downcast().unwrap_or_else(|why| Failure::new("operation", format!("{why:#}")));
            Failure::new(&failure.check, format!("{}, after {:?}", failure.detail, self.done))
        })
    }
}

impl Recovery {
    /// Starts a cluster with two databases and some history.
    pub fn boot(batch: u64, directory: &Path, loud: bool, options: Options) -> Result<Self> {
        let variant = if options.pairs { plan::PAIRS_VARIANT } else { batch };
        let (mut world, founders) = (World::new(batch), plan::founders(variant));
        generate_cluster_keys(&directory.join("pki"))?;
        let model = model::Handle::new(directory, Location::new(plan::has_remote_location(variant)));
        let servers = (0..SERVERS).map(|index| {
            servers::machine(&mut world, index, founders, plan::grace_s(variant), directory, model.clone())
        });
        let servers = servers.collect::<Result<_>>()?;
        let mut nodes = Vec::new();
        for index in 0..NODES {
            let root_dir = volumes::root(directory, index);
            std::fs::create_dir(&root_dir)?;
            let disk = node_sim::Disk { root_dir, trash_seconds: plan::trash_s(variant) };
            nodes.push(Node::new(&mut world, index, SERVERS, Some(disk)));
            nodes[index].volume_engine = Some(model.engine(index));
        }
        let mut recovery = Self {
            cluster: Cluster::of(world, servers, nodes, batch, loud),
            options,
            directory: directory.to_owned(),
            members: BTreeSet::new(),
            nodes: NODES - 1,
            model: model.clone(),
            finished: BTreeSet::new(),
            unfinished: Vec::new(),
            awaited_revision: 0,
            cluster_uid: String::new(),
            objects: Objects::default(),
            expected: Contents::new(),
            moments: Vec::new(),
            volumes: BTreeMap::new(),
            deleted_claims: BTreeSet::new(),
            backup: None,
            server_snapshots: BTreeMap::new(),
            node_snapshots: Vec::new(),
            is_rotating: false,
            done: Vec::new(),
            second: None,
        };
        recovery.cluster.observer = Some(Box::new(model));
        recovery.set_members((0..founders).collect());
        recovery.populate()?;
        Ok(recovery)
    }

    fn populate(&mut self) -> Result<()> {
        self.cluster.world.set_idle_ms(self.cluster.clients, IDLE_MS);
        self.members.clone().into_iter().for_each(|server| self.start_server(server));
        self.await_members()?;
        self.install_snapshots()?;
        (0..self.nodes).for_each(|node| self.start_node(node));
        self.cluster_uid = api::meta::uid(&self.get(servers::KUBE_SYSTEM)?).to_owned();
        for (set, replicas) in SETS.into_iter().zip([2, 1]) {
            self.apply_set(set, replicas)?;
        }
        self.apply_budget()?;
        for _ in 0..BOOT_WRITES {
            self.cluster.pass(WINDOW_S * 1000 / 4)?;
            self.write()?;
            self.observe()?;
        }
        ensure!(
            self.volumes.len() == self.objects.names(objects::CLAIMS).len() && !self.volumes.is_empty(),
            "the databases do not run: {}",
            self.get("/api/v1/events")?
        );
        self.converge()?;
        self.snapshot()?;
        // Stop the agents, because their file I/O threads would not survive a fork. Each seed restarts them.
        self.cluster.nodes.iter_mut().for_each(|node| node.kill(&mut self.cluster.world));
        Ok(self.cluster.pass(QUIET_MS)?)
    }

    fn start_node(&mut self, node: usize) {
        let node = &mut self.cluster.nodes[node];
        self.cluster.world.set_idle_ms(node.host, IDLE_MS);
        node.start(&mut self.cluster.world);
    }

    fn run(&mut self, seed: u64) -> Result<()> {
        (0..self.nodes).for_each(|node| self.start_node(node));
        let Options { mut operations, in_order, steps, pairs, .. } = self.options.clone();
        if operations.is_empty() {
            operations = plan::operations(&mut self.cluster.chance);
        }
        if pairs {
            self.run_pair(seed)?;
        } else if in_order {
            operations.into_iter().try_for_each(|operation| self.step(operation))?;
        } else {
            // Limit the attempts, because the cluster's state may not allow any of the selected operations.
            for _ in 0..steps * steps {
                if self.done.len() < steps {
                    let operation = *self.pick(&operations).context("no operations")?;
                    self.step(operation)?;
                }
            }
        }
        self.cluster.repair_until(u64::MAX);
        self.model.lock().location.outage = None;
        let erased_ms = self.cluster.now_ms() + ERASURE_MS;
        if self.is_rotating {
            self.finish_rotation()?;
        }
        self.cluster.pass(erased_ms.saturating_sub(self.cluster.now_ms()))?;
        self.await_members()?;
        self.converge()?;
        self.check_single_cluster()?;
        self.orphaned_volumes().iter().try_for_each(|name| self.recover_volume(name))?;
        self.check_node_statuses()
    }

    fn step(&mut self, operation: Operation) -> Result<()> {
        self.cluster.note(format_args!("OPERATION {operation:?}"));
        self.done.push(operation);
        let Some(outcome) = self.attempt(operation) else {
            self.cluster.note(format_args!("skipped"));
            self.done.pop();
            return Ok(());
        };
        outcome?;
        self.cluster.coverage.add(format!("operation: {operation:?}"), 1);
        if self.is_rotating {
            self.rotate()?;
        }
        self.settle()?;
        self.observe().map(drop)
    }

    /// Chooses a target and runs the operation. Returns `None` if it is not possible now.
    fn attempt(&mut self, operation: Operation) -> Option<Result<()>> {
        let is_writable = !self.objects.is_namespace_terminating();
        let (member, members) = (self.any_member(), self.members.len());
        let running: Vec<_> = (0..NODES).filter(|node| self.cluster.nodes[*node].is_up).collect();
        let (node, volume) = (self.pick(running), self.any_volume());
        let pause_ms = self.cluster.chance.random_range(PAUSE_MS);
        match operation {
            Operation::Write => is_writable.then(|| self.write()),
            Operation::Scale => {
                let (set, replicas) = (self.pick(SETS)?, self.pick(0..=2)?);
                is_writable.then(|| self.apply_set(set, replicas))
            }
            Operation::DeleteSet => {
                self.pick(self.objects.names(objects::STATEFUL_SETS)).map(|set| self.delete_set(&set))
            }
            Operation::DeleteClaim => {
                self.pick(self.objects.names(objects::CLAIMS)).map(|claim| self.delete_claim(&claim))
            }
            Operation::DeleteNamespace => self.objects.has_namespace().then(|| self.delete_namespace()),
            Operation::DeleteVolume => {
                self.pick(self.objects.released_volumes()).map(|name| self.delete_volume(&name))
            }
            Operation::ReadPast => self.pick(self.moments.clone()).map(|moment| self.read_past(&moment)),
            Operation::Undelete => {
                self.recent_moment().filter(|_| is_writable).map(|to| self.go_back("undelete", &to, false))
            }
            Operation::Rollback => {
                let prune = self.cluster.chance.random();
                self.recent_moment().filter(|_| is_writable).map(|to| self.go_back("rollback", &to, prune))
            }
            Operation::UndeleteVolume => {
                self.pick(self.unlisted_volumes()).map(|name| self.undelete_volume(&name))
            }
            Operation::RecoverVolume => {
                self.pick(self.orphaned_volumes()).map(|name| self.recover_volume(&name))
            }
            Operation::Backup => Some(self.back_up(member)),
            Operation::Restore => self.backup.clone().map(|backup| self.restore(member, backup)),
            Operation::UndoPodDeletion => (members == 1).then(|| self.undo_pod_deletion(member)),
            Operation::Join => {
                (0..SERVERS).find(|spare| !self.members.contains(spare)).map(|spare| self.join(spare))
            }
            Operation::Leave => (members > 1).then(|| self.leave(member)),
            Operation::Rotate => (!self.is_rotating).then(|| self.rotate()),
            Operation::FinishRotation => self.is_rotating.then(|| self.finish_rotation()),
            Operation::Wait => Some(self.cluster.pass(pause_ms).map_err(Into::into)),
            Operation::Snapshot => Some(self.snapshot()),
            Operation::RestartServer => Some(self.restart_server(member)),
            Operation::LoseServerDisk => Some(self.lose_server_disk(member)),
            Operation::RevertServerDisk => {
                // A server whose disk was reverted to a snapshot can be detected only if the other servers
                // form a majority.
                let servers: Vec<_> = self.server_snapshots.keys().copied().collect();
                let server = self.pick(servers).filter(|_| members == SERVERS)?;
                self.server_snapshots.remove(&server).map(|image| self.revert_server(server, image))
            }
            Operation::LoseNodeDisk => Some(self.replace_node_disk(node?, &Tree::default())),
            Operation::RevertNodeDisk => {
                let snapshot = self.node_snapshots[node?].clone();
                Some(self.replace_node_disk(node?, &snapshot))
            }
            Operation::CloneNodeDisk => Some(self.clone_node_disk(node?)),
            Operation::NodeOutage => {
                self.fail_node(node?, pause_ms);
                Some(Ok(()))
            }
            Operation::WrongClock => {
                let target = self.pick([
                    FaultTarget::Server(member),
                    FaultTarget::StoreLeader,
                    FaultTarget::Node(node?),
                ])?;
                let hours: i64 = self.pick([-240, -2, 2, 240])?;
                self.cluster.inject_fault(Fault::Clock(target, hours * 3_600_000), pause_ms);
                Some(Ok(()))
            }
            Operation::BackUpVolume => Some(self.transfer(OperationType::Backup, volume?)),
            Operation::MoveVolume => Some(self.transfer(OperationType::Move, volume?)),
            Operation::RestoreVolume => Some(self.transfer(OperationType::Restore, volume?)),
            Operation::RollBackVolume => self.roll_back_volume(&volume?),
            Operation::CloneVolume => self.clone_volume(volume.filter(|_| is_writable)?),
            Operation::TransferSet => self.transfer_set(),
            Operation::AddNode => volume.filter(|_| self.nodes < NODES).map(|volume| self.add_node(volume)),
            Operation::LoseMachine => Some(self.lose_machine(node?)),
            Operation::LoseTarget => Some(self.lose_target(volume?)),
            Operation::LocationOutage => {
                self.fail_location(pause_ms);
                Some(Ok(()))
            }
            Operation::DamageBackup => {
                self.damage_backup(volume.as_ref()?)?;
                Some(if self.cluster.chance.random() {
                    self.transfer(OperationType::Backup, volume?)
                } else {
                    Ok(())
                })
            }
            Operation::FillLocation => Some(self.fill_location(&volume?)),
            Operation::AwaitDetection => Some(self.await_detection()),
            Operation::SkipAhead => {
                self.skip_ahead(limits::SKIP_MS);
                Some(Ok(()))
            }
        }
    }

    fn snapshot(&mut self) -> Result<()> {
        let trees = (0..NODES).map(|node| Tree::read(&volumes::root(&self.directory, node)));
        self.node_snapshots = trees.collect::<Result<_, _>>()?;
        self.snapshot_servers()
    }

    /// Lets the controllers react.
    fn settle(&mut self) -> Result<()> {
        for _ in 0..SETTLE_MS / QUIET_MS {
            let revision = self.cluster.revision();
            self.cluster.pass(QUIET_MS)?;
            if self.cluster.revision() == revision {
                break;
            }
        }
        Ok(())
    }

    /// Checks the objects and the volumes, and remembers the state for later rollbacks. Returns the volumes as
    /// the cluster reports them.
    fn observe(&mut self) -> Result<Vec<Summary>> {
        self.read_operations()?;
        self.read_objects()?;
        self.check_volumes()?;
        self.note_used_volumes();
        self.record_moment();
        self.check_protection()
    }

    fn pick<T>(&mut self, choices: impl IntoIterator<Item = T>) -> Option<T> {
        choices.into_iter().choose(&mut self.cluster.chance)
    }
}
