//! The names of cluster set objects. An object's namespace on the hub identifies the member that wrote it
//! (invariant C6).

use crate::limits::NAME_LENGTH_MAX;

/// The API group for Kontiki's multi-cluster kinds.
pub const GROUP: &str = "multicluster.kontiki.io";

/// The namespace of the ClusterProfiles in every member. Cluster set features may also store their own
/// objects there.
pub const NAMESPACE: &str = "kontiki-clusterset";

/// The Lease in `kube-system` whose holder runs the plugins of the cluster set.
pub(crate) const ELECTION: &str = "clusterset";

/// Namespace and name of the ConfigMap in which a cluster announces a new CA.
pub(crate) const CLUSTER_CA: (&str, &str) = ("kube-system", "kontiki-cluster-ca");

/// The name of a member's Lease, RoleBinding and ResourceQuota in its namespace at the hub.
pub(crate) const MEMBER: &str = "member";

/// Label that holds a member's name. Set on the member's namespace and credential on the hub.
pub(crate) const MEMBER_LABEL: &str = "multicluster.kontiki.io/member";

/// The label that a member sets on its Lease to request removal.
pub(crate) const LEAVING_LABEL: &str = "multicluster.kontiki.io/leaving";

/// The annotation on a member's hub namespace with a comma-separated allowlist of the namespaces that it can
/// export from.
pub(crate) const EXPORT_NAMESPACES: &str = "multicluster.kontiki.io/export-namespaces";

/// The user group that all members belong to on the hub.
pub(crate) const MEMBERS_GROUP: &str = "system:bootstrappers:kontiki:clusterset:members";

/// The user group for cluster set join tokens.
pub(crate) const TOKENS_GROUP: &str = "system:bootstrappers:kontiki:clusterset:tokens";

/// Returns a member's groups on the hub: the shared group and its individual one.
pub(crate) fn groups_of(member: &str) -> [String; 2] {
    [MEMBERS_GROUP.to_owned(), format!("{MEMBERS_GROUP}:{member}")]
}

const MEMBER_NAMESPACE_PREFIX: &str = "clusterset-";

/// The namespace at the hub in which a member may write.
pub fn namespace_of(member: &str) -> String {
    format!("{MEMBER_NAMESPACE_PREFIX}{member}")
}

/// Extracts the member name from a hub namespace. [`Clusters::writer_of`](crate::Clusters::writer_of) also
/// checks that the member exists.
pub fn member_of(namespace: &str) -> Option<&str> {
    namespace.strip_prefix(MEMBER_NAMESPACE_PREFIX).filter(|name| is_member_name(name))
}

/// Returns whether `name` is a valid member name.
pub fn is_member_name(name: &str) -> bool {
    name.len() <= NAME_LENGTH_MAX && api::names::is_dns_label(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_namespace_names_its_member() {
        assert_eq!(member_of(&namespace_of("eu-1")), Some("eu-1"));
        for other in ["default", NAMESPACE, "clusterset-", "clusterset--a", &namespace_of(&"a".repeat(41))] {
            assert_eq!(member_of(other), None, "{other}");
        }
    }
}
