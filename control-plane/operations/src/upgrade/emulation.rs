//! Which version of Kubernetes a server serves: the one before its own, until no member can return to the old binary (KEP-4330).
//!
//! The store's [level](store::level) decides, so all servers change at the same entry of the log, and the old binary refuses the
//! data from the moment at which it may hold something new.

use api::KubernetesVersion;
use registry::{Registry, VersionSource};
use store::level::Level;
use tracing::{debug, info};

use crate::limits::VERSION_POLL;

/// The level from which Kubernetes 1.37 is served.
const LEVEL_OF_1_37: Level = Level(3);

/// Follows the level of this server's member.
pub fn source(server: &store::Server) -> VersionSource {
    let (member, has_founded) = (server.handle(), server.has_founded());
    VersionSource::new(move || version_at(member.level(), has_founded))
}

/// A new cluster leaves the first level as soon as all its members are up, and need not wait for that.
fn version_at(level: Level, has_founded: bool) -> KubernetesVersion {
    if level >= LEVEL_OF_1_37 || (has_founded && level == Level::FIRST) {
        KubernetesVersion::V1_37
    } else {
        KubernetesVersion::V1_36
    }
}

/// Serves the binary's own version as soon as the cluster allows it, and creates that version's default objects. Returns then.
/// `bootstrapped` is a version whose default objects exist.
pub async fn end(registry: Registry, mut bootstrapped: KubernetesVersion) {
    while bootstrapped < KubernetesVersion::NEWEST {
        let version = registry.follow_version();
        if version > bootstrapped {
            match registry::bootstrap::ensure(&registry).await {
                Ok(()) => {
                    info!(%version, "serving the API of this version of Kubernetes");
                    bootstrapped = version;
                }
                Err(why) => debug!(%why, "creating the default objects is tried again"),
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
        for (level, has_founded, minor) in
            [(1, false, 36), (2, false, 36), (3, false, 37), (1, true, 37), (2, true, 36)]
        {
            assert_eq!(version_at(Level(level), has_founded).minor(), minor, "{level}, {has_founded}");
        }
    }
}
