//! Plugin: gives every pod a node.
//!
//! ```text
//!   informers --> cluster (nodes in columns, pods placed or assumed)
//!        |            |
//!        +--> queue --+--> cycle (filter, score; pure) --> bind in batches --> API
//!                ^                    | no node fits            | refused
//!                +------- parked <----+------- back-off <-------+
//! ```
//!
//! The extension points and default plugins are kube-scheduler's, with the same feasible set for every pod:
//! NodeUnschedulable, TaintToleration, NodeAffinity, NodePorts, NodeResourcesFit (least allocated), balanced
//! allocation, VolumeRestrictions, NodeVolumeLimits, VolumeBinding, VolumeZone, PodTopologySpread, InterPodAffinity,
//! DynamicResources, ImageLocality. A pod that fits nowhere
//! gets the condition `PodScheduled=False` and an event that says how many nodes refused it for which reason. If pods of lower
//! priority must go for it, they are evicted, and their place is kept for it (`status.nominatedNodeName`).
//!
//! A pod whose claims wait for their first consumer gets its node first, then its claims are bound to volumes of that node, and
//! only then the pod is bound. In the same way the devices of its ResourceClaims are chosen with the node and written first.
//!
//! Pods choose a [`Profile`] by `spec.schedulerName`. Profiles and [`extender`]s come from a KubeSchedulerConfiguration
//! ([`configuration`]). The members of a gang get their nodes together or not at all.
//!
//! Further plugins are added to the [`Registry`] of the [`Options`]; [`framework`] shows how to write one.
//!
//! Promises: a pod is bound at most once (the API refuses a second binding); what was assumed and then refused
//! is given back; a restart loses nothing, because the API is the only memory.
//!
//! Not done yet: extended resources that a DeviceClass provides, preemption for gangs.

mod bind;
mod caches;
mod census;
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
mod known;
mod label_index;
pub mod limits;
mod metrics;
mod plugins;
mod pod;
mod post_filter;
mod profile;
mod projection;
mod queue;
mod registry;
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
pub use service::{Options, Scheduling};

#[cfg(test)]
mod tests;
