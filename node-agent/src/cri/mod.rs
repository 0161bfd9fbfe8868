//! The container runtime as the agent sees it: CRI v1 and its client, the labels that the agent gives to what it makes, and an
//! in-memory fake that keeps the same promises.

pub mod fake;
pub mod labels;
pub mod measured;

pub use cri_client::{
    Error, Events, Kind, PullProgress, Reference, Remote, Result, Runtime, Selector, exec_output, image_name,
    reference::canonical_registry, v1,
};
