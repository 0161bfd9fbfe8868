//! What the objects of a cluster set are called. The namespace of an object at the hub says which member wrote it (invariant C6).

use crate::limits::NAME_LENGTH_MAX;

/// The API group of our own kinds.
pub const GROUP: &str = "multicluster.kontiki.io";

/// In every member: the namespace of the ClusterProfiles and of the membership. Parts may keep their own objects there.
pub const NAMESPACE: &str = "kontiki-clusterset";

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
