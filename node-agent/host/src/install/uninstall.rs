//! Removes a machine from its cluster, and deletes everything that `install` and the service created.
//!
//! All safety checks run before the first change. The configuration and the binary are deleted last, so an
//! interrupted run can be retried.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use async_recursion::async_recursion as boxed;
use client::error::chain;
use futures::future::join_all;
use operations::{ClusterAdmin, files, identity, upgrade};

use super::{Error, UNIT_DIR, kubeconfig, require_root, stop, systemctl};
use crate::{
    config::{self, Config, Role},
    data_dir,
    service::{BINARY, Lock, RUN_DIR, UNIT},
};

/// A marker file in a server's data directory, which records that the server has left its cluster.
pub const LEFT: &str = "left";
/// Timeout for listing the members through the local server, and for connecting to another server.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The reason why `uninstall` refuses to proceed.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Refusal {
    #[error("nothing is installed: there is no {}", config::FILE)]
    NotInstalled,
    #[error(
        "this machine does not run systemd: run `kontiki leave`, stop `kontiki run`, and delete the files"
    )]
    NoSystemd,
    #[error(
        "this node holds local persistent volumes, which may have no other copy:\n  {}\nMove them to another node with \
         `kontiki volume move --node NAME` on a server. To keep them and rejoin a server to its cluster, run \
         `kontiki reset-server` instead. To erase them permanently, add --delete-volumes",
        .0.iter().map(|path| path.to_string_lossy()).collect::<Vec<_>>().join("\n  ")
    )]
    Volumes(Vec<PathBuf>),
    #[error(
        "no server can be reached: start them, or check the network. To stop this machine's pods and delete its data anyway, add --force"
    )]
    NoServer,
    #[error("{}\nTry again when the cluster is available. If it is gone, add --force to delete this machine's data anyway.", chain(.0))]
    NodeCannotLeave(Box<operations::join::Error>),
    #[error(
        "this is the last server: all cluster data would be lost, including the backups in its data \
         directory. To delete the cluster, add --delete-cluster"
    )]
    LastServer,
    #[error(
        "this server has no store, so the backups in {0}/backups may be the last copy of the cluster. `kontiki restore` needs them \
         and {0}/pki/backup.key. To delete both, add --force"
    )]
    LastBackups(PathBuf),
    #[error(
        "only {reachable} of the {others} other servers can be reached, so the cluster has no \
         majority. Start them. If they are permanently lost, run `kontiki restore --from-survivor`. To \
         delete this server's data and backups, which may be the last copy, add --force"
    )]
    MajorityLost { others: usize, reachable: usize },
    #[error(
        "only {reachable} of the {others} other servers can be reached, which is not a majority: the \
         cluster would stop. Start the others, or remove lost servers with \
         `kontiki leave --server-name NAME`"
    )]
    MajorityAtRisk { others: usize, reachable: usize },
    #[error("this machine's server cannot leave the cluster: {}\nStart it with `systemctl start kontiki`. To delete its data and \
         backups anyway, which may be the last copy, add --force", chain(.0))]
    ServerCannotLeave(QuorumError),
}

/// An error from listing the store's members.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum QuorumError {
    #[error("it does not respond")]
    Timeout,
    #[error(transparent)]
    List(#[from] Box<operations::join::Error>),
    #[error("the cluster has no server {name}")]
    NoMember { name: String },
}

/// The destructive actions that the operator has allowed.
#[derive(Clone, Copy, Debug, Default)]
pub struct Consent {
    /// Allows removing the last server, which deletes the cluster's store.
    pub delete_cluster: bool,
    /// Allows deleting this node's local persistent volumes.
    pub delete_volumes: bool,
    /// Allows uninstalling without leaving the cluster if the cluster is unreachable.
    pub force: bool,
}

/// How this machine's server leaves the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Departure {
    /// This machine has no store member.
    None,
    /// The member is removed from the cluster.
    Leave,
    /// This is the last server, so the cluster is deleted.
    DeleteCluster,
    /// The member cannot be removed and remains in the member list.
    Abandon,
}

/// The member counts that determine whether this server can leave.
#[derive(Clone, Copy, Debug)]
struct Quorum {
    /// Number of other voting members.
    others: usize,
    /// Number of other voting members that accept connections.
    reachable: usize,
}

