//! Backs up, moves and restores the local volume of a database that keeps writing, and interrupts these
//! operations with faults.

mod database;
mod location;

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{Node as NodeObject, PersistentVolume};
use kontiki::client::volume_backups::{RECOVERY, REQUEST, Request, State, Verb};
use kontiki::client::{self, refs, volume_tasks, volumes::annotation};
use kontiki::operations::{lineage, volumes::Controller};
use kontiki::simulation::engine::server::Server;
use kontiki::simulation::engine::{
    Cluster, Direction, Failure, Fault, FaultTarget, Node, Reach, Tree, World, generate_cluster_keys,
};
use kontiki::{Builder, Client, Component};
use rand::Rng;
use serde_json::json;
use tokio::time::{sleep, timeout};

use self::database::Database;
use self::location::Location;
use crate::batch::Booted;
use crate::limits::{BOOT_MS, LONG_LOG, SETTLE_MS};
use crate::recovery::{CONTROLLERS, IDLE_MS};
use crate::scenarios::expect;

const NODES: usize = 3;
/// Number of volume operations requested per seed. Each request is followed by a fault.
const ROUNDS: usize = 4;
/// The duration of a fault and of the pauses before and after it. Roughly as long as a volume move.
const PAUSE_MS: Range<u64> = 1..5_000;
/// How long a lost machine stays down. It may return before, during or after the restore.
const OUTAGE_MS: Range<u64> = 8_000..25_000;
/// The shortest volume backup interval that the controller accepts.
const BACKUP_INTERVAL: Duration = Duration::from_secs(60);
/// Deadline in seconds for the volume to become usable after the last fault.
const CONVERGENCE_S: u64 = 300;
/// Interval in seconds between the operator's restore requests while the volume is unusable after a disk
/// loss.
const RESTORE_RETRY_S: u64 = 20;

/// A cluster with one database.
pub struct Volumes {
    cluster: Cluster,
    database: Database,
    /// The name of the PersistentVolume.
    name: String,
    has_lost_disk: bool,
}

impl Booted for Volumes {
    fn cluster(&mut self) -> &mut Cluster {
        &mut self.cluster
    }

    fn play_seed(&mut self, _seed: u64) -> Result<(), Failure> {
        self.cluster.nodes.iter_mut().for_each(|node| node.start(&mut self.cluster.world));
        for _ in 0..ROUNDS {
            let verb = self.pick(&[Verb::Move, Verb::Move, Verb::Move, Verb::Backup, Verb::Restore]);
            self.request(verb)?;
            self.pause()?;
            self.disturb()?;
            self.pause()?;
        }
        self.cluster.repair_until(u64::MAX);
        self.converge()?;
        self.cluster.coverage.merge(&self.database.history.lock().coverage);
        Ok(())
    }
}

impl Volumes {
    /// Starts a cluster whose database has its first backup.
    pub fn boot(batch: u64, directory: &Path, loud: bool) -> Result<Self, Failure> {
        let (mut world, location) = (World::new(batch), Arc::new(Location::default()));
        let (mut servers, mut nodes, count) = (Vec::new(), Vec::new(), if batch % 8 == 1 { 3 } else { 1 });
        generate_cluster_keys(&directory.join("pki"))?;
        for index in 0..count {
            let (mut server, location) =
                (Server::new(&mut world, index, count, LONG_LOG, directory), location.clone());
            server.options.enabled_controllers = CONTROLLERS.map(str::to_owned).into();
            server.options.disable = vec![Component::Console, Component::Monitoring];
            server.configure.push(Arc::new(move |builder: Builder| {
                builder.plugin(Controller::new(location.clone(), BACKUP_INTERVAL))
            }));
            lineage::create(&server.options.data_dir).map_err(Failure::setup)?;
            servers.push(server);
        }
        for index in 0..NODES {
            let root_dir = directory.join(format!("node-{index}"));
            std::fs::create_dir(&root_dir).map_err(Failure::setup)?;
            let mut node =
                Node::new(&mut world, index, count, Some(node_sim::Disk { root_dir, trash_seconds: 10 }));
            node.volume_engine = Some(location.clone());
            world.set_idle_ms(node.host, IDLE_MS);
            nodes.push(node);
        }
        let database = Database { directory: directory.to_owned(), location, history: Arc::default() };
        let mut cluster = Cluster::of(world, servers, nodes, batch, loud);
        cluster.world.set_idle_ms(cluster.clients, IDLE_MS);
        cluster.observer = Some(Box::new(database.clone()));
        cluster.start();
        let mut volumes = Self { cluster, database, name: String::new(), has_lost_disk: false };
        volumes.populate()?;
        Ok(volumes)
    }

