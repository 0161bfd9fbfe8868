//! Cluster-wide settings of installed machines. [`Scope`] defines which keys they are.
//!
//! ```text
//!   state      the stored settings, what each server runs with, and the change in progress
//!   endpoint   serves that state from the store                          (in the server)
//!   overlay    this machine's copy, combined with its configuration files
//!   files      checks the local files that settings name
//!   follower   applies changes                                           (in the supervisor)
//!   change     starts a change and waits for it                          (`kontiki config set`)
//! ```
//!
//! 1. A value is stored only once every server runs with it. A single server, a restored server and a cluster
//!    with nothing stored therefore define the settings through their configuration files.
//! 2. A machine that has joined starts from its own copy, so it needs no quorum. If the copy is lost, the
//!    machine does not start until it has fetched another.
//! 3. Servers try a change one at a time, and the first failure withdraws it. A trial is not written to disk.
//! 4. The contents of files never leave their machine.

mod change;
mod endpoint;
mod files;
mod follower;
mod overlay;
mod state;

use std::{collections::BTreeMap, path::PathBuf, time::Duration};

use async_recursion::async_recursion as boxed;
pub use change::{preview, read, require_no_change, set};
pub use endpoint::serve;
pub(super) use files::may_copy_credentials;
pub(crate) use files::server_has_access;
pub use follower::follow;
use operations::join::Invitation;
pub use overlay::effective;
pub(crate) use overlay::{FILE, MARKER, trial_path};
use serde_json::Value;
pub use state::Difference;

use self::{overlay::Overlay, state::State};
use crate::config::{self, Config, Role, Scope};

/// How long `kontiki install` waits for the settings before it leaves the check to the service.
const PREFLIGHT_TIMEOUT: Duration = Duration::from_secs(10);
/// Settings that a machine also saves in `joined.json`, by field. It uses that value if the key is unset.
const JOINED: [(&str, &str); 2] = [("virtual-ip", "virtualIp"), ("pod-encryption", "podEncryption")];

/// Settings in flag syntax, by key. In a change, an empty value removes its key.
pub type Values = BTreeMap<String, String>;