/// Removes this machine from its cluster, and Kontiki from this machine.
#[boxed]
pub async fn uninstall(consent: Consent, progress: &(dyn Fn(&str) + Sync)) -> Result<(), Error> {
    require_root()?;
    let Some(config) = Config::installed()? else {
        return Err(Refusal::NotInstalled.into());
    };
    if !Path::new("/run/systemd/system").exists() {
        return Err(Refusal::NoSystemd.into());
    }
    let _lock = Lock::take("install")?;
    let (server_dir, agent_dir) = (config.data_dir(Role::Server), config.data_dir(Role::Agent));
    let departure = if server_dir.join("store").exists() && !server_dir.join(LEFT).exists() {
        decide(quorum(&config).await, consent)?
    } else {
        check_backups(&server_dir, consent)?;
        Departure::None
    };
    volumes_to_delete(&agent_dir, consent)?;
    Role::ALL.into_iter().try_for_each(|role| data_dir::check_mounts(&config, role))?;

    if let Some(options) = node::last_options(&agent_dir)? {
        let name = options.name.clone();
        if matches!(departure, Departure::None | Departure::Leave) {
            // Refuse to leave if no server is reachable. Leaving stops the containers first, and they may be
            // the only part of the cluster that still works.
            if !consent.force && count_reachable(&options.servers).await == 0 {
                return Err(Refusal::NoServer.into());
            }
            match node::leave(options, progress).await {
                Err(why) if !consent.force => {
                    return Err(Refusal::NodeCannotLeave(Box::new(why)).into());
                }
                // On a cloned machine, do not advise deleting the Node, because that Node belongs to the
                // original machine.
                _ if identity::is_from_another_machine(&agent_dir) => {}
                Err(_) => {
                    progress(&format!("the cluster may still have the node: kubectl delete node {name}"))
                }
                // The node's key is deleted below, so if this machine rejoined, the cluster would treat it as
                // a different machine.
                Ok(()) => progress(&format!(
                    "before a machine joins as {name} again: kubectl -n kube-node-lease delete configmap {name}"
                )),
            }
        }
    }
    match departure {
        Departure::Leave => {
            let name = ClusterAdmin::new(&server_dir, Some(config.api_port())).leave().await?;
            files::write_private(&server_dir.join(LEFT), b"")?;
            progress(&format!("the server {name} has left the cluster"));
        }
        Departure::Abandon => progress(&abandonment_advice(&server_dir, &config.name())),
        Departure::None | Departure::DeleteCluster => {}
    }
    progress("stopping the service");
    stop()?;
    let unit = Path::new(UNIT_DIR).join(UNIT);
    if unit.exists() {
        systemctl(&["disable", UNIT])?;
    }
    if let Some(options) = remaining_node(&config)? {
        progress("removing containers and networks");
        node::clean_up(options).await?;
    }
    // A volume may have been created since the first check.
    for volume in volumes_to_delete(&agent_dir, consent)? {
        progress(&format!("deleting the volume {}", volume.display()));
    }
    progress("deleting data, configuration and binary");
    remove_files(&config, &unit, progress)
}

/// Explains how to remove a store member that could not leave the cluster. A cloned machine shares its name
/// with the original, which must remain a member.
fn abandonment_advice(server_dir: &Path, name: &str) -> String {
    if identity::is_from_another_machine(server_dir) {
        format!("the server {name} was not removed from the cluster: it belongs to another machine")
    } else {
        format!(
            "if the cluster is still in use, remove this member on another server: kontiki leave --server-name {name}"
        )
    }
}

/// Requires the operator's consent to delete backups. They may be the only copy of the cluster: a server that
/// lost its store cannot tell whether other servers survive.
fn check_backups(server_dir: &Path, consent: Consent) -> Result<(), Refusal> {
    let may_delete = consent.force || consent.delete_cluster || server_dir.join(LEFT).exists();
    if !may_delete && data_dir::has_backups(server_dir) {
        return Err(Refusal::LastBackups(server_dir.to_owned()));
    }
    Ok(())
}

/// Fails if the node has volumes and the operator has not agreed to their deletion.
fn volumes_to_delete(agent_dir: &Path, consent: Consent) -> Result<Vec<PathBuf>, Error> {
    let volumes = data_dir::volumes(agent_dir)?;
    if volumes.is_empty() || consent.delete_volumes {
        Ok(volumes)
    } else {
        Err(Refusal::Volumes(volumes).into())
    }
}