    fn populate(&mut self) -> Result<(), Failure> {
        self.call(|client| async move {
            match client.create(&stateful_set()).await {
                Err(error) if !error.is_already_exists() => Err(error),
                _ => Ok(()),
            }
        })?;
        self.cluster.pass(SETTLE_MS)?;
        let all = self.call(|client| async move { client.list::<PersistentVolume>("", "").await })?;
        self.name = refs::name(all.first().ok_or_else(|| Failure::new("boot", "no volume was provisioned"))?)
            .to_owned();
        self.converge()?;
        // Stop the agents, because their file I/O threads would not survive a fork. Each seed restarts them.
        self.cluster.nodes.iter_mut().for_each(|node| node.kill(&mut self.cluster.world));
        self.cluster.pass(IDLE_MS)
    }

    fn disturb(&mut self) -> Result<(), Failure> {
        let (node, for_ms) =
            (self.cluster.chance.random_range(0..NODES), self.cluster.chance.random_range(PAUSE_MS));
        match self.cluster.chance.random_range(0..8) {
            0 => self.request(Verb::Cancel)?,
            1 => {
                self.cluster.note(format_args!("the location fails for {for_ms} ms"));
                self.cluster.coverage.hit("fault: the location fails");
                self.database.location.0.lock().is_down = true;
                self.cluster.pass(for_ms)?;
                self.database.location.0.lock().is_down = false;
            }
            2 => self.lose_machine(node)?,
            3 | 4 => {
                let any = FaultTarget::Server(node % self.cluster.servers.len());
                let fault = self.pick(&[
                    Fault::Kill(FaultTarget::StoreLeader),
                    Fault::PowerOff(any),
                    Fault::Pause(any),
                ]);
                self.cluster.inject_fault(fault, for_ms);
            }
            _ => _ = self.strike_node(node, for_ms),
        }
        Ok(())
    }

    /// Injects a random fault on a node. Returns whether the node lost power.
    fn strike_node(&mut self, node: usize, for_ms: u64) -> bool {
        let target = FaultTarget::Node(node);
        let cut = Fault::Cut(target, Reach::All, Direction::Both);
        let fault = self.pick(&[
            Fault::Kill(target),
            Fault::PowerOff(target),
            Fault::PowerOff(target),
            Fault::Pause(target),
            cut,
        ]);
        self.database.history.lock().disturbed.insert(self.cluster.nodes[node].name.clone());
        self.cluster.inject_fault(fault, for_ms) && matches!(fault, Fault::PowerOff(_))
    }

    /// Fails the node that runs the database, or node `fallback` if no pod is running. The operator then
    /// requests a restore or sets the out-of-service taint.
    fn lose_machine(&mut self, fallback: usize) -> Result<(), Failure> {
        let node =
            self.cluster.nodes.iter().position(|node| !node.machine.running().is_empty()).unwrap_or(fallback);
        let (name, for_ms) =
            (self.cluster.nodes[node].name.clone(), self.cluster.chance.random_range(OUTAGE_MS));
        if self.strike_node(node, for_ms) && self.pick(&[false, true]) {
            self.cluster.note(format_args!("{name} loses its disk"));
            self.cluster.coverage.hit("fault: a node loses its disk");
            Tree::default().write(&self.database.directory.join(&name)).map_err(Failure::setup)?;
            self.has_lost_disk = true;
        }
        if self.pick(&[false, true]) {
            self.cluster.pass(OUTAGE_MS.start)?;
            self.pause()?;
            return self.request(Verb::Restore);
        }
        self.database.history.lock().may_restore = true;
        self.set_out_of_service(name.clone(), true)?;
        self.cluster.pass(for_ms)?;
        self.set_out_of_service(name, false)
    }

    fn set_out_of_service(&mut self, name: String, is_set: bool) -> Result<(), Failure> {
        self.cluster.note(format_args!("{name} is out of service: {is_set}"));
        self.call(move |client| {
            let (name, key) = (name.clone(), "node.kubernetes.io/out-of-service");
            async move {
                let node = Box::new(client.get::<NodeObject>("", &name).await?);
                let mut taints = json!(node.spec)["taints"].as_array().cloned().unwrap_or_default();
                taints.retain(|taint| taint["key"] != key);
                taints.extend(is_set.then(|| json!({"key": key, "effect": "NoExecute"})));
                client.merge_if_unchanged(&*node, json!({"spec": {"taints": taints}})).await.map(drop)
            }
        })
    }