/// An error from inheriting or changing cluster-wide settings.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Error {
    #[error(transparent)]
    Config(#[from] config::Error),
    #[error(transparent)]
    File(#[from] kontiki::FileError),
    #[error(transparent)]
    Join(#[from] operations::join::Error),
    #[error(transparent)]
    Request(#[from] operations::http::Error),
    #[error(transparent)]
    Access(#[from] super::ProbeError),
    #[error(transparent)]
    Unhealthy(#[from] super::Unhealthy),
    #[error(transparent)]
    Restart(#[from] Box<super::Error>),
    #[error("the cluster's settings need files on this machine:\n{}", .0.join("\n"))]
    Files(Vec<String>),
    #[error("{key}: {reason}")]
    Key { key: String, reason: &'static str },
    #[error(
        "another machine is running as the node {0}: choose another name with --name, or change this \
         machine's host name"
    )]
    NameInUse(String),
    #[error("every server must be ready, and any upgrade finalized: see `kontiki status`")]
    Busy,
    #[error("a change of settings is waiting for the server {0}: try again when it has finished")]
    Changing(String),
    #[error("the server denies the requests of nodes: keep Node in the list of authorizers")]
    NodesForbidden,
    #[error("the change was reverted, because it failed on {0}")]
    Reverted(String),
    #[error("the change has not finished, and continues in the background: see `kontiki status`")]
    Unfinished,
    #[error("the change was not stored, because a server runs with another value: see `kontiki status`")]
    NotStored,
    #[error("not every server has reported its settings yet: see `kontiki status` on a server")]
    Unpublished,
    #[error(
        "{0} is missing or damaged. Start the other servers. Or add the cluster's settings to \
         /etc/kontiki/config.yaml (a server's last ones are in config.yaml in its data directory), and run \
         `echo {{}} >{0}`. Fetching the settings failed"
    )]
    Lost(PathBuf, #[source] Box<Self>),
}

/// Fails if this machine is about to join as a server and cannot use the cluster's settings.
#[boxed]
pub async fn preflight(own: &Config) -> Result<(), Error> {
    let Some(invitation) = pending_invitation(own).filter(|_| own.has(Role::Server)) else { return Ok(()) };
    // The service reports all other errors, and retries until the cluster is reachable.
    match tokio::time::timeout(PREFLIGHT_TIMEOUT, fetch(own, &invitation)).await {
        Ok(Err(why @ (Error::Files(_) | Error::Key { .. } | Error::NameInUse(_)))) => Err(why),
        Ok(_) | Err(_) => Ok(()),
    }
}

/// Lists the deviations from the cluster's settings: of all servers on a server, and of this node otherwise.
#[boxed]
pub(crate) async fn differences(own: &Config, server: &str) -> Result<Vec<Difference>, Error> {
    let state: State = match crate::status::Access::of(own)?.get(server, endpoint::PATH).await {
        // Only installed servers store settings.
        Err(operations::http::Error::Refused { code: 404, .. }) => return Ok(Vec::new()),
        state => state?,
    };
    Ok(match main_role(own) {
        Role::Server => state.server_differences(),
        Role::Agent => state.node_differences(&values(&effective(own)?, Role::Agent)),
    })
}

/// Checks that the server can still use the files that its inherited settings name.
pub(crate) fn check_files() -> Result<(), Error> {
    let own = Config::load()?;
    files::check(&own, &Overlay::read(&own)?.inherited, &State::default())
}

/// Reads the settings with a join token, and checks the name and the files that this machine would need.
#[boxed]
pub(crate) async fn fetch(own: &Config, invitation: &Invitation) -> Result<Values, Error> {
    // A server joins before its node. If only the node were refused, the server would keep the wrong name.
    let has_new_node = own.roles() == Role::ALL
        && own.get("agent-server").is_none()
        && !own.data_dir(Role::Agent).join("pki/client.crt").exists();
    let found = match invitation.find(&endpoint::path_for_joining(has_new_node.then(|| own.name()))).await {
        Err(operations::join::Error::Server(operations::http::Error::Refused { code: 409, .. })) => {
            return Err(Error::NameInUse(own.name()));
        }
        found => found?.map(api::json::from_value::<State>),
    };
    if found.is_none() {
        kontiki::program::print_error(&format!(
            "warning: {} is not an installed server, or is too old to share its settings: only the network \
             settings are inherited\n",
            invitation.server()
        ));
    }
    let state = found.transpose().map_err(operations::http::Error::Decode)?.unwrap_or_default();
    forbid_disputes(own, &state)?;
    let mut settings = state.settings.clone();
    settings.retain(|key, _| own.has(Role::Server) || Scope::of(key) == Scope::Machines);
    files::check(own, &settings, &state)?;
    Ok(settings)
}

/// Fails if a server would inherit no value for a key on which the servers disagree.
fn forbid_disputes(own: &Config, state: &State) -> Result<(), Error> {
    // The default is not a safe guess: it may be another encryption key, or weaker authorization.
    if let Some(key) = state.disputed_keys().find(|key| own.has(Role::Server) && own.get(key).is_none()) {
        let reason = "the servers have different values: run `kontiki config set` on one, or set it here too";
        return Err(Error::Key { key: key.clone(), reason });
    }
    Ok(())
}

/// Saves the cluster's settings if `role` is about to join. A server's own node uses the server's copy.
pub(super) fn inherit(own: &Config, role: Role) -> Result<(), super::Error> {
    let Some(invitation) = pending_invitation(own).filter(|_| role == main_role(own)) else { return Ok(()) };
    let inherited = kontiki::program::block_on(fetch(own, &invitation))??;
    Ok(Overlay { inherited, change: Values::new() }.write(own)?)
}

/// Replaces a lost or damaged copy, because a server without it could run without auditing or encryption.
pub(super) fn recover(own: &Config) -> Result<(), super::Error> {
    overlay::mark(own);
    let Err(damage) = Overlay::read(own) else { return Ok(()) };
    let state = kontiki::program::block_on(Box::pin(endpoint::get_from_any(own)))?;
    state
        .and_then(|state| restore_copy(own, &state))
        .map_err(|why| Error::Lost(damage.path.clone(), Box::new(why)))?;
    kontiki::program::print_error(&format!("{damage}: restored it from the cluster\n"));
    Ok(())
}

fn restore_copy(own: &Config, state: &State) -> Result<Overlay, Error> {
    // A node sees no reports, and adopts the settings whenever they are stored.
    if own.has(Role::Server) && !state.is_published() {
        return Err(Error::Unpublished);
    }
    forbid_disputes(own, state)?;
    let overlay = Overlay::rebuild(state, &follower::server_name(own));
    overlay.write(own)?;
    Ok(overlay)
}

/// Returns the cluster-wide settings that `role` uses, in a form that is comparable between machines.
pub(super) fn values(config: &Config, role: Role) -> Values {
    let joined = join_state(config, role);
    let fallbacks =
        JOINED.iter().filter_map(|(key, field)| Some((*key, joined["cluster"][field].as_str()?.to_owned())));
    let given = config.iter().filter_map(|(key, _)| Some((key, config.text(key)?)));
    let is_used = |scope: Scope| scope == Scope::Machines || role == Role::Server && scope.is_stored();
    let used = fallbacks.chain(given).filter(|(key, _)| is_used(Scope::of(key)));
    used.map(|(key, text)| (key.to_owned(), normalize(key, &text))).collect()
}

/// Returns the virtual IP that this machine's server uses, or that its agent last learned from the cluster.
pub(crate) fn virtual_ip(config: &Config) -> Option<std::net::IpAddr> {
    let learned = || Some(join_state(config, Role::Agent)["cluster"]["virtualIp"].as_str()?.to_owned());
    effective(config).ok().and_then(|all| all.text("virtual-ip")).or_else(learned)?.parse().ok()
}

/// Drops empty items, and sorts the lists whose order has no meaning.
fn normalize(key: &str, text: &str) -> String {
    let mut items: Vec<&str> = text.split(',').filter(|item| !item.is_empty()).collect();
    if matches!(key, "disable" | "tls-san") {
        items.sort_unstable();
    }
    items.join(",")
}

fn pending_invitation(own: &Config) -> Option<Invitation> {
    let dir = own.data_dir(main_role(own));
    let invitation = Invitation { address: own.text("join")?, token: own.text("token")?.parse().ok()? };
    ["joined.json", "store", "left"].iter().all(|name| !dir.join(name).exists()).then_some(invitation)
}

pub(crate) fn main_role(config: &Config) -> Role {
    if config.has(Role::Server) { Role::Server } else { Role::Agent }
}

fn join_state(config: &Config, role: Role) -> Value {
    let text = std::fs::read(config.data_dir(role).join("joined.json")).unwrap_or_default();
    api::json::from_slice(&text).unwrap_or_default()
}
