//! Server membership changes, key rotation and disk faults, and a check that the servers form a single
//! cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result};
use apiserver::membership;
use kontiki::simulation::engine::server::{PEER_PORT, Server, address, peer};
use kontiki::simulation::engine::{self, Failure, Fault, FaultTarget, Tree, VolumePlacement, World};
use kontiki::{Builder, Component};
use operations::{files::write_private, lineage, rotation};
use raft::disk::SimDisk;
use rand::Rng;
use serde_json::{Value, json};
use store::engine::memory::MemoryEngine;
use store::engine::{Batch, Engine};
use volume_backups::Controller;

use super::limits::{
    BACKUP_INTERVAL, ELECTION_MS, IDLE_MS, QUIET_MS, RECOVERY_MS, RETRY_MS, SERVERS, WINDOW_S,
};
use super::model::Handle;
use super::objects::{SECRETS, collection};
use super::requests::send;
use super::{Recovery, backups};
use crate::limits::LONG_LOG;
use crate::scenarios::expect;

pub const KUBE_SYSTEM: &str = "/api/v1/namespaces/kube-system";
/// The controllers that StatefulSets with local volumes need.
const CONTROLLERS: [&str; 12] = [
    "disruption",
    "garbagecollector",
    "local-volume",
    "namespace",
    "nodeipam",
    "nodelifecycle",
    "persistentvolume-binder",
    "podgc",
    "pv-protection",
    "pvc-protection",
    "serviceaccount",
    "statefulset",
];

/// Everything on a server's disk. The default is an empty disk.
#[derive(Default)]
pub struct Image {
    files: Tree,
    log: SimDisk,
    state: MemoryEngine,
}

/// Creates a server. Initial members get a copy of the keys; the others are spare machines.
pub fn machine(
    world: &mut World,
    index: usize,
    founders: usize,
    grace_s: u64,
    directory: &Path,
    model: Handle,
) -> Result<Server> {
    let mut server = Server::new(world, index, founders, LONG_LOG, directory);
    server.may_end = true;
    server.configure.push(Arc::new(move |builder: Builder| {
        builder.plugin(Controller::new(
            Arc::new(model.clone()),
            Arc::new(VolumePlacement::default()),
            BACKUP_INTERVAL,
        ))
    }));
    server.backup_options = Some(backups::options(directory));
    let options = &mut server.options;
    options.pki_dir = None;
    options.peers = (0..founders).map(peer).collect();
    options.listen_peer = Some(SocketAddr::new(address(index), PEER_PORT));
    options.enabled_controllers = CONTROLLERS.map(str::to_owned).into();
    options.disable = vec![Component::Console, Component::Monitoring];
    options.local_volume_grace_s = grace_s;
    options.history_window = Some(format!("{WINDOW_S}s"));
    options.history_retention = vec![format!("{SECRETS}=0")];
    if index < founders {
        lineage::create(&options.data_dir)?;
        Tree::read(&directory.join("pki"))?.write(&options.data_dir.join("pki"))?;
    }
    Ok(server)
}

/// Copies the content of a storage engine.
pub fn copy(engine: &dyn Engine) -> Result<MemoryEngine> {
    let (reader, copy, mut batch) = (engine.reader(), MemoryEngine::new(), Batch::default());
    let mut cursor = reader.cursor(&[0], &[u8::MAX]);
    cursor.seek(&[0])?;
    while let Some((key, _)) = cursor.entry() {
        batch.put(key.to_vec(), cursor.value_from(0)?);
        cursor.next()?;
    }
    copy.write(&batch)?;
    copy.flush()?;
    Ok(copy)
}

