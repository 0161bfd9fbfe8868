//! The bounds of the scheduler that are no options, with unit, value and reason.

use std::time::Duration;

/// How long cycles may follow each other before changes of the API are taken in and leadership is renewed.
pub const ROUND_MAX: Duration = Duration::from_millis(100);
/// Resources that one node is said to lack for one pod. The reasons are kept for each node, and a pod can name thousands.
pub const INSUFFICIENT_REASONS_MAX: usize = 16;
/// Names of images that are kept of one node; those of smaller images come later and are left out. A kubelet reports 250 unless it is told otherwise.
pub const NODE_IMAGE_NAMES_MAX: usize = 1_024;
/// Devices of one claim; the API refuses more.
pub const CLAIM_DEVICES_MAX: usize = 32;
/// Requests and devices of one pod together. The search recurses once for each, on a stack of 2 MiB.
pub const SEARCH_DEPTH_MAX: usize = 512;
/// Devices that are tried for one pod, on all nodes together: a fraction of a second. Constraints can make the search exponential.
pub const SEARCH_STEPS_MAX: usize = 2_000_000;
/// Devices that may be tried on each node however many nodes share the bound above. Honest claims need a few dozen.
pub const SEARCH_STEPS_MIN: usize = 10_000;
/// What selectors may cost for one pod, in CEL's units: about half a second. Answers are kept, so the next try gets further.
pub const SELECTOR_COST_MAX: u64 = 10_000_000;
/// Times that a device is held against a request or a selector for one pod, about a second: 5,000 nodes of 128 devices, 30 times.
/// Nodes that come later count as unfit.
pub const DEVICE_CHECKS_MAX: usize = 20_000_000;
/// Alternatives and selectors of all requests of one pod. Each selector may have to be compiled.
pub const POD_SELECTORS_MAX: usize = 1_024;
/// Compiled selectors that are kept, and selectors whose answers one pool keeps. At the bound all are forgotten.
pub const SELECTORS_MAX: usize = 64;
/// Time between two tries to write a claim while the API fails.
pub const CLAIM_RETRY: Duration = Duration::from_millis(500);
/// How often a pod that waits for its devices is looked at. Claims are followed.
pub const DEVICES_RECHECK: Duration = Duration::from_secs(1);
/// Longest that giving up a claim may take; then the pod is tried again.
pub const RELEASE_TIMEOUT: Duration = Duration::from_secs(30);
/// Longest that the deletion of one victim may take; then its preemptor is tried again.
pub const EVICTION_TIMEOUT: Duration = Duration::from_secs(30);
/// Longest that a call of an extender may take unless it is configured. kube-scheduler's default.
pub const EXTENDER_TIMEOUT: Duration = Duration::from_secs(5);
/// Bytes of an extender's answer. One that keeps no nodes itself sends all of them back: 5,000 nodes of 12 KiB.
pub const EXTENDER_ANSWER_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Pods that extenders are asked to bind at the same time, for each batch.
pub const EXTENDER_BINDINGS_MAX: usize = 16;
/// Longest that one plugin's PreBind may take for one pod, whose room on the node is taken meanwhile.
pub const PRE_BIND_TIMEOUT: Duration = Duration::from_secs(60);
/// Pods that wait for PreBind plugins at once; further ones are tried again later. Each is one future.
pub const PRE_BINDING_MAX: usize = 4_096;
/// Longest that a batch of bindings may take; then the outcome is unknown and the API's watch decides.
pub const BIND_TIMEOUT: Duration = Duration::from_secs(30);
/// Time between two looks for a claim that the scheduler has created itself. The informer has it after a few milliseconds.
pub(crate) const CREATED_POLL: Duration = Duration::from_millis(10);
