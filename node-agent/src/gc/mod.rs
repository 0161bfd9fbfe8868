//! Garbage collection.
//!
//! Cleans up images, logs and the data of deleted volumes. Dead containers are removed by their pod workers.

pub mod images;
pub mod log_links;
pub mod logs;
pub mod volumes;
