//! The classes of protected objects. They are documented for administrators in docs/security.md.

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
const CRD: Resource =
    ("apiextensions.k8s.io", "customresourcedefinitions", "CustomResourceDefinition", false);
const API_SERVICE: Resource = ("apiregistration.k8s.io", "apiservices", "APIService", false);
const UPGRADE: Resource = ("kontiki.io", "upgrades", "Upgrade", false);
const BACKUP_LOCATION: Resource = ("kontiki.io", "backuplocations", "BackupLocation", false);
const VOLUME_BACKUP: Resource = ("kontiki.io", "volumebackups", "VolumeBackup", false);
const VOLUME_OPERATION: Resource = ("kontiki.io", "volumeoperations", "VolumeOperation", false);
const VOLUME_TASK: Resource = ("kontiki.io", "volumetasks", "VolumeTask", false);
const WORK: Resource = ("multicluster.kontiki.io", "works", "Work", true);
const CLUSTER_NETWORK: Resource = ("multicluster.kontiki.io", "clusternetworks", "ClusterNetwork", false);
const EXPORTED_SERVICE: Resource = ("multicluster.kontiki.io", "exportedservices", "ExportedService", false);
const CLUSTER_PROFILE: Resource = ("multicluster.x-k8s.io", "clusterprofiles", "ClusterProfile", false);

const SYSTEM: &str = "kube-system";
/// The group under which cluster set members authenticate to their hub.
const MEMBERS: Writer = Group("system:bootstrappers:kontiki:clusterset:members");

