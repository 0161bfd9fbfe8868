//! Parsing and formatting of times, IP addresses, URLs, versions and names. This module must not depend on
//! the code that compiles and evaluates expressions.

pub(crate) mod formats;
pub(crate) mod network;
pub(crate) mod semver;
mod time;
pub(crate) mod url;

pub use time::Timestamp;
pub(crate) use time::format_duration;
