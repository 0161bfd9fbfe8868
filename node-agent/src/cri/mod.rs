//! The agent's interface to the container runtime: the CRI v1 client, sandbox and container labels, and an
//! in-memory fake.

pub mod fake;
pub mod instrumented;
pub mod labels;

pub use cri_client::{
    Error, Events, Kind, PullProgress, Reference, Remote, Result, Runtime, Selector, exec_output, image_name,
    reference::canonical_registry, v1,
};
