//! Combines edits, mistakes, deletions, partitions and restores in a set of three clusters, and checks the
//! rules of workload placement.
//!
//! Each cluster has a real server with its workload controllers, and runs the real placement controllers on a
//! second host. The driver plays the part of membership, which needs TLS: it writes the ClusterProfiles.

mod checks;
mod limits;
mod objects;
mod programs;

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::path::Path;

use anyhow::{Result, anyhow};
use api::objects::Target;
use client::Client;
use kontiki::Component;
use kontiki::simulation::engine::server::Server;
use kontiki::simulation::engine::{Cluster, Failure, HostId, Tree, World, generate_cluster_keys};
use multicluster::{Part, names, placement::Placements};
use raft::disk::SimDisk;
use rand::Rng;
use serde_json::json;
use store::engine::memory::MemoryEngine;

use self::limits::{CONVERGENCE_MS, IDLE_MS, PAUSE_MS, POLL_MS, REPLICAS, START_MS, STEPS};
use self::objects::{
    BUDGETS, CONFIG_MAPS, DEPLOYMENTS, Kind, Manifests, Mistake, NAMESPACE, NAMESPACES, PLACEMENTS, PROFILES,
    STATEFUL_SETS, WORKS,
};
use self::programs::{Trouble, Troubled};
use crate::batch::Booted;
use crate::limits::{BOOT_MS, CALL_MS, LONG_LOG};
use crate::recovery::copy;

/// The names of the clusters, by the index of their server.
const NAMES: [&str; 3] = ["a", "b", "c"];
const HUB: usize = 0;
const MEMBERS: [usize; 2] = [1, 2];
const ALL: [usize; 3] = [HUB, 1, 2];
const CONTROLLERS: [&str; 8] = [
    "deployment",
    "disruption",
    "garbagecollector",
    "namespace",
    "pvc-protection",
    "replicaset",
    "serviceaccount",
    "statefulset",
];

#[derive(Clone, Copy, Debug)]
enum Operation {
    Update,
    Scale,
    /// Selects two or three clusters.
    Select,
    /// Makes a mistake in the Placements, or corrects it.
    Misspell,
    ChangeClaimTemplate,
    DeleteConfigMap,
    DeleteWorkload,
    DeletePlacement,
    OrphanPlacement,
    DeleteWorks,
    /// Cuts a member off from the hub, or reconnects it.
    Partition,
    /// Breaks or fills a cluster, or repairs it.
    Trouble,
    Rejoin,
    RestartController,
    /// Backs up a cluster, or restores its backup.
    Restore,
    Converge,
}

/// The operations to draw from. Those that have two phases are listed twice.
const OPERATIONS: [Operation; 20] = [
    Operation::Update,
    Operation::Update,
    Operation::Scale,
    Operation::Select,
    Operation::Misspell,
    Operation::Misspell,
    Operation::ChangeClaimTemplate,
    Operation::DeleteConfigMap,
    Operation::DeleteWorkload,
    Operation::DeletePlacement,
    Operation::OrphanPlacement,
    Operation::DeleteWorks,
    Operation::Partition,
    Operation::Partition,
    Operation::Trouble,
    Operation::Rejoin,
    Operation::RestartController,
    Operation::Restore,
    Operation::Restore,
    Operation::Converge,
];

/// Everything on a server's disk.
struct Backup {
    files: Tree,
    log: SimDisk,
    state: MemoryEngine,
}

