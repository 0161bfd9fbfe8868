//! The rows. docs/security.md lists them for administrators.

use super::{
    Marker::{Label, NoData},
    Restore, Row,
    Writer::{self, AssignedNode, Authorized, Controller, Group, Node, NodePermission, Plugin, User},
};
use crate::{identity, revocation, traffic_claims};

/// API group, resource, kind, and whether the objects are secret.
type Resource = (&'static str, &'static str, &'static str, bool);

const CONFIG_MAP: Resource = ("", "configmaps", "ConfigMap", false);
const SECRET: Resource = ("", "secrets", "Secret", true);
const NODE: Resource = ("", "nodes", "Node", false);
const LEASE: Resource = ("coordination.k8s.io", "leases", "Lease", false);
const ENDPOINT_SLICE: Resource = ("discovery.k8s.io", "endpointslices", "EndpointSlice", false);
const UPGRADE: Resource = ("kontiki.io", "upgrades", "Upgrade", false);
const VOLUME_TASK: Resource = ("kontiki.io", "volumetasks", "VolumeTask", false);
const WORK: Resource = ("multicluster.kontiki.io", "works", "Work", true);
const CLUSTER_NETWORK: Resource = ("multicluster.kontiki.io", "clusternetworks", "ClusterNetwork", false);
const EXPORTED_SERVICE: Resource = ("multicluster.kontiki.io", "exportedservices", "ExportedService", false);
const CLUSTER_PROFILE: Resource = ("multicluster.x-k8s.io", "clusterprofiles", "ClusterProfile", false);

const SYSTEM: &str = "kube-system";
/// The members of a cluster set, at their hub.
const MEMBERS: Writer = Group("system:bootstrappers:kontiki:clusterset:members");

/// Declares each row as a constant and as an entry of the table, so that no row can be left out of it.
macro_rules! table {
    ($($(#[$doc:meta])* $name:ident = $row:expr;)*) => {
        $($(#[$doc])* pub const $name: Row = $row;)*

        /// All rows. An object belongs to the first that selects it.
        pub const TABLE: &[Row] = &[$($name),*];
    };
}

table! {
    /// The CA, the server addresses and the settings for machines that join.
    CLUSTER_INFO = row("cluster-info", CONFIG_MAP, "kube-public", "cluster-info", &[Controller("bootstrap-signer")]);
    /// The CAs that a rotation announces.
    CLUSTER_CA = row("cluster-ca", CONFIG_MAP, SYSTEM, "kontiki-cluster-ca", &[]);
    /// The CAs by which aggregated API servers authenticate requests.
    EXTENSION_CA = row("extension-ca", CONFIG_MAP, SYSTEM, "extension-apiserver-authentication", &[]);
    /// The revoked client certificates.
    REVOCATIONS = row("revocations", CONFIG_MAP, revocation::NAMESPACE, revocation::NAME, &[]);
    /// The records of nodes that have left. Add-ons keep ConfigMaps in every namespace, but theirs have data.
    DEPARTED_NODES = Row {
        markers: &[NoData, Label(identity::LEFT_LABEL, "true")],
        ..row("departed-nodes", CONFIG_MAP, identity::LEFT_NAMESPACE, "", &[
            Controller("kontiki-node-departure"),
            Controller("certificate-controller"),
            NodePermission("delete", "nodes"),
        ])
    };
    /// The CA by which pods verify the API server.
    ROOT_CA = Row {
        is_republished: true,
        ..row("root-ca", CONFIG_MAP, "*", "kube-root-ca.crt", &[Controller("root-ca-cert-publisher")]).restorable()
    };
    /// The routes to the other clusters of a cluster set.
    REMOTE_NODES = row("remote-nodes", CONFIG_MAP, SYSTEM, "kontiki-remote-nodes", &[
        Plugin("clusterset-network"),
        Plugin("clusterset-leave"),
    ]);
    /// The owners of ports, external addresses and host names.
    TRAFFIC_CLAIMS = row("traffic-claims", CONFIG_MAP, traffic_claims::NAMESPACE, traffic_claims::NAME, &[
        Controller("kontiki-traffic-claims"),
    ]);
    /// The addresses that load balancers may announce.
    ADDRESS_POOLS = row("address-pools", CONFIG_MAP, SYSTEM, "address-pools", &[]).restorable();
    /// The upstream servers and stub domains of cluster DNS.
    DNS = row("dns", CONFIG_MAP, SYSTEM, "kube-dns", &[]).restorable();
    /// The configuration of the Prometheus add-on, which decides where it sends its token.
    PROMETHEUS = row("prometheus", CONFIG_MAP, SYSTEM, "kontiki-prometheus*", &[]).restorable();
    /// Reserved, so that an object of a later version cannot be planted before the upgrade.
    RESERVED = row("reserved", CONFIG_MAP, SYSTEM, "kontiki-*", &[]);

    /// The addresses of the API servers.
    SERVERS = Row {
        markers: &[Label(identity::SERVER_LEASE, "true")],
        ..row("servers", LEASE, SYSTEM, "kontiki-*", &[])
    };
    /// The heartbeats of nodes. Virtual kubelets run as service accounts that may write the status of their Nodes.
    HEARTBEATS = row("heartbeats", LEASE, "kube-node-lease", "*", &[
        Node,
        Controller("node-controller"),
        NodePermission("patch", "nodes/status"),
        NodePermission("update", "nodes/status"),
    ]);
    /// The leader election of the scheduler.
    SCHEDULER_ELECTION = row("scheduler-election", LEASE, SYSTEM, "kube-scheduler", &[
        User("system:kube-scheduler"),
        Controller("kube-scheduler"),
    ]);
    /// The leader election of the controllers.
    CONTROLLER_ELECTION = row("controller-election", LEASE, SYSTEM, "kube-controller-manager", &[
        Controller("kube-controller-manager"),
    ]);
    /// The leader election of the upgrade controller.
    UPGRADE_ELECTION = row("upgrade-election", LEASE, SYSTEM, "upgrade", &[Plugin("upgrade")]);
    /// The leader election of the cluster set's plugins.
    CLUSTERSET_ELECTION = row("clusterset-election", LEASE, SYSTEM, "clusterset", &[User("system:clusterset")]);
    /// At a hub: the heartbeats of members, and their requests to leave. RBAC confines each member to its own.
    MEMBER_HEARTBEATS = row("member-heartbeats", LEASE, "clusterset-*", "member", &[
        MEMBERS,
        Plugin("clusterset-membership-hub"),
    ]);

    /// The endpoints of the Service `kubernetes`, which nodes and pods connect to.
    SERVER_ENDPOINTS = Row {
        markers: &[Label("kubernetes.io/service-name", "kubernetes")],
        ..row("server-endpoints", ENDPOINT_SLICE, "default", "kubernetes", &[])
    };
    /// The order to run another binary.
    UPGRADES = row("upgrades", UPGRADE, "*", "*", &[Plugin("upgrade")]);
    /// The orders that give a node access to a volume's backups.
    VOLUME_TASKS = row("volume-tasks", VOLUME_TASK, "*", "*", &[Plugin("volume-backups"), AssignedNode]);
    /// A Node holds the key with which its machine joined.
    NODES = row("nodes", NODE, "*", "*", &[Authorized]);
    /// The members of a cluster set.
    CLUSTER_PROFILES = row("cluster-profiles", CLUSTER_PROFILE, "kontiki-clusterset", "*", &[
        Plugin("clusterset-membership"),
        Plugin("clusterset-membership-hub"),
        Plugin("clusterset-leave"),
    ]);
    /// At a hub: the keys and addresses of each member's nodes.
    CLUSTER_NETWORKS = row("cluster-networks", CLUSTER_NETWORK, "clusterset-*", "*", &[MEMBERS]);
    /// At a hub: the endpoints that each member exports.
    EXPORTED_SERVICES = row("exported-services", EXPORTED_SERVICE, "clusterset-*", "*", &[MEMBERS]);

    /// The CA with which API servers authenticate to aggregated ones.
    FRONT_PROXY_CA = row("front-proxy-ca", SECRET, SYSTEM, "front-proxy-ca", &[]);
    /// The objects that each server has applied from its manifests, and may therefore prune.
    MANIFEST_INVENTORIES = row("manifest-inventories", SECRET, SYSTEM, "kontiki-manifests-*", &[Plugin("manifests")]);
    /// The hub that this cluster takes workloads and routes from.
    MEMBERSHIP = row("membership", SECRET, SYSTEM, "kontiki-clusterset*", &[
        Plugin("clusterset-membership"),
        Plugin("clusterset-leave"),
    ]);
    /// The requests of clusters to join this hub.
    JOIN_REQUESTS = row("join-requests", SECRET, SYSTEM, "clusterset-join-*", &[Authorized]);
    /// The tokens with which machines and clusters join. Provisioning tools create them.
    BOOTSTRAP_TOKENS = row("bootstrap-tokens", SECRET, SYSTEM, "bootstrap-token-*", &[Authorized]);
    /// All other Secrets.
    SECRETS = row("secrets", SECRET, "*", "*", &[Authorized]).restorable();
    /// A Work holds copies of the Secrets that are placed on a member. RBAC lets the member write only its status.
    WORKS = row("works", WORK, "*", "*", &[Plugin("clusterset-placement-hub"), MEMBERS]).restorable();
}

const fn row(
    id: &'static str,
    (group, resource, kind, is_secret): Resource,
    namespace: &'static str,
    name: &'static str,
    writers: &'static [Writer],
) -> Row {
    Row {
        id,
        group,
        resource,
        kind,
        namespace,
        name,
        markers: &[],
        writers,
        is_republished: false,
        is_secret,
        restore: Restore::ByName,
    }
}

impl Row {
    const fn restorable(self) -> Self {
        Self { restore: Restore::Always, ..self }
    }
}
