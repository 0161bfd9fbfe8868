//! The scheduler plugin, which assigns pods to nodes.
//!
//! **Internal to Kontiki:** this crate may change in any release.
//!
//! ```text
//!   informers --> cluster (nodes in columns, pods placed or assumed)
//!        |            |
//!        +--> queue --+--> cycle (filter, score; pure) --> bind in batches --> API
//!                ^                    | no node fits            | refused
//!                +------- parked <----+------- back-off <-------+
//! ```
//!
//! The extension points and default plugins match kube-scheduler's and yield the same feasible nodes:
//! NodeUnschedulable, TaintToleration, NodeAffinity, NodePorts, NodeResourcesFit (least allocated), balanced
//! allocation, VolumeRestrictions, NodeVolumeLimits, VolumeBinding, VolumeZone, PodTopologySpread,
//! InterPodAffinity, DynamicResources, ImageLocality. An unschedulable pod gets the condition
//! `PodScheduled=False` and an event that counts the rejected nodes by reason. If preemption helps,
//! lower-priority pods are evicted and the node is reserved through `status.nominatedNodeName`.
//!
//! For a pod with `WaitForFirstConsumer` claims, the scheduler selects a node, binds the claims to volumes on
//! that node, and then binds the pod. Devices for ResourceClaims are likewise allocated and written before
//! the pod is bound.
//!
//! Pods choose a [`Profile`] by `spec.schedulerName`. Profiles and [`extender`]s come from a
//! KubeSchedulerConfiguration ([`configuration`]). The members of a gang are scheduled together or not at
//! all.
//!
//! Further plugins are added to the [`Registry`] of the [`Options`]; [`framework`] shows how to write one.
//!
//! Guarantees: a pod is bound at most once, because the API server rejects a second binding. Assumed
//! resources are released if binding fails. A restart loses nothing, because all state is in the API.
//!
//! Not yet implemented: preemption for gangs.

mod affinity_terms;
mod bind;
mod cached_pod;
mod caches;
mod claims;
mod cluster;
pub mod configuration;
mod cycle;
mod devices;
mod evict;
pub mod extender;
pub mod framework;
mod gang;
mod images;
mod label_index;
pub mod limits;
mod metrics;
mod plugins;
mod pod;
mod pod_counts;
mod post_filter;
mod profile;
mod projection;
mod queue;
mod registry;
mod relocation;
mod report;
mod reservations;
mod reserve;
mod resources;
mod selectors;
mod service;
mod storage;
mod trial;
mod work;
mod workloads;

pub use framework::{Reason, Reserved, SchedulerPlugin, View, Watches};
pub use profile::Profile;
pub use registry::{DuplicatePlugin, Registry};
pub use relocation::Relocation;
pub use service::{Options, Scheduling};

#[cfg(test)]
mod tests;
