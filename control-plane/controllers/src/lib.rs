//! The control plane's controllers, implemented as plugins. See [`all`] and [`generic`].
//!
//! **Internal to Kontiki:** this crate may change in any release.
//!
//! Each controller dequeues keys, reads from shared informers, decides in a pure `plan` function, and writes
//! through a client that adds the elected leader's fencing token to every write. User-visible behavior
//! matches kube-controller-manager. Each controller declares its permissions next to its `start` function.
//!
//! | Controller | Manages |
//! |---|---|
//! | `deployment` | ReplicaSets of Deployments, one per revision |
//! | `replicaset`, `replicationcontroller` | Pods of ReplicaSets and of ReplicationControllers |
//! | `daemonset` | Pods of DaemonSets and their revisions |
//! | `statefulset` | Pods, PVCs and revisions of StatefulSets |
//! | `job` | Pods of Jobs |
//! | `ttl-after-finished` | finished Jobs whose TTL has expired |
//! | `cronjob` | Jobs of CronJobs |
//! | `disruption` | the status of PodDisruptionBudgets |
//! | `horizontalpodautoscaling` | the replica count of HorizontalPodAutoscaler targets |
//! | `podgc` | terminated and orphaned pods |
//! | `endpointslice` | EndpointSlices of Services, and their Endpoints (upstream's `endpoint`) |
//! | `endpointslicemirroring` | EndpointSlices for user-managed Endpoints |
//! | `service` | LoadBalancer Service addresses, taken from nodes or pools |
//! | `ingress-status`, `gateway-status` | statuses of Ingresses and of the Gateway API; the Services of Gateways |
//! | `traffic-claims` | which namespace holds which port, address and host name |
//! | `service-cidr-controller` | the condition `Ready` of ServiceCIDRs, and the finalizer of those in use |
//! | `nodelifecycle` | conditions, taints and pods of unresponsive nodes (also upstream's `taint-eviction-controller`) |
//! | `nodeipam` | the pod CIDR of each node |
//! | `node-departure` | the Nodes of machines that leave |
//! | `ttl` | how long kubelets may cache Secrets and ConfigMaps |
//! | `persistentvolume-binder` | the binding and lifecycle of PVCs and PVs |
//! | `persistentvolume-expander` | volume expansion |
//! | `attachdetach` | VolumeAttachments, and `status.volumesAttached` of Nodes |
//! | `local-volume` | local persistent volumes |
//! | `ephemeral-volume` | claims for the generic ephemeral volumes of pods |
//! | `pvc-protection`, `pv-protection`, `volumeattributesclass-protection-controller` | finalizers that protect objects in use |
//! | `resource-claim-controller` | ResourceClaims from templates, and the release of their devices |
//! | `device-taint-eviction-controller` | pods whose devices are tainted, and the status of DeviceTaintRules |
//! | `namespace` | the content of terminating namespaces |
//! | `serviceaccount`, `root-ca-cert-publisher` | the default account and the root certificate of each namespace |
//! | `serviceaccount-token` | the data of service account token Secrets |
//! | `csrapproving`, `csrsigning`, `csrcleaner` | CertificateSigningRequests for the cluster's signers |
//! | `podcertificaterequest-cleaner-controller` | old PodCertificateRequests |
//! | `kube-apiserver-serving-clustertrustbundle-publisher-controller` | the ClusterTrustBundle with the cluster CA |
//! | `storage-version-migrator-controller` | StorageVersionMigrations, and `storedVersions` of the migrated CRDs |
//! | `bootstrapsigner`, `tokencleaner` | signatures of `cluster-info`, and bootstrap tokens that have expired |
//! | `clusterrole-aggregation` | the rules of aggregated ClusterRoles |
//! | `resourcequota` | the enforced limits and usage of ResourceQuotas |
//! | `garbagecollector` | objects whose owners are gone |
//!
//! Invariants: children are matched by their owner's UID; crash recovery is an ordinary reconcile; only the
//! leader writes (invariant C4); every reconcile performs a bounded number of writes (see `limits`).

mod attachdetach;
mod bare;
mod bootstraptoken;
mod catalog;
mod certificates;
mod claim;
mod clusterrole;
mod cronjob;
mod daemonset;
mod deployment;
mod devicetainteviction;
mod discovery;
mod disruption;
mod endpoints;
mod endpointslicemirroring;
mod ephemeralvolume;
mod fit;
mod garbagecollector;
mod history;
mod job;
pub mod joining;
mod label_index;
pub mod limits;
mod loadbalancer;
mod localvolume;
mod namespace;
mod nodedeparture;
mod nodeipam;
mod nodelifecycle;
mod nodettl;
mod options;
mod pacing;
mod packed;
mod persistentvolume;
mod podautoscaler;
mod podcontrol;
mod podgc;
mod pods;
mod replicaset;
mod resourceclaim;
mod resourcequota;
mod serviceaccount;
mod serviceaccounttoken;
mod servicecidr;
mod statefulset;
mod storage;
mod storagemigration;
mod template;
#[cfg(test)]
mod tests;
mod volumeexpand;
mod volumeprotection;
mod writes;

pub use catalog::{GROUP, all, generic};
pub use certificates::AuthorityError;
pub use options::{ClusterCa, NodeEviction, Options, OptionsError, Secret};
