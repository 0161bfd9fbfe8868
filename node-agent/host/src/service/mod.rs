//! `kontiki run`: the single service on a machine, which supervises a server and an agent.
//!
//! ```text
//!   systemd --> kontiki run --+--> kontiki server --supervised    reads the configuration, then drops root
//!                             +--> kontiki agent --supervised     reads the configuration; starts shims, DNS and ingress
//! ```
//!
//! The children read the configuration themselves. This keeps tokens out of command lines, and lets a
//! supervisor run a binary that supports newer configuration keys.
//!
//! Each child holds a [`Lock`] for its role, so a duplicate exits immediately. The lock also lets a
//! supervisor adopt the children of a predecessor that was killed or re-executed. The `--supervised` argument
//! and the lock must remain stable across versions.

mod child;
mod health;
mod lock;
pub mod settings;
mod store;
mod supervisor;

use std::{io, path::PathBuf, time::Duration};

use async_recursion::async_recursion as boxed;
pub(crate) use child::claim;
pub use child::{STORE_ADDRESS, prepare_child};
use client::error::chain;
use futures::future::BoxFuture;
pub(crate) use health::node_options;
pub use health::{ProbeError, Unhealthy, health, node_client};
pub use lock::{Lock, last_error, pid};
pub(crate) use lock::{forget_errors, holder as lock_holder, kill_children, started};
use sd_notify::NotifyState;
pub use store::use_installed_store;
pub(crate) use supervisor::STABLE;
pub use supervisor::{Child, Supervisor};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::{
    config::{self, Config, Role},
    local::images::Nodes,
};

/// The path of the installed binary.
pub const BINARY: &str = "/usr/local/bin/kontiki";
/// The name of the systemd unit.
pub const UNIT: &str = "kontiki.service";
/// Directory for the child processes' lock files.
pub const RUN_DIR: &str = "/run/kontiki";
/// The only argument passed to a child process after the subcommand.
pub const SUPERVISED: &str = "--supervised";

/// How often the children are probed until they are ready for the first time.
const READY_POLL: Duration = Duration::from_millis(500);

/// A task that runs as root in the supervisor. It starts before the children are ready, and is dropped when
/// the service stops.
pub type Hook = Box<dyn FnOnce(Supervisor, CancellationToken) -> BoxFuture<'static, ()> + Send>;

/// Why the service or one of its children cannot start.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Error {
    #[error(transparent)]
    Format(#[from] kontiki::data_format::UnsupportedFormat),
    #[error(transparent)]
    Config(#[from] config::Error),
    #[error(transparent)]
    File(#[from] kontiki::FileError),
    #[error("cannot change to the server's user")]
    User(#[source] io::Error),
    #[error(transparent)]
    Pki(#[from] operations::pki::Error),
    #[error(transparent)]
    Join(#[from] operations::join::Error),
    #[error(transparent)]
    Runtime(#[from] kontiki::program::Error),
    #[error("there is no /etc/kontiki/config.yaml: `kontiki install` writes it")]
    NotInstalled,
    #[error("`kontiki {subcommand}` is already running on this machine")]
    AlreadyRunning { subcommand: String },
    #[error("{0} contains other files: the server needs a dedicated directory")]
    SharedDirectory(PathBuf),
    #[error("this machine runs no {0}")]
    NoSuchRole(Role),
    #[error("the {0} did not exit, even after SIGKILL")]
    Unkillable(Role),
    #[error(transparent)]
    DataDir(#[from] crate::data_dir::Error),
    #[error(transparent)]
    Settings(#[from] settings::Error),
}

/// Runs this machine's server and agent, as configured, until `stop` is canceled, and then stops them.
/// Containers keep running.
///
/// `first_binary` returns the binary from which to start the server or the agent, or `None` for the installed
/// binary.
#[boxed]
pub async fn run(
    first_binary: fn(Role) -> Option<PathBuf>,
    hooks: Vec<Hook>,
    stop: CancellationToken,
) -> Result<(), Error> {
    let config = Config::installed()?.ok_or(Error::NotInstalled)?;
    let _lock = Lock::take("run")?;
    let supervisor = Supervisor::new(config, first_binary);
    supervisor.reconcile();
    let mut tasks = JoinSet::new();
    for hook in hooks {
        tasks.spawn(hook(supervisor.clone(), stop.clone()));
    }
    tasks.spawn(report_readiness(supervisor.clone()));
    stop.run_until_cancelled(supervisor.supervise()).await;
    notify(&[NotifyState::Stopping]);
    tasks.shutdown().await;
    supervisor.stop().await;
    Ok(())
}

/// Returns the nodes of the [target](crate::target::directory): a local cluster, or the installed node.
pub fn find_nodes(data_dir: Option<PathBuf>) -> Result<Nodes, config::Error> {
    let data_dir = crate::target::directory(data_dir.as_deref());
    match installed_node(data_dir.as_deref())? {
        Some(config) => Ok(Nodes::of_agent(config.name(), config.data_dir(Role::Agent))),
        None => Ok(Nodes::of_cluster(&data_dir.unwrap_or_else(|| config::LOCAL_DIR.into()))?),
    }
}

/// Like [`find_nodes`], for a command that creates files. Marks an installed node's data directory, so that a
/// later installation does not mistake those files for the operator's.
pub fn claim_nodes(data_dir: Option<PathBuf>) -> Result<Nodes, config::Error> {
    if let Some(config) = installed_node(data_dir.as_deref())? {
        crate::data_dir::claim_for_agent(&config).map_err(crate::local::Error::from)?;
    }
    find_nodes(data_dir)
}

fn installed_node(data_dir: Option<&std::path::Path>) -> Result<Option<Config>, config::Error> {
    if crate::target::directory(data_dir).is_some() {
        return Ok(None);
    }
    match Config::installed()? {
        Some(config) if !config.has(Role::Agent) => Err(config::Error::OnlyServer),
        installed => Ok(installed),
    }
}

/// Reports startup progress to `systemctl status` until this machine's server and agent have become healthy.
async fn report_readiness(supervisor: Supervisor) {
    for role in supervisor.config().roles() {
        while let Err(why) = supervisor.health(role).await
            && !why.awaits_cni()
        {
            notify(&[NotifyState::Status(&chain(&why).replace('\n', "; "))]);
            tokio::time::sleep(READY_POLL).await;
        }
    }
    info!("this machine is ready");
    notify(&[NotifyState::Ready, NotifyState::Status("")]);
}

fn notify(states: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(states) {
        warn!(%error, "cannot notify systemd");
    }
}
