//! Integration tests for images, containers and streaming.

#![allow(
    clippy::unwrap_used,
    clippy::large_futures,
    clippy::wildcard_imports,
    reason = "a test fails where it stands"
)]

mod cgroup_v2;
mod compatibility;
mod crash;
mod cri;
mod devices;
mod images;
mod imports;
mod isolation;
mod pull;
mod stalls;
mod streaming;
mod support;