/// A cluster set, and the state that its user expects.
pub struct Sets {
    cluster: Cluster,
    /// The host of each cluster's [`programs`].
    hosts: Vec<HostId>,
    manifests: Manifests,
    troubled: Troubled,
    /// The members that cannot reach the hub.
    cut: BTreeSet<usize>,
    backup: Option<(usize, Backup)>,
    /// The UID of each tracked object in each member, or empty.
    uids: BTreeMap<(usize, Kind), String>,
    /// The members and Placements whose objects the user has withdrawn, and has not seen in place since.
    withdrawn: BTreeSet<(usize, &'static str)>,
    /// All withdrawals so far. A restore can bring any of them back.
    ever_withdrawn: BTreeSet<(usize, &'static str)>,
    /// Whether members may have objects that no Work has listed, and that therefore stay.
    may_have_strays: bool,
    /// The operations run so far, included in failure reports.
    done: Vec<Operation>,
}

impl Booted for Sets {
    fn cluster(&mut self) -> &mut Cluster {
        &mut self.cluster
    }

    fn play_seed(&mut self, _seed: u64) -> Result<(), Failure> {
        self.run().map_err(|why| {
            let failure: Failure =
                why.downcast().unwrap_or_else(|why| Failure::new("operation", format!("{why:#}")));
            Failure::new(&failure.check, format!("{}, after {:?}", failure.detail, self.done))
        })
    }
}

impl Sets {
    /// Starts three clusters, and places the application in all of them.
    pub fn boot(batch: u64, directory: &Path, loud: bool) -> Result<Self> {
        let (mut world, mut servers, mut hosts) = (World::new(batch), Vec::new(), Vec::new());
        generate_cluster_keys(&directory.join("pki"))?;
        for index in ALL {
            let mut server = Server::new(&mut world, index, 1, LONG_LOG, directory);
            server.options.scheduler = false;
            server.options.enabled_controllers = CONTROLLERS.map(str::to_owned).into();
            server.options.disable = vec![Component::Console, Component::Monitoring];
            operations::lineage::create(&server.options.data_dir)?;
            let host = world.add(Ipv4Addr::new(10, 0, 3, 1 + index as u8).into());
            world.set_idle_ms(server.host, IDLE_MS);
            world.set_idle_ms(host, IDLE_MS);
            servers.push(server);
            hosts.push(host);
        }
        let mut sets = Self {
            cluster: Cluster::of(world, servers, Vec::new(), batch, loud),
            hosts,
            manifests: Manifests {
                version: 1,
                replicas: 6,
                storage_mib: 1,
                clusters: ALL.into(),
                mistake: None,
            },
            troubled: Troubled::default(),
            cut: BTreeSet::new(),
            backup: None,
            uids: BTreeMap::new(),
            withdrawn: BTreeSet::new(),
            ever_withdrawn: BTreeSet::new(),
            may_have_strays: false,
            done: Vec::new(),
        };
        sets.populate()?;
        Ok(sets)
    }

    fn populate(&mut self) -> Result<()> {
        self.cluster.start();
        self.cluster.pass(START_MS)?;
        let hub = Client::new(self.cluster.admins[HUB].clone());
        let install = async move { multicluster::admin::install(&hub, true).await };
        self.cluster.wait("installing the hub", BOOT_MS, install)??;
        for name in [NAMESPACE.to_owned()].into_iter().chain(NAMES.map(names::namespace_of)) {
            self.apply(HUB, NAMESPACES, NAMESPACES.within("", &name), json!({}))?;
        }
        self.cluster.pass(START_MS)?;
        ALL.into_iter().for_each(|cluster| self.start_programs(cluster));
        self.converge()
    }

    fn run(&mut self) -> Result<()> {
        for _ in 0..STEPS {
            let operation = self.pick(&OPERATIONS);
            self.cluster.note(format_args!("{operation:?}"));
            self.cluster.coverage.add(format!("operation: {operation:?}"), 1);
            self.done.push(operation);
            self.perform(operation)?;
            // The hub notices a partition or its end only after a while.
            if self.cluster.chance.random() {
                self.write_profiles()?;
            }
            let pause_ms = self.cluster.chance.random_range(PAUSE_MS);
            self.cluster.pass(pause_ms)?;
            self.check_deletions()?;
        }
        self.converge()
    }

    /// Runs an operation. A deleted object stays absent until the next operation that applies the manifests.
    fn perform(&mut self, operation: Operation) -> Result<()> {
        let (any, member) = (self.pick(&ALL), self.pick(&MEMBERS));
        let (kind, name) = self.pick(&[(DEPLOYMENTS, "web"), (STATEFUL_SETS, "db")]);
        match operation {
            Operation::Update => {
                let before = self.sharing()?;
                self.manifests.version += 1;
                self.apply_manifests()?;
                self.check_rollout(&before)
            }
            Operation::Scale => {
                self.manifests.replicas = self.cluster.chance.random_range(REPLICAS);
                self.apply_manifests()
            }
            Operation::Select => {
                self.manifests.clusters = ALL.into();
                if self.cluster.chance.random_bool(0.75) {
                    self.manifests.clusters.remove(&any);
                    // The StatefulSet has claims, so it stays.
                    self.withdraw(&[any], "web");
                }
                self.apply_manifests()
            }
            Operation::Misspell => {
                let mistake =
                    self.pick(&[Mistake::Cluster(any), Mistake::Workload, Mistake::Override(member)]);
                self.manifests.mistake = self.manifests.mistake.is_none().then_some(mistake);
                self.apply_manifests()
            }
            Operation::ChangeClaimTemplate => {
                self.manifests.storage_mib += 1;
                self.apply_manifests()
            }
            Operation::DeleteConfigMap => self.delete(HUB, CONFIG_MAPS.named("web"), "Background"),
            Operation::DeleteWorkload => {
                let policy = self.pick(&["Background", "Foreground"]);
                self.withdraw(&MEMBERS, name);
                self.remove(kind.named(name), policy)
            }
            Operation::DeletePlacement => {
                // The deletion waits until the hub runs all replicas.
                *self.troubled.lock() = None;
                self.withdraw(&MEMBERS, "web");
                self.remove(PLACEMENTS.named("web"), "Background")
            }
            Operation::OrphanPlacement => {
                self.may_have_strays = true;
                self.remove(PLACEMENTS.named(name), "Orphan")
            }
            Operation::DeleteWorks => self.delete_works(member),
            Operation::Partition => {
                self.set_cut(member, !self.cut.contains(&member));
                Ok(())
            }
            Operation::Trouble => {
                let trouble = self.pick(&[Some(Trouble::Broken), Some(Trouble::Full), None]);
                *self.troubled.lock() = trouble.map(|trouble| (any, trouble));
                Ok(())
            }
            Operation::Rejoin => self.rejoin(member),
            Operation::RestartController => {
                self.cluster.world.kill(self.hosts[any]);
                self.start_programs(any);
                Ok(())
            }
            Operation::Restore => match self.backup.take() {
                Some((cluster, backup)) => self.restore(cluster, backup),
                None => self.back_up(any),
            },
            Operation::Converge => self.converge(),
        }
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.cluster.chance.random_range(0..choices.len())]
    }

    fn withdraw(&mut self, clusters: &[usize], placement: &'static str) {
        self.withdrawn.extend(clusters.iter().map(|&cluster| (cluster, placement)));
        self.ever_withdrawn.extend(&self.withdrawn);
    }

    fn apply_manifests(&mut self) -> Result<()> {
        let (db, storage) = (self.manifests.db(), "/spec/volumeClaimTemplates/0/spec/resources");
        let stored = self.get(HUB, STATEFUL_SETS.named("db"))?;
        if !stored.is_null() && stored.pointer(storage) != db.pointer(storage) {
            self.remove(STATEFUL_SETS.named("db"), "Orphan")?;
            self.cluster.pass(POLL_MS)?;
        }
        // The Placements come first, so that the hub may see them without their objects.
        for (kind, name, object) in [
            (PLACEMENTS, "web", self.manifests.placement(DEPLOYMENTS, "web")),
            (PLACEMENTS, "db", self.manifests.placement(STATEFUL_SETS, "db")),
            (DEPLOYMENTS, "web", self.manifests.web()),
            (CONFIG_MAPS, "web", json!({})),
            (
                BUDGETS,
                "web",
                json!({"spec": {"minAvailable": "80%", "selector": {"matchLabels": {"app": "web"}}}}),
            ),
            (STATEFUL_SETS, "db", db),
        ] {
            self.apply(HUB, kind, kind.named(name), object)?;
        }
        Ok(())
    }

    /// Deletes an object on the hub, and waits until it is gone.
    fn remove(&mut self, target: Target, policy: &'static str) -> Result<()> {
        self.delete(HUB, target.clone(), policy)?;
        for _ in 0..CONVERGENCE_MS / POLL_MS {
            if self.get(HUB, target.clone())?.is_null() {
                return Ok(());
            }
            self.cluster.pass(POLL_MS)?;
        }
        Err(Failure::new("convergence", format!("{} is not deleted", self.get(HUB, target)?)).into())
    }

    /// Ends all partitions and mistakes, and waits for the state that the manifests describe.
    fn converge(&mut self) -> Result<()> {
        MEMBERS.into_iter().for_each(|member| self.set_cut(member, false));
        self.manifests.mistake = None;
        self.write_profiles()?;
        self.apply_manifests()?;
        let deadline = self.cluster.now_ms() + CONVERGENCE_MS;
        // Let members catch up first. The status may still describe the time before a partition.
        self.cluster.pass(START_MS)?;
        while let Some(failure) = self.difference()? {
            if self.cluster.now_ms() > deadline {
                return Err(failure.into());
            }
            self.cluster.pass(POLL_MS)?;
        }
        self.check_deletions()?;
        if self.troubled.lock().is_none() {
            self.withdrawn.retain(|(cluster, _)| !self.manifests.clusters.contains(cluster));
        }
        Ok(())
    }

    fn start_programs(&mut self, cluster: usize) {
        let (host, troubled) = (self.hosts[cluster], self.troubled.clone());
        self.cluster.world.spawn(host, || Box::pin(programs::place(cluster)));
        self.cluster.world.spawn(host, || Box::pin(programs::run_pods(cluster, troubled)));
    }

    fn set_cut(&mut self, member: usize, is_cut: bool) {
        let (host, hub) = (self.hosts[member], self.cluster.servers[HUB].host);
        for (from, to) in [(host, hub), (hub, host)] {
            self.cluster.world.network().impair(from, to, |link| link.cuts = is_cut.into());
        }
        self.cut.remove(&member);
        self.cut.extend(is_cut.then_some(member));
    }

    fn write_profiles(&mut self) -> Result<()> {
        for cluster in ALL {
            let target = PROFILES.within(names::NAMESPACE, NAMES[cluster]);
            self.apply(
                HUB,
                PROFILES,
                target.clone(),
                json!({"spec": {"clusterManager": {"name": "kontiki"}}}),
            )?;
            let status = if self.cut.contains(&cluster) { "False" } else { "True" };
            let health = json!({"type": "ControlPlaneHealthy", "status": status, "reason": "Simulated", "message": "",
                "lastTransitionTime": "2027-01-01T00:00:00Z"});
            let cidrs = json!({"name": "pod-cidrs.multicluster.kontiki.io", "value": format!("10.20{cluster}.0.0/16")});
            let patch = json!({"status": {"conditions": [health], "properties": [cidrs]}});
            self.merge(HUB, target.subresource("status"), patch)?;
        }
        Ok(())
    }

    fn works(&mut self, member: usize) -> Result<Vec<Target>> {
        let namespace = names::namespace_of(NAMES[member]);
        let works = self.list(HUB, WORKS.within(&namespace, ""))?;
        Ok(works.iter().map(|work| WORKS.within(&namespace, api::meta::name(work))).collect())
    }

    fn delete_works(&mut self, member: usize) -> Result<()> {
        self.may_have_strays = true;
        self.works(member)?.into_iter().try_for_each(|work| self.delete(HUB, work, "Background"))
    }

    fn rejoin(&mut self, member: usize) -> Result<()> {
        self.cluster.world.kill(self.hosts[member]);
        let client = Client::new(self.cluster.admins[member].clone());
        let leave = async move { Placements.leave(&client).await };
        self.cluster.wait("leaving the set", CALL_MS, leave)?.map_err(|why| anyhow!(why))?;
        self.delete(HUB, PROFILES.within(names::NAMESPACE, NAMES[member]), "Background")?;
        self.cluster.pass(POLL_MS)?;
        self.delete_works(member)?;
        self.write_profiles()?;
        self.start_programs(member);
        Ok(())
    }

    fn back_up(&mut self, cluster: usize) -> Result<()> {
        let server = &mut self.cluster.servers[cluster];
        server.kill(&mut self.cluster.world);
        let (files, log) = (Tree::read(&server.options.data_dir)?, server.disk.duplicate());
        self.backup = Some((cluster, Backup { files, log, state: copy(&server.engine)? }));
        server.disk = server.disk.duplicate();
        server.start(&mut self.cluster.world);
        Ok(self.cluster.pass(START_MS)?)
    }

    /// Restores a cluster. All controllers restart, as their watches would after a real restore.
    fn restore(&mut self, cluster: usize, backup: Backup) -> Result<()> {
        self.hosts.iter().for_each(|host| self.cluster.world.kill(*host));
        let server = &mut self.cluster.servers[cluster];
        server.kill(&mut self.cluster.world);
        (server.disk, server.engine) = (backup.log, backup.state);
        backup.files.write(&server.options.data_dir)?;
        server.start(&mut self.cluster.world);
        self.cluster.pass(START_MS)?;
        self.uids.retain(|(at, _), _| *at != cluster);
        self.withdrawn.extend(&self.ever_withdrawn);
        self.may_have_strays = true;
        if cluster == HUB {
            // This is what `kontiki clusterset resume` writes.
            let marks = json!({"multicluster.kontiki.io/restored": self.cluster.now_ms().to_string()});
            for work in [self.works(MEMBERS[0])?, self.works(MEMBERS[1])?].concat() {
                self.merge(HUB, work, json!({"metadata": {"annotations": marks}}))?;
            }
        }
        self.cluster.coverage.hit(if cluster == HUB { "hubs restored" } else { "members restored" });
        ALL.into_iter().for_each(|cluster| self.start_programs(cluster));
        Ok(())
    }
}
