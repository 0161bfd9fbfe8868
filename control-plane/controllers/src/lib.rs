//! The reconciliation loops of the control plane, as a plugin.
//!
//! Each controller takes keys, reads what it owns from shared informers, decides in a pure `plan`, and writes
//! through a client whose every write carries the fence of the elected leader. They behave as
//! kube-controller-manager's do, as far as users of kubectl can see.
//!
//! | controller | owns |
//! |---|---|
//! | `deployment` | ReplicaSets of Deployments, one per revision |
//! | `replicaset` | Pods of ReplicaSets and ReplicationControllers |
//! | `endpoints` | EndpointSlices and Endpoints of Services |
//! | `endpointslicemirroring` | EndpointSlices of Endpoints that people write themselves |
//! | `loadbalancer` | addresses of Services of type LoadBalancer, of the nodes or from pools; statuses of Ingresses and Gateways |
//! | `servicecidr` | the condition `Ready` of ServiceCIDRs, and the finalizer of those in use |
//! | `namespace` | the content of namespaces that end |
//! | `certificates` | approval and signatures of requests for certificates of the cluster |
//! | `bootstraptoken` | signatures of `cluster-info`, and tokens that have expired |
//! | `serviceaccount` | the default account and root certificate of each namespace |
//! | `serviceaccounttoken` | the content of Secrets that hold a token of a service account |
//! | `nodelifecycle` | conditions, taints and pods of nodes that fall silent |
//! | `nodedeparture` | the Nodes of machines that leave |
//! | `nodeipam` | the part of the pod network each node has |
//! | `garbagecollector` | objects whose owners are gone |
//! | `statefulset` | numbered Pods of StatefulSets, their claims and revisions |
//! | `daemonset` | Pods of DaemonSets and their revisions |
//! | `job` | Pods of Jobs, and finished Jobs whose time is over |
//! | `cronjob` | Jobs of CronJobs |
//! | `disruption` | how many pods may be evicted under a budget |
//! | `podautoscaler` | the size of what HorizontalPodAutoscalers name |
//! | `persistentvolume` | the binding of claims and volumes, and what becomes of both |
//! | `attachdetach` | VolumeAttachments, and which volumes nodes are told that they have |
//! | `localvolume` | volumes that are directories of nodes |
//! | `ephemeralvolume` | claims for the generic ephemeral volumes of pods |
//! | `volumeprotection` | the finalizers of claims in use and volumes that are bound |
//! | `volumeexpand` | the growth of volumes whose claims ask for more |
//! | `resourceclaim` | ResourceClaims from templates, and the release of their devices |
//! | `devicetainteviction` | pods whose devices are tainted |
//! | `podgc` | pods nobody else removes |
//! | `resourcequota` | what is enforced and used of ResourceQuotas |
//! | `clusterrole` | rules of ClusterRoles that collect those of others |
//! | `nodettl` | how long kubelets may keep Secrets and ConfigMaps |
//!
//! Invariants: children are matched by their owner's UID; a pass after a crash is an ordinary pass; no write
//! happens without leadership (C4); every pass bounds what it writes (`limits`).

mod attachdetach;
mod bare;
mod bootstraptoken;
mod certificates;
mod claim;
mod clusterrole;
mod cronjob;
mod daemonset;
mod deployment;
mod devicetainteviction;
mod disruption;
mod endpoints;
mod endpointslicemirroring;
mod environment;
mod ephemeralvolume;
mod fit;
mod garbagecollector;
mod history;
mod job;
pub mod joining;
mod kinds;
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
mod run;
mod serviceaccount;
mod serviceaccounttoken;
mod servicecidr;
mod statefulset;
mod template;
#[cfg(test)]
mod tests;
mod volumeexpand;
mod volumeprotection;

pub use certificates::AuthorityError;
pub use options::{NodeEviction, Options, OptionsError, Secret};
pub use run::Controllers;