/// Returns the options of a node that may have left kernel state to clean up.
fn remaining_node(config: &Config) -> Result<Option<node::Options>, Error> {
    let data_dir = config.data_dir(Role::Agent);
    if config.get("agent-server").is_none()
        || !data_dir.join("runtime").exists()
        || !data_dir::is_claimed(&data_dir, Role::Agent)
    {
        return Ok(node::last_options(&data_dir)?);
    }
    // A node with operator-supplied certificates never joined, so it has no saved options. The server URL is
    // a placeholder and is never contacted.
    let servers = vec![format!("https://127.0.0.1:{}", config.api_port())];
    let mut options = node::Options::default();
    (options.name, options.data_dir, options.servers) = (config.name(), data_dir, servers);
    let cidrs = |key| config.text(key).and_then(|text| text.parse().ok());
    options.cluster_cidr = cidrs("cluster-cidr").unwrap_or(options.cluster_cidr);
    options.service_cidr = cidrs("service-cidr").unwrap_or(options.service_cidr);
    Ok(Some(options))
}

async fn quorum(config: &Config) -> Result<Quorum, QuorumError> {
    let dir = config.data_dir(Role::Server);
    let admin = ClusterAdmin::new(&dir, Some(config.api_port()));
    let listed = tokio::time::timeout(REQUEST_TIMEOUT, admin.members()).await;
    let listed = listed.map_err(|_| QuorumError::Timeout)?.map_err(Box::new)?;
    // If no name is configured, a joined server uses the hostname, and the first server uses the default
    // name.
    let is_founder = config.get("name").is_none() && !dir.join("joined.json").exists();
    let own = if is_founder { kontiki::Options::default().name } else { config.name() };
    if !listed.servers.iter().any(|server| server.name == own) {
        return Err(QuorumError::NoMember { name: own });
    }
    let others = listed.servers.iter().filter(|server| server.votes && server.name != own);
    let urls: Vec<String> = others.map(|server| server.peer_url.clone()).collect();
    Ok(Quorum { others: urls.len(), reachable: count_reachable(&urls).await })
}

async fn count_reachable(urls: &[String]) -> usize {
    let addresses: Vec<String> = urls.iter().map(|url| url.replace("https://", "")).collect();
    let reached = join_all(addresses.into_iter().map(accepts_connections)).await;
    reached.into_iter().filter(|reached| *reached).count()
}

async fn accepts_connections(address: String) -> bool {
    matches!(tokio::time::timeout(REQUEST_TIMEOUT, tokio::net::TcpStream::connect(address)).await, Ok(Ok(_)))
}

fn decide(quorum: Result<Quorum, QuorumError>, consent: Consent) -> Result<Departure, Refusal> {
    match quorum {
        Ok(Quorum { others: 0, .. }) if consent.delete_cluster => Ok(Departure::DeleteCluster),
        Ok(Quorum { others: 0, .. }) => Err(Refusal::LastServer),
        Ok(Quorum { others, reachable }) if reachable > others / 2 => Ok(Departure::Leave),
        // There is no majority even with this server, so no member can be removed.
        Ok(Quorum { others, reachable }) if 2 * reachable < others => {
            if consent.force {
                return Ok(Departure::Abandon);
            }
            Err(Refusal::MajorityLost { others, reachable })
        }
        Ok(Quorum { others, reachable }) => Err(Refusal::MajorityAtRisk { others, reachable }),
        Err(_) if consent.force => Ok(Departure::Abandon),
        Err(why) => Err(Refusal::ServerCannotLeave(why)),
    }
}