impl Recovery {
    /// Checks that only members accept writes, and that they share the original cluster identity and one
    /// revision sequence.
    pub(super) fn check_single_cluster(&mut self) -> Result<()> {
        let (path, mut newest) =
            (format!("{KUBE_SYSTEM}?fieldManager=probe&force=true"), self.objects.revision);
        for server in 0..SERVERS {
            let labels = json!({"probe": self.cluster.now_ms().to_string()});
            let probe = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "kube-system", "labels": labels}});
            let Ok((200..300, written)) = self.drive(RETRY_MS, send(server, "PATCH", &path, &probe))? else {
                continue;
            };
            let revision: i64 =
                written["metadata"]["resourceVersion"].as_str().context("no revision")?.parse()?;
            let uid = api::meta::uid(&written);
            expect(
                self.members.contains(&server) && uid == self.cluster_uid && revision > newest,
                "second-cluster",
                || {
                    format!(
                        "server-{server} wrote revision {revision} of {uid}, but {:?} are at {newest} of {}",
                        self.members, self.cluster_uid
                    )
                },
            )?;
            newest = revision;
        }
        Ok(())
    }

    pub(super) fn set_members(&mut self, members: BTreeSet<usize>) {
        let idle_ms = if members.len() == 1 { IDLE_MS } else { engine::limits::IDLE_MS };
        self.cluster.servers.iter().for_each(|server| self.cluster.world.set_idle_ms(server.host, idle_ms));
        self.members = members;
    }

    /// Waits until every member is ready and can decrypt Secrets.
    pub(super) fn await_members(&mut self) -> Result<()> {
        for server in self.members.clone() {
            for path in ["/readyz", &collection(SECRETS)] {
                self.request(server, "GET", path, &Value::Null)?;
            }
        }
        // The servers may have been away.
        self.mark_unwatched(0);
        (0..self.nodes).for_each(|node| self.mark_unreachable(node, 0));
        Ok(())
    }

    pub(super) fn start_server(&mut self, server: usize) {
        self.cluster.note(format_args!("server-{server} starts"));
        self.cluster.servers[server].start(&mut self.cluster.world);
    }

    pub(super) fn stop_server(&mut self, server: usize) {
        let server = &mut self.cluster.servers[server];
        server.kill(&mut self.cluster.world);
        server.disk = server.disk.duplicate();
    }

    pub(super) fn restart_server(&mut self, server: usize) -> Result<()> {
        self.cluster.inject_fault(Fault::PowerOff(FaultTarget::Server(server)), QUIET_MS);
        self.cluster.pass(2 * QUIET_MS)?;
        self.await_members()
    }

    /// Adds a server with an empty disk. The driver stores the join response itself, because the real join
    /// client requires TLS.
    pub(super) fn join(&mut self, server: usize) -> Result<()> {
        self.replace_disk(server, Image::default())?;
        let own = peer(server);
        let mut admitted =
            self.require("POST", &membership::path(&own.name, Some(&own.url)), &Value::Null)?;
        let options = &mut self.cluster.servers[server].options;
        options.has_joined = true;
        options.peers = serde_json::from_value(admitted["peers"].take())?;
        for (name, text) in serde_json::from_value::<BTreeMap<String, String>>(admitted["keys"].take())? {
            write_private(&options.data_dir.join("pki").join(name), text.as_bytes())?;
        }
        self.set_members(self.members.iter().copied().chain([server]).collect());
        self.start_server(server);
        self.await_members()?;
        self.repeat("the promotion of a new member", |this| {
            let list = this.get(membership::PATH)?;
            Ok(list["servers"]
                .as_array()
                .into_iter()
                .flatten()
                .all(|one| one["votes"] == true && one["name"] != ""))
        })?;
        // Real servers back up automatically after a join, so that a restore includes the new member.
        if self.backup.is_some() { self.back_up(server) } else { Ok(()) }
    }

    pub(super) fn leave(&mut self, server: usize) -> Result<()> {
        let others: BTreeSet<_> = self.members.iter().copied().filter(|other| *other != server).collect();
        self.members.clone_from(&others);
        self.require("DELETE", &membership::path(&peer(server).name, None), &Value::Null)?;
        self.await_members()?;
        self.stop_server(server);
        self.set_members(others);
        self.server_snapshots.clear();
        Ok(())
    }

    /// Starts a rotation of the encryption key, or takes its next step.
    pub(super) fn rotate(&mut self) -> Result<()> {
        let key = rotation::Key::EncryptionKey;
        let request = rotation::Request {
            key,
            may_begin: !self.is_rotating,
            skipped_nodes: Vec::new(),
            is_urgent: false,
        };
        self.is_rotating = !self.require("POST", &request.path(), &Value::Null)?["phase"].is_null();
        if !self.is_rotating {
            self.cluster.coverage.hit("rotations completed");
        }
        Ok(())
    }

    pub(super) fn finish_rotation(&mut self) -> Result<()> {
        self.repeat("the key rotation", |this| this.rotate().map(|()| !this.is_rotating))
    }

    /// Starts a server without its data. Then remounts the disk or replaces the server, as an operator would.
    pub(super) fn lose_server_disk(&mut self, server: usize) -> Result<()> {
        self.stop_server(server);
        let image = self.image(server)?;
        if self.cluster.chance.random() {
            self.replace_disk(server, Image::default())?;
        } else {
            self.replace_disk(server, Image { files: image.files.clone(), ..Image::default() })?;
            fs::remove_dir_all(self.cluster.servers[server].options.data_dir.join("store"))?;
        }
        self.start_suspects(&[server])?;
        if self.members.len() == SERVERS {
            return self.replace_server(server);
        }
        self.replace_disk(server, image)?;
        self.start_server(server);
        self.await_members()
    }

    pub(super) fn snapshot_servers(&mut self) -> Result<()> {
        let images = self.members.iter().map(|server| Ok((*server, self.image(*server)?)));
        self.server_snapshots = images.collect::<Result<_>>()?;
        Ok(())
    }

    /// Reverts a server's disk. The server must catch up, or exit so that it can be replaced.
    pub(super) fn revert_server(&mut self, server: usize, image: Image) -> Result<()> {
        self.replace_disk(server, image)?;
        self.start_suspects(&[server])?;
        let caught_up = self.await_members();
        if self.cluster.servers[server].ended().is_some() { self.replace_server(server) } else { caught_up }
    }

    /// Starts servers with missing or outdated data, which must not form a cluster of their own.
    pub(super) fn start_suspects(&mut self, servers: &[usize]) -> Result<()> {
        servers.iter().for_each(|server| self.start_server(*server));
        let has_ended = |server: &Server| server.ended().is_some();
        self.cluster
            .until(ELECTION_MS, |cluster| Ok(servers.iter().all(|one| has_ended(&cluster.servers[*one]))))?;
        for why in servers.iter().filter_map(|server| self.cluster.servers[*server].ended()) {
            self.cluster.remark(format_args!("refused: {why}"));
        }
        self.check_single_cluster()
    }

    /// Stops a server and replaces its disk.
    pub(super) fn replace_disk(&mut self, server: usize, image: Image) -> Result<()> {
        self.stop_server(server);
        let server = &mut self.cluster.servers[server];
        (server.disk, server.engine) = (image.log, image.state);
        Ok(image.files.write(&server.options.data_dir)?)
    }

    fn replace_server(&mut self, server: usize) -> Result<()> {
        self.cluster.coverage.hit("servers replaced");
        self.stop_server(server);
        self.leave(server)?;
        self.join(server)
    }

    fn image(&self, server: usize) -> Result<Image> {
        let Server { options, disk, engine, .. } = &self.cluster.servers[server];
        Ok(Image { files: Tree::read(&options.data_dir)?, log: disk.duplicate(), state: copy(engine)? })
    }

    fn repeat(&mut self, what: &str, is_done: impl Fn(&mut Self) -> Result<bool>) -> Result<()> {
        for _ in 0..RECOVERY_MS / RETRY_MS {
            if is_done(self)? {
                return Ok(());
            }
            self.cluster.pass(RETRY_MS)?;
        }
        Err(Failure::new("liveness", format!("{what} took more than {RECOVERY_MS} ms")).into())
    }
}
