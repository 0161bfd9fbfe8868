//! The names of users that stand for nodes and service accounts, and the records that the cluster keeps about a node's identity.
//!
//! Invariant C6: these names are written and parsed here and nowhere else, so authentication, authorization, admission and the approver of
//! certificates cannot disagree about who somebody is.

use crate::names::{is_dns_label, is_dns_subdomain};

/// Group of node agents and kubelets.
pub const NODES: &str = "system:nodes";
/// Group of the plugins that a supervisor runs. It has no rights, but the API server counts it as part of the control plane.
pub const PLUGINS: &str = "system:kontiki:plugins";
/// Group for dry runs that test whether admission accepts an object meant for another cluster. They are exempt from quota.
pub const ADMISSION_PROBES: &str = "system:kontiki:admission-probes";
/// Annotation by which a node, or an administrator, asks that the node be removed from the cluster.
pub const LEAVING: &str = "kontiki.io/leaving";
/// Group of the bootstrap tokens that nodes join with.
pub const NODE_TOKENS: &str = "system:bootstrappers:kontiki:nodes";
/// Group of the bootstrap tokens that servers join with.
pub const SERVER_TOKENS: &str = "system:bootstrappers:kontiki:servers";
/// Label of the Lease that each server keeps in `kube-system`.
pub const SERVER_LEASE: &str = "kontiki.io/server";
/// Namespace in which a ConfigMap with the name of a node records that it has left.
pub const LEFT_NAMESPACE: &str = "kube-node-lease";
/// Label that makes such a ConfigMap a record even if it has data.
pub const LEFT_LABEL: &str = "kontiki.io/left";
/// Annotation of a Node: the public key of the machine that joined under this name.
pub const JOIN_KEY: &str = "kontiki.io/join-key";
/// Label of a Node that uses the built-in pod network, which assigns addresses only from the Node's pod CIDRs.
pub const BUILT_IN_NETWORK: &str = "kontiki.io/built-in-pod-network";
/// Annotation of a Node that only reserves a name: its machine has a certificate and has not registered yet.
pub const RESERVED: &str = "kontiki.io/reserved";
/// Annotation of a Node, or of a server's Lease: the addresses in its serving certificates, separated by commas.
pub const CERTIFIED_ADDRESSES: &str = "kontiki.io/certified-addresses";
/// Key in `spec.extra` of a node's CertificateSigningRequest: the address from which the API server got the request.
pub const SOURCE_ADDRESS: &str = "kontiki.io/source-address";
/// Annotation of a TokenRequest that asks for the token of a Secret of the type [`TOKEN_SECRET_TYPE`].
pub const LEGACY_TOKEN: &str = "kontiki.io/legacy-token";
/// Type of the Secrets that hold a token of a service account.
pub const TOKEN_SECRET_TYPE: &str = "kubernetes.io/service-account-token";
/// Annotation of such a Secret: the name of the account.
pub const ACCOUNT_NAME: &str = "kubernetes.io/service-account.name";
/// Annotation of such a Secret: the UID of the account.
pub const ACCOUNT_UID: &str = "kubernetes.io/service-account.uid";

const NODE_PREFIX: &str = "system:node:";
const SERVICE_ACCOUNT_PREFIX: &str = "system:serviceaccount:";

/// Whether a user or group name belongs to Kontiki's own components. Neither a token webhook nor a signing request can claim one.
pub fn is_internal(name: &str) -> bool {
    matches!(name, "system:apiserver" | "system:clusterset" | "kube-apiserver-kubelet-client")
        || ["system:kontiki:", "system:bootstrappers:kontiki:"].iter().any(|prefix| name.starts_with(prefix))
        || matches!(service_account_of(name), Some(("kube-system", account)) if account.starts_with("kontiki-"))
}

/// Whether a user or group name is reserved for the cluster, so that a JWT issuer cannot claim it.
pub fn is_reserved(name: &str) -> bool {
    is_internal(name) || name.starts_with("system:") && name != "system:authenticated"
}

/// The user of a node.
pub fn node_user(node: &str) -> String {
    format!("{NODE_PREFIX}{node}")
}

/// The node in the name of a user, whatever the user's groups. It may be empty.
pub fn node_in(user: &str) -> Option<&str> {
    user.strip_prefix(NODE_PREFIX)
}

/// The node that a user is: that takes both the name and the group. It may be empty, and is then the name of no Node.
pub fn node_of<'a>(user: &'a str, groups: &[String]) -> Option<&'a str> {
    node_in(user).filter(|_| groups.iter().any(|group| group == NODES))
}

/// The user of a service account.
pub fn service_account_user(namespace: &str, name: &str) -> String {
    format!("{SERVICE_ACCOUNT_PREFIX}{namespace}:{name}")
}

/// The groups of the service accounts of a namespace.
pub fn service_account_groups(namespace: &str) -> Vec<String> {
    vec!["system:serviceaccounts".to_owned(), format!("system:serviceaccounts:{namespace}")]
}

/// Namespace and name of the service account that a user is. A name that no account can have is an ordinary user's.
pub fn service_account_of(user: &str) -> Option<(&str, &str)> {
    let (namespace, name) = user.strip_prefix(SERVICE_ACCOUNT_PREFIX)?.split_once(':')?;
    (is_dns_label(namespace) && is_dns_subdomain(name)).then_some((namespace, name))
}

/// The name under which a user's consumption of shared budgets is counted.
///
/// The owner of a namespace can create any number of service accounts, so they count as one tenant. Those in `kube-system` are
/// independent add-ons and count separately.
pub fn tenant_of(user: &str) -> &str {
    match service_account_of(user) {
        None | Some(("kube-system", _)) => user,
        Some((_, name)) => user.strip_suffix(name).unwrap_or(user),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_that_an_account_can_have_are_service_accounts() {
        assert_eq!(service_account_of(&service_account_user("a", "b.c")), Some(("a", "b.c")));
        for rest in ["a", "a:", ":b", "a:b:c", "a:B", "a.b:c", "a:b/token", "a:b "] {
            assert_eq!(service_account_of(&format!("{SERVICE_ACCOUNT_PREFIX}{rest}")), None, "{rest}");
        }
    }

    #[test]
    fn a_node_needs_both_name_and_group() {
        let nodes = [NODES.to_owned()];
        assert_eq!(node_of(&node_user("n1"), &nodes), Some("n1"));
        assert_eq!((node_of(&node_user("n1"), &[]), node_of("ann", &nodes)), (None, None));
    }

    #[test]
    fn the_service_accounts_of_a_namespace_are_one_tenant() {
        let tenant =
            |namespace: &str, name: &str| tenant_of(&service_account_user(namespace, name)).to_owned();
        assert_eq!(tenant("shop", "a"), tenant("shop", "b"));
        assert_ne!(tenant("shop", "a"), tenant("blog", "a"));
        assert_ne!(tenant("shop", "a"), tenant_of("shop"));
        assert_ne!(tenant("kube-system", "a"), tenant("kube-system", "b"));
    }
}
