//! The reconciliation loops of the control plane, each a plugin: see [`all`] and [`generic`].
//!
//! Each controller takes keys, reads what it owns from shared informers, decides in a pure `plan`, and writes
//! through a client whose every write carries the fence of the elected leader. They behave as
//! kube-controller-manager's do, as far as users of kubectl can see. Each declares its rights beside its `start`.
//!
//! | controller | owns |
//! |---|---|
//! | `deployment` | ReplicaSets of Deployments, one per revision |
//! | `replicaset`, `replicationcontroller` | Pods of ReplicaSets and of ReplicationControllers |
//! | `daemonset` | Pods of DaemonSets and their revisions |
//! | `statefulset` | numbered Pods of StatefulSets, their claims and revisions |
//! | `job` | Pods of Jobs, and finished Jobs whose time is over (upstream's `ttl-after-finished`) |
//! | `cronjob` | Jobs of CronJobs |
//! | `disruption` | how many pods may be evicted under a budget |
//! | `horizontalpodautoscaling` | the size of what HorizontalPodAutoscalers name |
//! | `podgc` | pods nobody else removes |
//! | `endpointslice` | EndpointSlices of Services, and their Endpoints (upstream's `endpoint`) |
//! | `endpointslicemirroring` | EndpointSlices of Endpoints that people write themselves |
//! | `service` | addresses of Services of type LoadBalancer, of the nodes or from pools |
//! | `ingress-status`, `gateway-status` | statuses of Ingresses and of the Gateway API; the Services of Gateways |
//! | `traffic-claims` | which namespace holds which port, address and host name |
//! | `service-cidr-controller` | the condition `Ready` of ServiceCIDRs, and the finalizer of those in use |
//! | `nodelifecycle` | conditions, taints and pods of nodes that fall silent (also upstream's `taint-eviction-controller`) |
//! | `nodeipam` | the pod CIDR of each node |
//! | `node-departure` | the Nodes of machines that leave |
//! | `ttl` | how long kubelets may keep Secrets and ConfigMaps |
//! | `persistentvolume-binder` | the binding of claims and volumes, and what becomes of both |
//! | `persistentvolume-expander` | the growth of volumes whose claims ask for more |
//! | `attachdetach` | VolumeAttachments, and which volumes nodes are told that they have |
//! | `local-volume` | local persistent volumes |
//! | `ephemeral-volume` | claims for the generic ephemeral volumes of pods |
//! | `pvc-protection`, `pv-protection`, `volumeattributesclass-protection-controller` | the finalizers of what is in use |
//! | `resource-claim-controller` | ResourceClaims from templates, and the release of their devices |
//! | `device-taint-eviction-controller` | pods whose devices are tainted, and the status of DeviceTaintRules |
//! | `namespace` | the content of namespaces that end |
//! | `serviceaccount`, `root-ca-cert-publisher` | the default account and the root certificate of each namespace |
//! | `serviceaccount-token` | the content of Secrets that hold a token of a service account |
//! | `csrapproving`, `csrsigning`, `csrcleaner` | CertificateSigningRequests for the cluster's signers |
//! | `podcertificaterequest-cleaner-controller` | PodCertificateRequests that are old |
//! | `kube-apiserver-serving-clustertrustbundle-publisher-controller` | the ClusterTrustBundle with the cluster CA |
//! | `storage-version-migrator-controller` | StorageVersionMigrations, and `storedVersions` of the definitions that they name |
//! | `bootstrapsigner`, `tokencleaner` | signatures of `cluster-info`, and bootstrap tokens that have expired |
//! | `clusterrole-aggregation` | rules of ClusterRoles that collect those of others |
//! | `resourcequota` | what is enforced and used of ResourceQuotas |
//! | `garbagecollector` | objects whose owners are gone |
//!
//! Invariants: children are matched by their owner's UID; a pass after a crash is an ordinary pass; no write
//! happens without leadership (C4); every pass bounds what it writes (`limits`).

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
mod nodes;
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
