//! What the objects of a cluster set are called. The namespace of an object at the hub says which member wrote it (invariant C6).

use crate::limits::NAME_LENGTH_MAX;

/// The API group of our own kinds.
pub const GROUP: &str = "multicluster.kontiki.io";

/// In every member: the namespace of the ClusterProfiles and of the membership. Parts may keep their own objects there.
pub const NAMESPACE: &str = "kontiki-clusterset";

/// The Lease in `kube-system` whose holder runs the plugins of the cluster set.
pub(crate) const ELECTION: &str = "clusterset";

/// Namespace and name of the ConfigMap in which a cluster announces a new CA.
pub(crate) const CLUSTER_CA: (&str, &str) = ("kube-system", "kontiki-cluster-ca");

/// The name of a member's Lease, RoleBinding and ResourceQuota in its namespace at the hub.
pub(crate) const MEMBER: &str = "member";

/// The label with a member's name, on its namespace and its credential at the hub.
pub(crate) const MEMBER_LABEL: &str = "multicluster.kontiki.io/member";

/// The label by which a member asks, on its Lease, to be removed.
pub(crate) const LEAVING_LABEL: &str = "multicluster.kontiki.io/leaving";

/// The annotation of a member's namespace at the hub that lists, with commas, the only namespaces from which it may export.
pub(crate) const EXPORT_NAMESPACES: &str = "multicluster.kontiki.io/export-namespaces";

/// The group of all members at the hub.
pub(crate) const MEMBERS_GROUP: &str = "system:bootstrappers:kontiki:clusterset:members";

/// The group of the tokens with which clusters join.
pub(crate) const TOKENS_GROUP: &str = "system:bootstrappers:kontiki:clusterset:tokens";

/// The groups of one member at the hub: that of all, and its own.
pub(crate) fn groups_of(member: &str) -> [String; 2] {
    [MEMBERS_GROUP.to_owned(), format!("{MEMBERS_GROUP}:{member}")]
}

const MEMBER_NAMESPACE_PREFIX: &str = "clusterset-";

/// The namespace at the hub in which a member may write.
pub fn namespace_of(member: &str) -> String {
    format!("{MEMBER_NAMESPACE_PREFIX}{member}")
}

/// The member that a namespace at the hub would belong to. [`Clusters::writer_of`](crate::Clusters::writer_of) also says whether there is one.
pub fn member_of(namespace: &str) -> Option<&str> {
    namespace.strip_prefix(MEMBER_NAMESPACE_PREFIX).filter(|name| is_member_name(name))
}

/// Whether a cluster can have this name.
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
