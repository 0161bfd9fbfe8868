//! How times, addresses, URLs, versions and names are written. This module knows texts; it must not know expressions.

pub(crate) mod formats;
pub(crate) mod network;
pub(crate) mod semver;
mod time;
pub(crate) mod url;

pub use time::Timestamp;
pub(crate) use time::duration_shown;
