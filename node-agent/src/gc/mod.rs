//! Garbage collection.
//!
//! What piles up: images, logs, and data of volumes that are no more. Dead containers are removed by their pods' plans.

pub mod images;
pub mod log_links;
pub mod logs;
pub mod volumes;
