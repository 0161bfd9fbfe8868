//! Version emulation (KEP-4330): a server serves the previous Kubernetes version until no member can roll
//! back to the old binary.
//!
//! The store's feature [level](store::level) determines the served Kubernetes version, so all servers switch
//! at the same Raft log entry. Once the store may contain data specific to the new version, the old binary
//! refuses to open it.

use api::KubernetesVersion;
use registry::{Registry, VersionSource};
use store::level::Level;
use tracing::{debug, info};

use crate::limits::VERSION_POLL;

/// The minimum store level at which Kubernetes 1.37 is served.
const LEVEL_OF_1_37: Level = Level(3);

/// Returns a version source that tracks the store level of this server's member.
pub fn source(server: &store::Server) -> VersionSource {
    let (member, has_bootstrapped) = (server.handle(), server.has_bootstrapped());
    VersionSource::new(move || version_at(member.level(), has_bootstrapped))
}

/// Returns the Kubernetes version to serve at the store level `level`. A newly created cluster skips
/// emulation, because its store advances past the first level as soon as all members are up.
fn version_at(level: Level, has_bootstrapped: bool) -> KubernetesVersion {
    if level >= LEVEL_OF_1_37 || (has_bootstrapped && level == Level::FIRST) {
        KubernetesVersion::V1_37
    } else {
        KubernetesVersion::V1_36
    }
}

/// Ends emulation: waits until the cluster allows this binary's Kubernetes version, switches to it, and
/// creates its default objects. `bootstrapped` is the version whose default objects have already been
/// created.
pub async fn end(registry: Registry, mut bootstrapped: KubernetesVersion) {
    while bootstrapped < KubernetesVersion::NEWEST {
        let version = registry.follow_version();
        if version > bootstrapped {
            match registry::bootstrap::ensure(&registry).await {
                Ok(()) => {
                    info!(%version, "serving a new Kubernetes version");
                    bootstrapped = version;
                }
                Err(why) => debug!(%why, "cannot create the default objects; retrying"),
            }
        }
        tokio::time::sleep(VERSION_POLL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_cluster_that_an_earlier_binary_can_open_emulates() {
        for (level, has_bootstrapped, minor) in
            [(1, false, 36), (2, false, 36), (3, false, 37), (1, true, 37), (2, true, 36)]
        {
            assert_eq!(
                version_at(Level(level), has_bootstrapped).minor(),
                minor,
                "{level}, {has_bootstrapped}"
            );
        }
    }
}
