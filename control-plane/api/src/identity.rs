//! User names of nodes and service accounts, and the labels and annotations that record node identity.
//!
//! Only this module formats and parses these names, so authentication, authorization, admission and the CSR
//! approver always agree on a user's identity (invariant C6).

use crate::names::{is_dns_label, is_dns_subdomain};

/// Group of node agents and kubelets.
pub const NODES: &str = "system:nodes";
/// User group of the plugins that the server's plugin supervisor runs. It grants no permissions, but the API
/// server treats its members as part of the control plane.
pub const PLUGINS: &str = "system:kontiki:plugins";
/// Group for dry-run requests that check whether admission accepts an object intended for another cluster.
/// These requests are exempt from quota.
pub const ADMISSION_PROBES: &str = "system:kontiki:admission-probes";
/// Annotation that a node or an administrator sets to request the node's removal from the cluster.
pub const LEAVING: &str = "kontiki.io/leaving";
/// Group of the bootstrap tokens that nodes join with.
pub const NODE_TOKENS: &str = "system:bootstrappers:kontiki:nodes";
/// Group of the bootstrap tokens that servers join with.
pub const SERVER_TOKENS: &str = "system:bootstrappers:kontiki:servers";
/// Label on the Lease that each server maintains in `kube-system`.
pub const SERVER_LEASE: &str = "kontiki.io/server";
/// Namespace of the ConfigMaps that record nodes that have left the cluster. Each is named after its node.
pub const LEFT_NAMESPACE: &str = "kube-node-lease";
/// Label that marks a ConfigMap in [`LEFT_NAMESPACE`] as the record of a removed node, even if it has data.
pub const LEFT_LABEL: &str = "kontiki.io/left";
/// Node annotation containing the public key of the machine that joined under the Node's name.
pub const JOIN_KEY: &str = "kontiki.io/join-key";
/// Label on Nodes that use the built-in pod network, which assigns addresses only from the Node's pod CIDRs.
pub const BUILT_IN_NETWORK: &str = "kontiki.io/built-in-pod-network";
/// Annotation that marks a Node as a name reservation: the machine has a certificate but has not registered
/// yet.
pub const RESERVED: &str = "kontiki.io/reserved";
/// Annotation on a Node or a server's Lease that lists the addresses in the machine's serving certificates,
/// separated by commas.
pub const CERTIFIED_ADDRESSES: &str = "kontiki.io/certified-addresses";
/// The `spec.extra` key that records the source address of a node's CertificateSigningRequest, as seen by the
/// API server.
pub const SOURCE_ADDRESS: &str = "kontiki.io/source-address";
/// Annotation that marks a TokenRequest as requesting a legacy token for a [`TOKEN_SECRET_TYPE`] Secret.
pub const LEGACY_TOKEN: &str = "kontiki.io/legacy-token";
/// The deprecated annotation that limits the pods of a service account to the Secrets that it lists.
pub const ENFORCE_MOUNTABLE_SECRETS: &str = "kubernetes.io/enforce-mountable-secrets";
/// The user that reissues legacy tokens after a rotation of the signing key. Admission exempts it, so its
/// name is [internal](is_internal).
pub const TOKEN_ROTATION: &str = "system:kontiki:token-rotation";
/// The `type` of service account token Secrets.
pub const TOKEN_SECRET_TYPE: &str = "kubernetes.io/service-account-token";
/// Annotation on a token Secret: the service account's name.
pub const ACCOUNT_NAME: &str = "kubernetes.io/service-account.name";
/// Annotation on a token Secret: the service account's UID.
pub const ACCOUNT_UID: &str = "kubernetes.io/service-account.uid";

const NODE_PREFIX: &str = "system:node:";
const SERVICE_ACCOUNT_PREFIX: &str = "system:serviceaccount:";

/// Whether a user or group name belongs to Kontiki's own components. Token webhooks and certificate signing
/// requests cannot claim such names.
pub fn is_internal(name: &str) -> bool {
    matches!(name, "system:apiserver" | "system:clusterset" | "kube-apiserver-kubelet-client")
        || ["system:kontiki:", "system:bootstrappers:kontiki:"].iter().any(|prefix| name.starts_with(prefix))
        || matches!(service_account_of(name), Some(("kube-system", account)) if account.starts_with("kontiki-"))
}

/// Whether a user or group name is reserved for the cluster, so that a JWT issuer cannot claim it.
pub fn is_reserved(name: &str) -> bool {
    is_internal(name) || name.starts_with("system:") && name != "system:authenticated"
}

/// Returns the user name of a node.
pub fn node_user(node: &str) -> String {
    format!("{NODE_PREFIX}{node}")
}

/// Extracts the node name, which may be empty, from a user name. Does not check groups.
pub fn node_in(user: &str) -> Option<&str> {
    user.strip_prefix(NODE_PREFIX)
}

/// Returns the node name if the user has both a node user name and the nodes group. The name may be empty, in
/// which case it matches no Node.
pub fn node_of<'a>(user: &'a str, groups: &[String]) -> Option<&'a str> {
    node_in(user).filter(|_| groups.iter().any(|group| group == NODES))
}

/// Returns the user name of a service account.
pub fn service_account_user(namespace: &str, name: &str) -> String {
    format!("{SERVICE_ACCOUNT_PREFIX}{namespace}:{name}")
}

/// Returns the groups that every service account in `namespace` belongs to.
pub fn service_account_groups(namespace: &str) -> Vec<String> {
    vec!["system:serviceaccounts".to_owned(), format!("system:serviceaccounts:{namespace}")]
}

/// Parses a service account's user name into namespace and name. If either is invalid, returns `None`, so
/// that the user is treated as an ordinary user.
pub fn service_account_of(user: &str) -> Option<(&str, &str)> {
    let (namespace, name) = user.strip_prefix(SERVICE_ACCOUNT_PREFIX)?.split_once(':')?;
    (is_dns_label(namespace) && is_dns_subdomain(name)).then_some((namespace, name))
}

/// Returns the tenant to which a user's requests are attributed when server-wide limits are divided among
/// users.
///
/// All service accounts in a namespace count as one tenant, because the namespace owner can create any number
/// of them. Service accounts in `kube-system` belong to independent add-ons and count separately.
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
    fn service_account_names_must_be_valid() {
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