/// Declares each [`Row`] as a constant and adds it to `TABLE`, so that none can be omitted.
macro_rules! table {
    ($($(#[$doc:meta])* $name:ident = $row:expr;)*) => {
        $($(#[$doc])* pub const $name: Row = $row;)*

        /// All classes of protected objects. An object belongs to the first class that matches it.
        pub const TABLE: &[Row] = &[$($name),*];
    };
}

table! {
    /// The cluster CA, server addresses and settings used by joining machines.
    CLUSTER_INFO = row("cluster-info", CONFIG_MAP, "kube-public", "cluster-info", &[Controller("bootstrap-signer")]);
    /// The CAs published during a CA rotation.
    CLUSTER_CA = row("cluster-ca", CONFIG_MAP, SYSTEM, "kontiki-cluster-ca", &[]);
    /// The CAs that aggregated API servers use to authenticate requests.
    EXTENSION_CA = row("extension-ca", CONFIG_MAP, SYSTEM, "extension-apiserver-authentication", &[]);
    /// The date since which the use of legacy tokens has been recorded. Cleaners trust it to delete unused ones.
    TOKEN_TRACKING =
        row("token-tracking", CONFIG_MAP, SYSTEM, "kube-apiserver-legacy-service-account-token-tracking", &[]);
    /// The revoked client certificates.
    REVOCATIONS = row("revocations", CONFIG_MAP, revocation::NAMESPACE, revocation::NAME, &[]);
    /// ConfigMaps that record which nodes have left the cluster. Some add-ons create a ConfigMap in every
    /// namespace, but those ConfigMaps contain data and therefore do not match this class.
    DEPARTED_NODES = Row {
        markers: &[NoData, Label(identity::LEFT_LABEL, "true")],
        ..row("departed-nodes", CONFIG_MAP, identity::LEFT_NAMESPACE, "", &[
            Controller("kontiki-node-departure"),
            Controller("certificate-controller"),
            NodePermission("delete", "nodes"),
        ])
    };
    /// The CA that pods use to verify the API server.
    ROOT_CA = Row {
        is_republished: true,
        ..row("root-ca", CONFIG_MAP, "*", "kube-root-ca.crt", &[Controller("root-ca-cert-publisher")]).restorable()
    };
    /// The routes to the other clusters of a cluster set.
    REMOTE_NODES = row("remote-nodes", CONFIG_MAP, SYSTEM, "kontiki-remote-nodes", &[
        Plugin("clusterset-network"),
        Plugin("clusterset-leave"),
    ]);
    /// The ConfigMap that records who owns each port, external address and host name.
    TRAFFIC_CLAIMS = row("traffic-claims", CONFIG_MAP, traffic_claims::NAMESPACE, traffic_claims::NAME, &[
        Controller("kontiki-traffic-claims"),
    ]);
    /// The addresses that load balancers may announce.
    ADDRESS_POOLS = row("address-pools", CONFIG_MAP, SYSTEM, "address-pools", &[]).restorable();
    /// The upstream servers and stub domains of cluster DNS.
    DNS = row("dns", CONFIG_MAP, SYSTEM, "kube-dns", &[]).restorable();
    /// The Prometheus add-on's configuration, which determines where Prometheus sends its token.
    PROMETHEUS = row("prometheus", CONFIG_MAP, SYSTEM, "kontiki-prometheus*", &[]).restorable();
    /// ConfigMap names reserved for future use. This prevents an attacker from creating an object now that a
    /// later Kontiki version would trust after an upgrade.
    RESERVED = row("reserved", CONFIG_MAP, SYSTEM, "kontiki-*", &[]);

    /// The Leases in which the API servers publish their addresses.
    SERVERS = Row {
        markers: &[Label(identity::SERVER_LEASE, "true")],
        ..row("servers", LEASE, SYSTEM, "kontiki-*", &[])
    };
    /// The identity Leases, by which Kubernetes tools count and address the API servers.
    SERVER_IDENTITIES = Row {
        markers: &[Label("apiserver.kubernetes.io/identity", "kube-apiserver")],
        ..row("server-identities", LEASE, SYSTEM, "apiserver-*", &[])
    };
    /// Node heartbeat Leases. Virtual kubelets run as service accounts, so users who may write a Node's
    /// status may also write its Lease.
    HEARTBEATS = row("heartbeats", LEASE, "kube-node-lease", "*", &[
        Node,
        Controller("node-controller"),
        NodePermission("patch", "nodes/status"),
        NodePermission("update", "nodes/status"),
    ]);
    /// The scheduler's leader election Lease.
    SCHEDULER_ELECTION = row("scheduler-election", LEASE, SYSTEM, "kube-scheduler", &[
        User("system:kube-scheduler"),
        Controller("kube-scheduler"),
    ]);
    /// The controller manager's leader election Lease.
    CONTROLLER_ELECTION = row("controller-election", LEASE, SYSTEM, "kube-controller-manager", &[
        Controller("kube-controller-manager"),
    ]);
    /// The upgrade controller's leader election Lease.
    UPGRADE_ELECTION = row("upgrade-election", LEASE, SYSTEM, "upgrade", &[Plugin("upgrade")]);
    /// The leader election Lease for the cluster set plugins.
    CLUSTERSET_ELECTION = row("clusterset-election", LEASE, SYSTEM, "clusterset", &[User("system:clusterset")]);
    /// Leases on the hub cluster that carry each member's heartbeat and leave request. RBAC restricts each
    /// member to its own Lease.
    MEMBER_HEARTBEATS = row("member-heartbeats", LEASE, "clusterset-*", "member", &[
        MEMBERS,
        Plugin("clusterset-membership-hub"),
    ]);

    /// The endpoints of the Service `kubernetes`, which nodes and pods connect to.
    SERVER_ENDPOINTS = Row {
        markers: &[Label("kubernetes.io/service-name", "kubernetes")],
        ..row("server-endpoints", ENDPOINT_SLICE, "default", "kubernetes", &[])
    };
    /// Kontiki's own CRDs. A CRD's writer can delete its objects, and read or forge them with a conversion
    /// webhook or a default.
    DEFINITIONS = row("definitions", CRD, "*", "*.kontiki.io", &[Plugin("volume-backups")]);
    /// The CRD of [`CLUSTER_PROFILES`].
    PROFILE_DEFINITION = row("profile-definition", CRD, "*", "clusterprofiles.multicluster.x-k8s.io", &[]);
    /// The APIServices of Kontiki's own API groups, which could hand those groups to another server.
    API_SERVICES = row("api-services", API_SERVICE, "*", "*.kontiki.io", &[]);
    /// Upgrade objects, which instruct machines to run a different binary.
    UPGRADES = row("upgrades", UPGRADE, "*", "*", &[Plugin("upgrade")]);
    /// The BackupLocation, which sets the limits and the minimum retention of volume backups.
    BACKUP_LOCATIONS = row("backup-locations", BACKUP_LOCATION, "*", "*", &[Plugin("volume-backups")]);
    /// VolumeBackups, which report what can be restored.
    VOLUME_BACKUPS = row("volume-backups", VOLUME_BACKUP, "*", "*", &[Plugin("volume-backups")]);
    /// VolumeOperations, which replace the data of volumes and delete pods.
    VOLUME_OPERATIONS = row("volume-operations", VOLUME_OPERATION, "*", "*", &[Plugin("volume-backups")]);
    /// VolumeTasks, which give a node access to a volume's backups.
    VOLUME_TASKS = row("volume-tasks", VOLUME_TASK, "*", "*", &[Plugin("volume-backups"), AssignedNode]);
    /// Node objects, which record the public key with which each machine joined the cluster.
    NODES = row("nodes", NODE, "*", "*", &[Authorized]);
    /// The members of a cluster set.
    CLUSTER_PROFILES = row("cluster-profiles", CLUSTER_PROFILE, "kontiki-clusterset", "*", &[
        Plugin("clusterset-membership"),
        Plugin("clusterset-membership-hub"),
        Plugin("clusterset-leave"),
    ]);
    /// The node keys and addresses of each member cluster, stored on the hub.
    CLUSTER_NETWORKS = row("cluster-networks", CLUSTER_NETWORK, "clusterset-*", "*", &[MEMBERS]);
    /// The endpoints exported by each member cluster, stored on the hub.
    EXPORTED_SERVICES = row("exported-services", EXPORTED_SERVICE, "clusterset-*", "*", &[MEMBERS]);

    /// The CA that API servers use to authenticate to aggregated API servers.
    FRONT_PROXY_CA = row("front-proxy-ca", SECRET, SYSTEM, "front-proxy-ca", &[]);
    /// The objects that each server has applied from its manifests, and may therefore prune.
    MANIFEST_INVENTORIES = row("manifest-inventories", SECRET, SYSTEM, "kontiki-manifests-*", &[Plugin("manifests")]);
    /// The Secrets that identify the cluster set hub from which this cluster receives workloads and routes.
    MEMBERSHIP = row("membership", SECRET, SYSTEM, "kontiki-clusterset*", &[
        Plugin("clusterset-membership"),
        Plugin("clusterset-leave"),
    ]);
    /// Requests from other clusters to join this hub.
    JOIN_REQUESTS = row("join-requests", SECRET, SYSTEM, "clusterset-join-*", &[Authorized]);
    /// Bootstrap tokens for joining machines and clusters. Provisioning tools create these tokens.
    BOOTSTRAP_TOKENS = row("bootstrap-tokens", SECRET, SYSTEM, "bootstrap-token-*", &[Authorized]);
    /// All other Secrets.
    SECRETS = row("secrets", SECRET, "*", "*", &[Authorized]).restorable();
    /// Work objects, which hold copies of the Secrets placed on a member cluster. RBAC lets the member write
    /// only a Work's status.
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