    fn request(&mut self, verb: Verb) -> Result<(), Failure> {
        let target = self.cluster.chance.random_range(0..2 * NODES);
        let node = self.cluster.nodes.get(target).map(|node| node.name.clone());
        let request = Request { id: self.cluster.now_ms().to_string(), verb, node, ..Request::default() };
        self.cluster.note(format_args!("{request:?}"));
        self.cluster.coverage.add(format!("request: {verb:?}"), 1);
        self.database.history.lock().may_restore |= verb == Verb::Restore;
        let name = self.name.clone();
        self.call(move |client| {
            let (name, patch) =
                (name.clone(), json!({"metadata": {"annotations": {REQUEST: json!(request).to_string()}}}));
            async move { client.merge::<PersistentVolume>("", &name, &patch).await.map(drop) }
        })
    }

    /// Waits until no volume operation is running, one pod uses the valid copy of the volume, and all other
    /// copies are in the trash.
    fn converge(&mut self) -> Result<(), Failure> {
        let mut outcome = Ok(());
        for second in 1..=CONVERGENCE_S {
            self.cluster.pass(1000)?;
            let name = self.name.clone();
            let volume = self.call(move |client| {
                let name = name.clone();
                async move { client.get::<PersistentVolume>("", &name).await.map(Box::new) }
            })?;
            outcome = self.check_converged(&volume);
            if outcome.is_ok() {
                break;
            }
            if self.has_lost_disk && second.is_multiple_of(RESTORE_RETRY_S) {
                self.request(Verb::Restore)?;
            }
        }
        outcome
    }

    fn check_converged(&self, volume: &PersistentVolume) -> Result<(), Failure> {
        let (state, history) = (State::of(volume).map_err(Failure::setup)?, self.database.history.lock());
        let nodes = self.cluster.nodes.iter().map(|node| &node.name);
        let copies: Vec<_> = nodes
            .filter(|node| self.database.directory.join(format!("{node}/volumes/{}", self.name)).exists())
            .collect();
        let is_idle = state.operation.is_none()
            && annotation(&volume.metadata, REQUEST).is_none()
            && volume_tasks::hold(volume).is_none();
        let is_used =
            history.running.values().flatten().count() == 1 && history.epoch == volume_tasks::epoch(volume);
        expect(is_idle && is_used && copies.len() == 1 && state.last_backup.is_some(), "liveness", || {
            format!(
                "copies on {copies:?}, pods {:?}, {}",
                history.running,
                json!(volume.metadata.annotations)
            )
        })
    }

    /// Tries the servers in turn until a call succeeds.
    fn call<T: Send + 'static, F: Future<Output = Result<T, client::Error>> + Send + 'static>(
        &mut self,
        call: impl Fn(Client) -> F + Send + 'static,
    ) -> Result<T, Failure> {
        let mut clients: Vec<Client> = self.cluster.admins.iter().cloned().map(Client::new).collect();
        self.cluster.wait("a request of the operator", BOOT_MS, async move {
            loop {
                let attempt = Box::pin(call(clients[0].clone()));
                if let Ok(Ok(response)) = timeout(Duration::from_secs(2), attempt).await {
                    return response;
                }
                clients.rotate_left(1);
                sleep(Duration::from_millis(IDLE_MS)).await;
            }
        })
    }

    fn pause(&mut self) -> Result<(), Failure> {
        let ms = self.cluster.chance.random_range(PAUSE_MS);
        self.cluster.pass(ms)
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.cluster.chance.random_range(0..choices.len())]
    }
}

/// Builds the simulated database's StatefulSet. Its pod keeps writing for a second after termination starts.
fn stateful_set() -> StatefulSet {
    let labels = json!({"app": "database"});
    let container = json!({"name": "main", "image": "database:1", "volumeMounts": [{"name": "data", "mountPath": "/data"}]});
    let template = json!({
        "metadata": {"labels": labels, "annotations": {"simulated.kontiki.io/stop-after": "1s"}},
        "spec": {"automountServiceAccountToken": false, "containers": [container]},
    });
    let claim = json!({
        "metadata": {"name": "data", "annotations": {RECOVERY: "automatic"}},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}},
    });
    let set = json!({
        "metadata": {"namespace": "default", "name": "database"},
        "spec": {"selector": {"matchLabels": labels}, "template": template, "volumeClaimTemplates": [claim]},
    });
    serde_json::from_value(set).expect("the manifest is constant")
}