fn remove_files(config: &Config, unit: &Path, progress: &(dyn Fn(&str) + Sync)) -> Result<(), Error> {
    for role in Role::ALL {
        data_dir::clear(config, role)?;
    }
    kubeconfig::remove_links()?;
    let config_dir = Path::new(config::DIR);
    for path in [unit, upgrade::DIRECTORY.as_ref(), RUN_DIR.as_ref(), config::KUBECONFIG.as_ref()] {
        data_dir::remove(path)?;
    }
    data_dir::remove(super::defaults::FILE.as_ref())?;
    data_dir::remove(node_agent::node::shutdown::SETTINGS.as_ref())?;
    // If the configuration directory is a symlink, remove only the link. It may point into the operator's
    // repository, where the configuration file must be preserved.
    data_dir::remove(if config_dir.is_symlink() { config_dir } else { config::FILE.as_ref() })?;
    for dir in [config_dir.join("manifests"), config::ADDITIONS.into(), config_dir.into()] {
        // Remove the directory only if it is empty.
        let _ = fs::remove_dir(dir);
    }
    let settings = [config_dir.to_owned(), unit.with_extension("service.d")];
    for dir in
        Role::ALL.map(|role| config.data_dir(role)).iter().chain(&settings).filter(|dir| has_entries(dir))
    {
        progress(&format!("{} contains other files, which were not deleted", dir.display()));
    }
    systemctl(&["daemon-reload"])?;
    // Ignore the result: this command succeeds only if the unit was in the failed state.
    let _ = systemctl(&["reset-failed", UNIT]);
    Ok(data_dir::remove(BINARY.as_ref())?)
}

fn has_entries(dir: &Path) -> bool {
    fs::read_dir(dir).is_ok_and(|mut entries| entries.next().is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removing_a_server_requires_quorum_or_consent() {
        let none = Consent::default();
        let (delete, force) = (Consent { delete_cluster: true, ..none }, Consent { force: true, ..none });
        for (members, consent, departure) in [
            (Some((0, 0)), none, None),
            (Some((0, 0)), force, None),
            (Some((0, 0)), delete, Some(Departure::DeleteCluster)),
            (Some((1, 1)), none, Some(Departure::Leave)),
            (Some((2, 2)), delete, Some(Departure::Leave)),
            (Some((2, 1)), none, None),
            (Some((2, 1)), force, None),
            (Some((2, 0)), delete, None),
            (Some((2, 0)), force, Some(Departure::Abandon)),
            (Some((1, 0)), force, Some(Departure::Abandon)),
            (Some((4, 2)), force, None),
            (Some((4, 3)), none, Some(Departure::Leave)),
            (None, delete, None),
            (None, force, Some(Departure::Abandon)),
        ] {
            let quorum =
                members.map(|(others, reachable)| Quorum { others, reachable }).ok_or(QuorumError::Timeout);
            assert_eq!(decide(quorum, consent).ok(), departure, "{members:?} {consent:?}");
        }
    }

    #[test]
    fn no_other_flag_implies_the_deletion_of_volumes() {
        let dir = tempfile::tempdir().unwrap();
        let delete = |delete_volumes| {
            volumes_to_delete(dir.path(), Consent { delete_cluster: true, force: true, delete_volumes })
        };
        fs::create_dir_all(dir.path().join("agent/volumes/.trash")).unwrap();
        assert!(delete(false).unwrap().is_empty());
        fs::create_dir(dir.path().join("agent/volumes/pvc-1")).unwrap();
        assert!(delete(false).unwrap_err().to_string().contains("pvc-1"));
        assert_eq!(delete(true).unwrap().len(), 1);
    }

    #[test]
    fn the_backups_of_a_lost_store_are_deleted_only_with_consent() {
        let (dir, none) = (tempfile::tempdir().unwrap(), Consent::default());
        let create = |name: &str| files::write_private(&dir.path().join(name), b"").unwrap();
        create("pki/ca.key");
        create("pki/store-ca.key");
        check_backups(dir.path(), none).unwrap();
        create("backups/kontiki-20261121T030000.000Z-s1-5f0c2a9e41d7b6c3.backup");
        assert!(matches!(check_backups(dir.path(), none), Err(Refusal::LastBackups(_))));
        check_backups(dir.path(), Consent { force: true, ..none }).unwrap();
        create(LEFT);
        check_backups(dir.path(), none).unwrap();
    }

    #[test]
    fn a_clone_does_not_advise_removing_the_original() {
        let dir = tempfile::tempdir().unwrap();
        assert!(abandonment_advice(dir.path(), "s1").contains("leave --server-name s1"));
        fs::write(dir.path().join("machine.json"), r#"{"isCopy": true, "isOwnerUnknown": true}"#).unwrap();
        assert!(!abandonment_advice(dir.path(), "s1").contains("leave"));
    }
}
