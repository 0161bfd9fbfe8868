//! Backup and restore. Both block and use real threads, so simulated time stands still while they run.

use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result};
use kontiki::Peer;
use kontiki::simulation::engine::server::{connect, peer};
use kontiki::simulation::engine::{Direction, Fault, FaultTarget, Reach, Tree, grpc, system};
use node_sim::EventKind;
use operations::backup::probe::Dialer;
use operations::backup::restore::{Archive, Member};
use operations::backup::{self, CompletedBackup, Key, Location};
use parking_lot::Mutex;
use rand::Rng;
use serde_json::Value;
use store::engine::rocks::RocksEngine;

use super::Recovery;
use super::limits::{LOSS_MS, NOTICE_MS, QUIET_MS, RECOVERY_MS};
use super::objects::{Contents, PODS, collection};
use super::servers::{Image, copy};
use crate::scenarios::expect;

/// The last backup, and the state that it must restore.
#[derive(Clone)]
pub struct Backup {
    completed: CompletedBackup,
    contents: Contents,
    is_rotating: bool,
    /// The number of nodes that had joined.
    nodes: usize,
}

/// Returns the backup options. All servers share one backup location, which survives the loss of their disks.
pub fn options(directory: &Path) -> backup::Options {
    let mut options = backup::Options::default();
    options.location = directory.join("backups").display().to_string();
    options.retention = 2;
    options
}

impl Recovery {
    pub(super) fn back_up(&mut self, server: usize) -> Result<()> {
        let service = self.cluster.servers[server].backups().context("the server is not running")?;
        let completed = self.blocking(server, || Ok(service.write_archive()?))?;
        self.backup = Some(Backup {
            completed,
            contents: self.expected.clone(),
            is_rotating: self.is_rotating,
            nodes: self.nodes,
        });
        Ok(())
    }

    /// Restores a backup on a member that has lost its disk. The other members are stopped during the restore
    /// and restarted afterward.
    pub(super) fn restore(&mut self, server: usize, backup: Backup) -> Result<()> {
        let others: Vec<_> = self.members.iter().copied().filter(|other| *other != server).collect();
        self.replace_disk(server, Image::default())?;
        let directory = self.directory.clone();
        let mut archive = self.blocking(server, || open(&directory, &backup.completed))?;
        if !others.is_empty() {
            let is_refused = self.check_old_servers(&mut archive)?.is_err();
            expect(is_refused, "second-cluster", || format!("a restore is allowed while {others:?} run"))?;
            self.cluster.coverage.hit("restores refused");
        }
        others.iter().for_each(|other| self.stop_server(*other));
        self.check_old_servers(&mut archive)??;

        let data_dir = self.cluster.servers[server].options.data_dir.clone();
        let engine = self.blocking(server, || {
            let Peer { name, url: peer_url } = peer(server);
            archive.restore(&data_dir, Member { name, peer_url })?.finish()?;
            let state = operations::lineage::store_layout(&data_dir).database();
            let engine = copy(&RocksEngine::open(&state)?)?;
            Tree::default().write(&state)?;
            Ok(engine)
        })?;
        let restored = &mut self.cluster.servers[server];
        restored.engine = engine;
        restored.options.peers = vec![peer(server)];
        restored.options.has_joined = false;
        self.set_members([server].into());
        (self.expected, self.is_rotating) = (backup.contents, backup.is_rotating);
        self.moments.clear();
        self.server_snapshots.clear();
        self.volumes.values_mut().for_each(|volume| volume.claim_uid = None);
        // The restored cluster does not know the newer nodes until they reconnect.
        for node in backup.nodes..self.nodes {
            let for_ms = self.cluster.chance.random_range(LOSS_MS);
            self.strike_node(
                node,
                Fault::Cut(FaultTarget::Node(node), Reach::Servers, Direction::Both),
                for_ms,
            );
            self.cluster.coverage.hit("nodes unknown to a restored cluster");
        }
        self.start_server(server);
        self.await_members()?;
        self.read_objects()?;

        self.start_suspects(&others)?;
        others.iter().for_each(|other| self.stop_server(*other));
        Ok(())
    }

    /// Checks that the agents forget a deletion that a restore undoes, and adopt all other containers
    /// (invariant N1).
    pub(super) fn undo_pod_deletion(&mut self, server: usize) -> Result<()> {
        self.converge()?;
        let uid = api::meta::uid(self.objects.find(PODS, "db-0").context("db-0 does not exist")?).to_owned();
        let started = Arc::<Mutex<Vec<String>>>::default();
        for node in &self.cluster.nodes {
            let started = started.clone();
            node.machine.observe(move |event| {
                if matches!(event.kind, EventKind::ContainerStarted { .. }) {
                    started.lock().push(event.pod.uid.clone());
                }
            });
        }
        self.back_up(server)?;
        self.require("DELETE", &format!("{}/db-0", collection(PODS)), &Value::Null)?;
        self.cluster.pass(QUIET_MS)?;
        self.stop_server(server);
        // The pod stops meanwhile, and its agent keeps trying to report that.
        self.cluster.pass(NOTICE_MS)?;
        self.restore(server, self.backup.clone().context("no backup")?)?;
        self.cluster.pass(NOTICE_MS)?;
        self.converge()?;
        let started = started.lock();
        Ok(expect(*started == [uid.as_str()], "adoption", || {
            format!("{started:?} started instead of {uid}")
        })?)
    }

    fn check_old_servers(&mut self, archive: &mut Archive) -> Result<Result<()>> {
        let dialer = Dialer::Hosted { connect, dial: grpc::dial };
        let check = async { anyhow::Ok(archive.check_old_servers_with(&dialer, false).await?) };
        Ok(self.drive(RECOVERY_MS, check)?)
    }

    /// Runs work with a server's wall clock and a real thread pool.
    fn blocking<T>(&mut self, server: usize, work: impl FnOnce() -> Result<T>) -> Result<T> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build()?;
        let outcome = self.cluster.world.enter(self.cluster.servers[server].host, || {
            let _context = runtime.enter();
            work()
        });
        drop(runtime);
        // Reseed, because the threads consumed an unknown number of random values.
        system::seed(self.cluster.chance.random());
        rand::rng().reseed().expect("the simulated source never fails");
        outcome
    }
}

/// Opens the backup that `kontiki restore` chooses, which must have the newest data.
fn open(directory: &Path, last: &CompletedBackup) -> Result<Archive> {
    let (options, key) = (options(directory), Key::of_cluster(&directory.join("pki"))?);
    let location = Location::open(&options.location, &options)?;
    let name = match backup::choose(&location, &key, &|_| {}) {
        // If the location holds backups of several clusters, the operator must name the backup to restore.
        Err(backup::Error::SeveralClusters(_)) => {
            last.location.rsplit('/').next().unwrap_or_default().to_owned()
        }
        chosen => {
            let (name, verified) = chosen?;
            expect(verified.snapshot.revision == last.revision, "backup", || {
                format!("{name} was chosen instead of {last:?}")
            })?;
            name
        }
    };
    Ok(Archive::open(&location, &name, &key)?)
}
