//! `kontiki run`: the one service of a machine. It supervises a server and an agent.
//!
//! ```text
//!   systemd --> kontiki run --+--> kontiki server --supervised    reads the configuration, then gives up root
//!                             +--> kontiki agent --supervised     reads the configuration; starts shims, DNS and ingress
//! ```
//!
//! The children read the configuration themselves. So no token is in a command line, and a supervisor can run a binary that has newer keys.
//!
//! Each child holds a [`Lock`] for its role. A second child of that role ends at once, and a supervisor finds the children of one that was
//! killed or has executed another binary, and adopts them. The argument and the lock must stay the same between versions.

mod child;
mod health;
mod lock;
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
pub(crate) use lock::{forget_errors, kill_children, started};
use sd_notify::NotifyState;
pub use store::aim_at_installed_store;
pub use supervisor::{Child, Supervisor};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::{
    config::{self, Config, Role},
    local::images::Nodes,
};

/// The binary of the service.
pub const BINARY: &str = "/usr/local/bin/kontiki";
/// Its unit.
pub const UNIT: &str = "kontiki.service";
/// Directory of the children's locks.
pub const RUN_DIR: &str = "/run/kontiki";
/// The only argument of a child after its subcommand.
pub const SUPERVISED: &str = "--supervised";

/// How often the children are probed until they are ready for the first time.
const READY_POLL: Duration = Duration::from_millis(500);

/// A task that runs beside the children, as root. It starts before they are ready, and is dropped when the service stops.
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
    Runtime(#[from] crate::program::Error),
    #[error("there is no /etc/kontiki/config.yaml: `kontiki install` writes it")]
    NotInstalled,
    #[error("`kontiki {subcommand}` runs on this machine already")]
    AlreadyRunning { subcommand: String },
    #[error("{0} holds other files: the server needs a directory of its own")]
    SharedDirectory(PathBuf),
    #[error("this machine runs no {0}")]
    NoSuchRole(Role),
    #[error("the {0} does not end, even after SIGKILL")]
    Unkillable(Role),
    #[error(transparent)]
    DataDir(#[from] crate::data_dir::Error),
}

/// Runs the roles of this machine until `stop`, and then stops them. Containers go on.
///
/// `first_binary` names what a role is started from, if that is not the installed binary.
#[boxed]
pub async fn run(
    first_binary: fn(Role) -> Option<PathBuf>,
    hooks: Vec<Hook>,
    stop: CancellationToken,
) -> Result<(), Error> {
    let config = Config::installed()?.ok_or(Error::NotInstalled)?;
    let _lock = Lock::take("run")?;
    let supervisor = Supervisor::new(config, first_binary);
    supervisor.tend();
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

/// The nodes of the local cluster in `data_dir`. The default is the installed node, or else the local cluster of the working directory.
pub fn find_nodes(data_dir: Option<PathBuf>) -> Result<Nodes, config::Error> {
    if data_dir.is_none()
        && !config::means_local_cluster()
        && let Some(config) = Config::installed()?
    {
        let node = Nodes::of_agent(config.name(), config.data_dir(Role::Agent), pid(Role::Agent).is_some());
        return config.has(Role::Agent).then_some(node).ok_or(config::Error::OnlyServer);
    }
    Ok(Nodes::of_cluster(&data_dir.unwrap_or_else(|| config::LOCAL_DIR.into()))?)
}

/// Shows in `systemctl status` what the service waits for, until every role has been healthy.
async fn report_readiness(supervisor: Supervisor) {
    for role in supervisor.config().roles() {
        while let Err(why) = supervisor.health(role).await {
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
