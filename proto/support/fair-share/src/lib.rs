//! Divides a limited resource among tenants, so that no tenant can exhaust it.
//!
//! **Internal to Kontiki:** this crate may change in any release.
//!
//! A [`Budget`] is a semaphore that tracks which [`Tenant`] holds each [`Permit`]. The caller chooses the
//! unit: requests, connections or bytes. A [`RateLimit`] limits each tenant's operation rate.
//!
//! ```text
//! |<--------------------- capacity --------------------->|
//! | shared: a tenant's share shrinks as it fills | floor | reserve |
//!                                                    |        '-- administrators only
//!                                                    '-- only tenants that stay within the guarantee
//! ```
//!
//! Permits are never revoked. Instead, a tenant's requests are rejected early enough to leave capacity for
//! other tenants.

mod budget;
mod limits;
mod rate;
mod tenant;

pub use budget::{Budget, Permit};
pub use limits::{Limits, Share};
pub use rate::RateLimit;
pub use tenant::{Tenant, subscriber};
