//! The API verbs, each implemented once for all kinds.

mod attempts;
mod binding;
mod call;
pub(crate) mod claims;
mod commit;
mod conversions;
pub(crate) mod convert;
pub(crate) mod core;
pub(crate) mod create;
mod definition;
pub(crate) mod delete;
pub(crate) mod delete_collection;
mod eviction;
pub(crate) mod facet;
pub(crate) mod fence;
pub(crate) mod get;
mod heartbeats;
pub(crate) mod list;
mod list_limits;
mod metadata;
mod modify;
pub(crate) mod patch;
mod quota;
mod registration;
mod repair;
mod scale;
mod ttl;
mod unsafe_delete;
mod unsent;
pub(crate) mod unstored_requests;
pub(crate) mod update;
mod view;
pub(crate) mod watch;
mod withheld;
mod zero_values;

pub(crate) use self::{call::Call, core::Core};
