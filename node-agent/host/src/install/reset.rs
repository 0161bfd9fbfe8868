//! `kontiki reset-server`: rejoins this machine's server to its cluster as a new member. The node, its pods
//! and its volumes are preserved.
//!
//! The old state is moved, not deleted. The address and the token are saved first, so an interrupted reset
//! never looks like the first start of a new cluster (invariant D2), and can be repeated.

use std::path::{Path, PathBuf};

use async_recursion::async_recursion as boxed;
use k8s_openapi::api::core::v1::Node;
use kontiki::FileError;
use operations::{
    files::{self, failed},
    http,
    join::{Invitation, node::has_earlier_ca, server},
    lineage,
    pki::Pki,
};
use serde_json::Value;

use super::{Error, LEFT, edited_config, is_running, preview, start_in_background, stop};
use crate::{
    config::{self, Config, Role},
    service,
};

/// Sets the server's state aside and configures it to join. The caller starts the service with the returned
/// configuration.
#[boxed]
pub async fn reset_server(
    invitation: &Invitation,
    progress: &(dyn Fn(&str) + Sync),
) -> Result<Config, Error> {
    let before = Config::installed()?.filter(|_| super::has_systemd()).ok_or(Error::ResetByHand)?;
    if !before.has(Role::Server) {
        return Err(config::Error::OnlyNode.into());
    }
    let (dir, node) = (before.data_dir(Role::Server), node::last_options(&before.data_dir(Role::Agent))?);
    // Refuse to run on a cloned machine, where a reset would remove the original machine's store member.
    operations::identity::check_server(&dir)?;
    let settings =
        settings(invitation, node.as_ref().map_or_else(|| before.name(), |node| node.name.clone()));
    let config = preview(&settings)?;
    progress(&format!("checking the cluster at {}", invitation.server()));
    server::check_invitation(invitation).await?;
    service::settings::fetch(&config, invitation).await.map_err(service::Error::from)?;
    let stale_node = match node {
        Some(node) if !is_registered(&node, invitation).await? => Some(node),
        Some(_) | None => None,
    };
    // Remove the member while it is still running: in a two-member cluster, the removal needs its vote.
    if server::remove_own_member(&dir, &before.name(), invitation).await? {
        // If a later step fails, doctor and uninstall must know that this server is no longer a member.
        files::write_private(&dir.join(LEFT), b"")?;
        progress(&format!("removed the old member {}", before.name()));
    }
    progress("stopping the service; pods keep running");
    let was_running = is_running();
    stop()?;
    let reset = async {
        server::check_invitation(invitation).await.map_err(|why| Error::ServerNeeded(Box::new(why)))?;
        files::write_private(config::FILE.as_ref(), edited_config(&settings)?.as_bytes())?;
        let kept = set_aside(&dir)?;
        if kept.exists() {
            progress(&format!(
                "the old store and keys are in {}; delete that directory once the cluster is healthy",
                kept.display()
            ));
        }
        if let Some(node) = stale_node {
            // The node's key is kept, so the cluster recognizes the machine when it rejoins through the local
            // server.
            progress(&format!("the node {} will register again", node.name));
            files::remove(&node.server_certificate)?;
            files::remove(&node.data_dir.join("joined.json"))?;
        }
        Ok::<(), Error>(())
    };
    let reset = reset.await;
    if reset.is_err() && was_running {
        start_in_background()?;
    }
    reset.map(|()| config)
}

fn settings(invitation: &Invitation, name: String) -> Config {
    let mut settings = Config::default();
    settings.set("join", invitation.address.as_str());
    settings.set("token", invitation.token.to_string());
    settings.set("server", true);
    settings.set("name", name);
    settings.set("peer", Value::Null);
    settings
}

/// Whether the cluster has this node and accepts its certificate. Fails if the node belongs to another
/// cluster.
async fn is_registered(node: &node::Options, invitation: &Invitation) -> Result<bool, Error> {
    let Ok(client) = service::node_client(node) else { return Ok(false) };
    let api = match client.objects(&invitation.server()).await {
        Ok(api) => api,
        Err(http::Error::Untrusted { .. }) => {
            let is_restored = has_earlier_ca(&node.server_certificate, invitation).await?;
            return if is_restored { Ok(false) } else { Err(Error::OtherCluster) };
        }
        Err(why) => return Err(Error::Cluster(why.into())),
    };
    Ok(api.all::<Node>().get(&node.name).await.is_ok())
}

/// Moves the membership files, keys and store to a new directory and returns its path. Backups and the
/// operator's files are left in place.
fn set_aside(dir: &Path) -> Result<PathBuf, FileError> {
    let kept = dir.join(format!("store-before-{}", jiff::Timestamp::now().strftime("%Y%m%dT%H%M%S%.3fZ")));
    // A symlinked key directory belongs to the operator, so it is left in place.
    let keys =
        Pki::FILES.iter().filter(|_| !dir.join("pki").is_symlink()).map(|name| Path::new("pki").join(name));
    // This order ensures that the server can neither start nor join while the files are only partly moved.
    for name in ["joined.json", LEFT]
        .map(PathBuf::from)
        .into_iter()
        .chain(keys)
        .chain(["store", lineage::FILE].map(PathBuf::from))
    {
        let from = dir.join(&name);
        if from.exists() {
            files::create_dir(&kept.join("pki"))?;
            durable_file::rename(&from, &kept.join(name)).map_err(failed("move", &from))?;
        }
    }
    Ok(kept)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reset_moves_the_servers_state_and_deletes_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let moved = [
            "joined.json",
            LEFT,
            lineage::FILE,
            "store/raft/log",
            "store/superseded",
            "pki/ca.crt",
            "pki/backup.key",
        ];
        let untouched = ["backups/1.backup", "pki/company.key", "audit/audit.log"];
        for name in moved.iter().chain(&untouched) {
            files::write_private(&dir.path().join(name), b"").unwrap();
        }
        let kept = set_aside(dir.path()).unwrap();
        set_aside(dir.path()).unwrap();
        assert!(moved.iter().all(|name| kept.join(name).exists() && !dir.path().join(name).exists()));
        assert!(untouched.iter().all(|name| dir.path().join(name).exists()));
    }
}
