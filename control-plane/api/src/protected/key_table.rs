//! Every label and annotation that Kontiki reads, with its writers. tests/tidy rejects an undeclared key.
//! The classes are documented for administrators in docs/security.md.

use super::{
    KeyRow,
    KeyWriter::{self, Creator, Editor, Is, Permission},
    Writer::{Authorized, Controller, Group, Node, Plugin},
};
use crate::identity::NODES;

type Resource = (&'static str, &'static str);

const ANY: Resource = ("*", "*");
const CLUSTER_ROLE: Resource = ("rbac.authorization.k8s.io", "clusterroles");
const INGRESS: Resource = ("networking.k8s.io", "ingresses");
const NAMESPACE: Resource = ("", "namespaces");
const NODE: Resource = ("", "nodes");
const POD: Resource = ("", "pods");
const VOLUME: Resource = ("", "persistentvolumes");

const PLACEMENT: KeyWriter = Is(Plugin("clusterset-placement"));
const PROVISIONER: KeyWriter = Is(Controller("kontiki-local-volume"));
const VOLUME_BACKUPS: KeyWriter = Is(Plugin("volume-backups"));

/// All classes of keys. A write must satisfy every class that matches a changed key.
#[rustfmt::skip]
pub(super) const KEY_TABLE: &[KeyRow] = &[
    // The node runs these commands in the pod's containers.
    row("backup-hooks", POD, &[Creator, Permission("create", "pods/exec")], &[
        "volumes.kontiki.io/pre-backup", "volumes.kontiki.io/post-backup",
        "volumes.kontiki.io/hook-container",
    ]),
    // These select a pod's security profiles, or mark it as a static pod.
    row("pod-identity", POD, &[Editor], &[
        "container.apparmor.security.beta.kubernetes.io/*",
        "container.seccomp.security.alpha.kubernetes.io/*", "seccomp.security.alpha.kubernetes.io/pod",
        "kubernetes.io/config.hash", "kubernetes.io/config.mirror", "kubernetes.io/config.source",
        "kubernetes.io/config.seen",
    ]),
    // The controller then points the volume at the copy that the backup location records.
    row("volume-restored", VOLUME, &[VOLUME_BACKUPS], &["volumes.kontiki.io/restored"]),
    // These select a volume's data, which in Kubernetes only its creator does.
    row("volume-source", VOLUME, &[Creator, VOLUME_BACKUPS], &[
        "kontiki.io/ephemeral", "volumes.kontiki.io/epoch", "volumes.kontiki.io/hold",
        "volumes.kontiki.io/source",
    ]),
    // Without this key, a node replaces missing data with an empty directory.
    row("volume-data", VOLUME, &[Creator, VOLUME_BACKUPS, Is(Group(NODES))], &[
        "kontiki.io/data-created-on",
    ]),
    // These decide which certificates a machine gets. NodeRestriction further limits the node's own changes.
    row("node-identity", NODE, &[Is(Node), Is(Controller("certificate-controller"))], &[
        "kontiki.io/certified-addresses", "kontiki.io/join-key", "kontiki.io/reserved",
    ]),
    // This deletes the Node and revokes its access.
    row("node-departure", NODE, &[Is(Node), Permission("delete", "nodes")], &[
        "kontiki.io/leaving",
    ]),
    // A node can lie in these, so readers must apply them only to that node.
    row("node-reports", NODE, &[Is(Node)], &[
        "kontiki.io/built-in-pod-network", "kontiki.io/ca-generation", "kontiki.io/local-volumes",
        "kontiki.io/machine-generation", "kontiki.io/wireguard-public-key", "missing-volume.kontiki.io/*",
        "multicluster.kontiki.io/wireguard-public-key", "volumes.kontiki.io/tasks",
    ]),
    // Other nodes have no routes to a simulated node.
    row("node-simulation", NODE, &[Creator, Is(Node)], &[
        "kontiki.io/simulated",
    ]),
    // The node removes or resizes a volume's directory, and then removes the key.
    row("node-volumes", NODE, &[Is(Node), PROVISIONER, Is(Controller("expand-controller"))], &[
        "grown-volume.kontiki.io/*", "removed-volume.kontiki.io/*",
    ]),
    // Machines compare this with their own record to detect a restored or superseded cluster.
    row("restore-generation", NAMESPACE, &[], &[
        "kontiki.io/restore-generation",
    ]),
    // These subject a member's namespace on the hub to its admission policies.
    row("member-namespaces", NAMESPACE, &[Is(Plugin("clusterset-membership-hub"))], &[
        "multicluster.kontiki.io/export-namespaces", "multicluster.kontiki.io/member",
    ]),
    // This lists the resources in which a member looks for placed objects to delete.
    row("placed-resources", NAMESPACE, &[PLACEMENT, Is(Plugin("clusterset-leave"))], &[
        "multicluster.kontiki.io/placed-resources",
    ]),
    // The plugin supervisor deletes the RoleBinding of the same name in this namespace.
    row("plugin-bindings", CLUSTER_ROLE, &[Permission("delete", "rolebindings")], &[
        "kontiki.io/bound-in",
    ]),
    // These configure routing and authentication, like the spec.
    row("ingress-settings", INGRESS, &[Editor], &[
        "kontiki.io/*", "kontiki.io/auth-secret", "ingress.kubernetes.io/*", "nginx.ingress.kubernetes.io/*",
        "kubernetes.io/ingress.class",
    ]),
    // These affect only what a writer of the object controls anyway, or are read only from protected objects.
    row("settings", ANY, &[Editor], &[
        "kontiki.io/address", "kontiki.io/address-pool", "kontiki.io/configuration",
        "kontiki.io/conversion-function", "kontiki.io/created-by-manifest", "kontiki.io/enable-access-log",
        "kontiki.io/heartbeat-requested", "kontiki.io/holder-address", "kontiki.io/holder-starved",
        "kontiki.io/lags", "kontiki.io/left", "kontiki.io/legacy-token", "kontiki.io/managed-by",
        "kontiki.io/manifests", "kontiki.io/member-definitions", "kontiki.io/neighbors", "kontiki.io/plugin",
        "kontiki.io/prometheus-client", "kontiki.io/propagated", "kontiki.io/prune",
        "kontiki.io/retain-expired", "kontiki.io/server", "kontiki.io/share-hosts-with",
        "kontiki.io/unreachable", "multicluster.kontiki.io/fallback", "multicluster.kontiki.io/imported",
        "multicluster.kontiki.io/join-token", "multicluster.kontiki.io/leaving",
        "multicluster.kontiki.io/local-replicas", "multicluster.kontiki.io/placed",
        "multicluster.kontiki.io/placed-by", "multicluster.kontiki.io/placement",
        "multicluster.kontiki.io/placements", "multicluster.kontiki.io/restored",
        "multicluster.kontiki.io/suspended", "multicluster.kontiki.io/wireguard-endpoint",
        "simulated.kontiki.io/exit-code", "simulated.kontiki.io/ready-after", "simulated.kontiki.io/run-for",
        "simulated.kontiki.io/stop-after", "volumes.kontiki.io/backup-interval",
        "volumes.kontiki.io/backup-retention", "volumes.kontiki.io/freeze-timeout",
        "volumes.kontiki.io/recovery", "metallb.io/allow-shared-ip", "metallb.universe.tf/allow-shared-ip",
    ]),
    // These have the meaning and the writers that they have in Kubernetes, and must be given no other
    // meaning. For example, any node can claim any `kubernetes.io/hostname`.
    row("kubernetes", ANY, &[Is(Authorized)], &[
        "alpha.kubernetes.io/provided-node-ip", "apf.kubernetes.io/autoupdate-spec",
        "apiserver.kubernetes.io/identity",
        "api-approved.kubernetes.io", "app.kubernetes.io/*", "apps.kubernetes.io/pod-index",
        "autoscaling.alpha.kubernetes.io/*", "batch.kubernetes.io/*", "beta.kubernetes.io/*", "cdi.k8s.io/*",
        "control-plane.alpha.kubernetes.io/leader", "controller-revision-hash", "controller-uid",
        "controller.kubernetes.io/pod-deletion-cost", "csi.volume.kubernetes.io/nodeid",
        "deployment.kubernetes.io/*", "deprecated.daemonset.template.generation",
        "deprecated.deployment.rollback.to", "endpoints.kubernetes.io/*", "endpointslice.kubernetes.io/*",
        "failure-domain.beta.kubernetes.io/*", "gateway.networking.k8s.io/channel",
        "gateway.networking.k8s.io/gateway-name", "ingressclass.kubernetes.io/is-default-class",
        "ipaddress.kubernetes.io/*", "job-name", "k8s.io/initial-events-end",
        "kube-aggregator.kubernetes.io/automanaged", "kubectl.kubernetes.io/*", "kubernetes.io/arch",
        "kubernetes.io/bootstrapping", "kubernetes.io/cluster-service", "kubernetes.io/description",
        "kubernetes.io/enforce-mountable-secrets", "kubernetes.io/peer-advertise-address",
        "kubernetes.io/hostname", "kubernetes.io/legacy-token-*", "kubernetes.io/limit-ranger",
        "kubernetes.io/metadata.name", "kubernetes.io/name", "kubernetes.io/os", "kubernetes.io/role",
        "kubernetes.io/service-account.*", "kubernetes.io/service-name", "multicluster.kubernetes.io/*",
        "name", "node-role.kubernetes.io/*", "node.alpha.kubernetes.io/ttl", "node.kubernetes.io/*",
        "pod-group.scheduling.sigs.k8s.io/*", "pod-security.kubernetes.io/*", "pod-template-generation",
        "pdb.kubernetes.io/*", "pod.alpha.kubernetes.io/init-*", "pod.beta.kubernetes.io/init-*",
        "pod-template-hash", "pv.beta.kubernetes.io/gid",
        "pv.kubernetes.io/*", "rbac.authorization.kubernetes.io/autoupdate",
        "resource.kubernetes.io/*", "scheduler.alpha.kubernetes.io/*", "scheduling.x-k8s.io/pod-group",
        "security.alpha.kubernetes.io/*", "service.beta.kubernetes.io/load-balancer-source-ranges",
        "service.kubernetes.io/*", "statefulset.kubernetes.io/pod-name",
        "storageclass.beta.kubernetes.io/is-default-class", "storageclass.kubernetes.io/is-default-class",
        "topology.kubernetes.io/*", "volume.alpha.kubernetes.io/*", "volume.beta.kubernetes.io/*",
        "volume.kubernetes.io/*", "volumes.kubernetes.io/controller-managed-attach-detach",
        "x-k8s.io/cluster-manager",
    ]),
];

const fn row(
    id: &'static str,
    resource: Resource,
    writers: &'static [KeyWriter],
    keys: &'static [&'static str],
) -> KeyRow {
    KeyRow { id, resource, keys, writers }
}
