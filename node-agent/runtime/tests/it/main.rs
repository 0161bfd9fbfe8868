//! The runtime as its clients see it: images, containers, streams.

#![allow(
    clippy::unwrap_used,
    clippy::large_futures,
    clippy::wildcard_imports,
    reason = "a test fails where it stands"
)]

mod compatibility;
mod cri;
mod devices;
mod images;
mod isolation;
mod pull;
mod streaming;
mod support;
