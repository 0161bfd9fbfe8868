//! The plugin watcher.
//!
//! Discovers CSI drivers, DRA drivers and some device plugins. A plugin registers by serving a socket in the
//! registration directory, and is deregistered when the socket is removed.

use std::{
    collections::{BTreeMap, HashMap},
    fs, io,
    os::unix::fs::{FileTypeExt, MetadataExt},
    path::{Path, PathBuf},
    sync::Arc,
};

use client::error::chain;
use proto::registration::{InfoRequest, RegistrationStatus, registration_client::RegistrationClient};
use tokio::{
    task::{Id, JoinError, JoinSet},
    time::Instant,
};
use tokio_util::sync::CancellationToken;
use tracing::warn;

use crate::{
    csi, device, dra, limits,
    shared::Shared,
    sys::socket::{CallError, call_plugin, channel},
};

/// A socket's inode and ctime, which distinguish it from a replacement at the same path.
type Identity = (u64, i64, i64);

/// The result of a registration. For a CSI driver, it holds the UID of the Node that lists the driver.
type Outcome = Result<Option<String>, Error>;

/// Why a plugin was not registered.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Error {
    #[error("the plugin has no name")]
    NoName,
    #[error("no handler registered for plugin type: {0} at socket {1}")]
    UnknownType(String, PathBuf),
    #[error("DRA driver {0}: none of the services {1:?} is supported, only {2:?} are")]
    DraServices(String, Vec<String>, [&'static str; 2]),
    #[error("requested API versions {0:?} are not supported, only {1:?} is")]
    DeviceVersions(Vec<String>, &'static str),
    #[error("the ResourceName {0:?} is invalid")]
    ResourceName(String),
    #[error("the node already has {0} device plugin resources")]
    TooManyResources(usize),
    #[error("the node agent is shutting down")]
    ShuttingDown,
    #[error(transparent)]
    Csi(csi::Error),
    #[error(transparent)]
    Call(#[from] CallError),
    #[error(transparent)]
    Task(#[from] JoinError),
}

/// The registration state of a socket.
#[derive(Clone, Debug, PartialEq)]
struct Plugin {
    identity: Identity,
    state: State,
}

#[derive(Clone, Debug, PartialEq)]
enum State {
    /// Registration is in progress. Holds the number of earlier failures.
    Busy(u32),
    /// For a CSI driver, holds the UID of the Node that lists the driver.
    Registered(Option<String>),
    /// Registration failed. Holds the retry time and the number of failures.
    Failed(Instant, u32),
}

/// The sockets to register and deregister.
#[derive(Debug, Default, PartialEq)]
struct Plan {
    register: Vec<PathBuf>,
    forget: Vec<PathBuf>,
}

/// Watches the registration directory until shutdown.
pub async fn run(shared: Arc<Shared>, shutdown: CancellationToken) {
    let csi_node = csi::registration::ensure_csi_node(&shared);
    let registry = Registry::new(Arc::clone(&shared)).run_loop();
    shutdown.run_until_cancelled(futures::future::join(csi_node, registry)).await;
}

struct Registry {
    shared: Arc<Shared>,
    known: BTreeMap<PathBuf, Plugin>,
    tasks: JoinSet<Outcome>,
    subjects: HashMap<Id, (PathBuf, Identity)>,
}

impl Registry {
    fn new(shared: Arc<Shared>) -> Self {
        Self { shared, known: BTreeMap::new(), tasks: JoinSet::new(), subjects: HashMap::new() }
    }

    async fn run_loop(mut self) {
        let layout = self.shared.csi.layout().clone();
        for dir in [layout.registry(), layout.plugins()] {
            if let Err(error) = crate::sys::socket::create_plugin_dir(&dir) {
                warn!(path = %dir.display(), %error, "cannot create or label a plugin directory");
            }
        }
        let mut check = tokio::time::interval(limits::PLUGINS_CHECK);
        loop {
            tokio::select! {
                _ = check.tick() => self.scan(&layout.registry()),
                Some(done) = self.tasks.join_next_with_id() => self.settle(done),
            }
        }
    }

    fn scan(&mut self, registry: &Path) {
        let mut present = BTreeMap::new();
        if let Err(error) = sockets(registry, limits::PLUGINS_DEPTH_MAX, &mut present) {
            // Assume no change, so that a read error does not deregister drivers.
            return warn!(%error, "cannot read the plugin registration directory");
        }
        let node = self.shared.own_node.by_name(&self.shared.options.node_name);
        let node_uid = node.as_ref().and_then(|node| node.metadata.uid.as_deref());
        let plan = plan(&self.known, &present, node_uid, Instant::now());
        for socket in plan.forget {
            self.forget(socket);
        }
        for socket in plan.register {
            let identity = present[&socket];
            let failures = match self.known.get(&socket) {
                Some(Plugin { identity: same, state: State::Failed(_, count) }) if *same == identity => {
                    *count
                }
                _ => 0,
            };
            self.known.insert(socket.clone(), Plugin { identity, state: State::Busy(failures) });
            let shared = Arc::clone(&self.shared);
            let path = socket.clone();
            let task = self.tasks.spawn(async move { register(&shared, &path).await });
            self.subjects.insert(task.id(), (socket, identity));
        }
    }

    /// Deregisters the plugin of a removed socket.
    fn forget(&mut self, socket: PathBuf) {
        self.known.remove(&socket);
        let shared = Arc::clone(&self.shared);
        self.tasks.spawn(async move {
            // Each call ignores sockets that it does not know.
            device::registration::deregister(&shared.devices, &socket);
            csi::registration::deregister(&shared, &socket).await;
            dra::registration::deregister(&shared.dra, &socket);
            Ok(None)
        });
    }

    fn settle(&mut self, done: Result<(Id, Outcome), JoinError>) {
        let (id, outcome) = match done {
            Ok(done) => done,
            Err(error) => (error.id(), Err(error.into())),
        };
        let Some((socket, identity)) = self.subjects.remove(&id) else { return };
        if let Err(error) = &outcome {
            warn!(socket = %socket.display(), error = chain(error), "cannot register node plugin");
        }
        if !self.known.contains_key(&socket) {
            // The socket was removed during the registration, when there was nothing to deregister yet.
            return self.forget(socket);
        }
        // Ignore the result if the socket was replaced while the registration was in progress.
        let Some(plugin) = self.known.get_mut(&socket).filter(|plugin| plugin.identity == identity) else {
            return;
        };
        if let State::Busy(earlier) = plugin.state {
            let failures = earlier.saturating_add(1);
            plugin.state = match outcome {
                Ok(node_uid) => State::Registered(node_uid),
                Err(_) => State::Failed(Instant::now() + limits::PLUGIN_RETRY.delay(failures), failures),
            };
        }
    }
}

fn plan(
    known: &BTreeMap<PathBuf, Plugin>,
    present: &BTreeMap<PathBuf, Identity>,
    node_uid: Option<&str>,
    now: Instant,
) -> Plan {
    let is_due = |path: &PathBuf, identity: &Identity| match known.get(path) {
        Some(plugin) if plugin.identity == *identity => match &plugin.state {
            State::Busy(_) | State::Registered(None) => false,
            // The CSINode and the topology labels are deleted with their Node.
            State::Registered(Some(listed_by)) => node_uid.is_some_and(|uid| uid != listed_by),
            State::Failed(at, _) => *at <= now,
        },
        _ => true,
    };
    Plan {
        register: present
            .iter()
            .filter(|(path, at)| is_due(path, at))
            .map(|(path, _)| path.clone())
            .collect(),
        forget: known.keys().filter(|path| !present.contains_key(*path)).cloned().collect(),
    }
}

/// Finds sockets recursively. Skips names that start with a dot, as upstream.
fn sockets(dir: &Path, depth: usize, found: &mut BTreeMap<PathBuf, Identity>) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with('.') || found.len() >= limits::PLUGINS_MAX {
            continue;
        }
        // Skip entries that were removed concurrently. A symlink may lead to a socket.
        let Ok(meta) = fs::metadata(entry.path()) else { continue };
        if meta.file_type().is_socket() {
            found.insert(entry.path(), (meta.ino(), meta.ctime(), meta.ctime_nsec()));
        } else if meta.is_dir() && depth > 0 && !entry.path().is_symlink() {
            sockets(&entry.path(), depth - 1, found)?;
        }
    }
    Ok(())
}

/// Identifies the plugin at `socket`, registers it, and notifies it of the result.
async fn register(shared: &Shared, socket: &Path) -> Outcome {
    let mut plugin = RegistrationClient::new(channel(socket));
    let limit = limits::PLUGIN_TIMEOUT;
    let plugin_info = call_plugin("GetInfo", limit, plugin.get_info(InfoRequest {})).await?;
    let (name, versions) = (&plugin_info.name, &plugin_info.supported_versions);
    let endpoint = if plugin_info.endpoint.is_empty() { socket } else { Path::new(&plugin_info.endpoint) };
    let endpoint = shared.csi.layout().local_path(endpoint);
    let outcome = match plugin_info.r#type.as_str() {
        _ if name.is_empty() => Err(Error::NoName),
        "CSIPlugin" => csi::registration::register(shared, name, versions, &endpoint, socket)
            .await
            .map(Some)
            .map_err(Error::Csi),
        "DRAPlugin" => {
            dra::registration::register(&shared.dra, name, versions, &endpoint, socket).map(|()| None)
        }
        "DevicePlugin" => {
            device::registration::register(&shared.devices, name, versions, &endpoint, Some(socket))
                .await
                .map(|()| None)
        }
        other => Err(Error::UnknownType(other.to_owned(), socket.to_owned())),
    };
    let error = outcome.as_ref().err().map(|error| chain(error)).unwrap_or_default();
    let status = RegistrationStatus { plugin_registered: outcome.is_ok(), error };
    // Report the result to the plugin. If registration failed, the plugin's registrar sidecar exits and
    // restarts with a new socket.
    let notified =
        call_plugin("NotifyRegistrationStatus", limit, plugin.notify_registration_status(status)).await;
    let node_uid = outcome?;
    notified?;
    Ok(node_uid)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_and_failed_sockets_are_registered() {
        let now = Instant::now();
        let plugin = |inode, state| Plugin { identity: (inode, 0, 0), state };
        let wait = limits::PLUGIN_RETRY.first();
        let known = [
            ("busy", plugin(1, State::Busy(0))),
            ("there", plugin(2, State::Registered(Some("node".into())))),
            ("old node", plugin(8, State::Registered(Some("deleted".into())))),
            ("replaced", plugin(3, State::Registered(None))),
            ("failed", plugin(4, State::Failed(now, 1))),
            ("failed just now", plugin(5, State::Failed(now + wait, 1))),
            ("gone", plugin(6, State::Registered(None))),
        ];
        let known = known.map(|(path, plugin)| (PathBuf::from(path), plugin)).into();
        let present = [
            ("busy", 1),
            ("there", 2),
            ("replaced", 30),
            ("failed", 4),
            ("failed just now", 5),
            ("new", 7),
            ("old node", 8),
        ];
        let present = present.map(|(path, inode)| (PathBuf::from(path), (inode, 0, 0))).into();
        let plan = plan(&known, &present, Some("node"), now);
        assert_eq!(plan.register, ["failed", "new", "old node", "replaced"].map(PathBuf::from));
        assert_eq!(plan.forget, [PathBuf::from("gone")]);
    }

    #[test]
    fn a_socket_is_found_through_a_symlink() {
        let dir = tempfile::tempdir().unwrap();
        let (link, mut found) = (dir.path().join("link"), BTreeMap::new());
        let _listener = std::os::unix::net::UnixListener::bind(dir.path().join(".socket")).unwrap();
        std::os::unix::fs::symlink(".socket", &link).unwrap();
        sockets(dir.path(), 1, &mut found).unwrap();
        assert_eq!(found.into_keys().collect::<Vec<_>>(), [link]);
    }
}
