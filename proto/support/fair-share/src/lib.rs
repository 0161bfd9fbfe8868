//! Divides a limited resource among tenants, so that no tenant can exhaust it.
//!
//! A [`Budget`] is a semaphore that knows which [`Tenant`] holds each [`Permit`]. Its unit is up to the caller: requests, connections
//! or bytes. A [`RateLimit`] bounds how often each tenant does something.
//!
//! ```text
//! |<--------------------- capacity --------------------->|
//! | shared: a tenant's share shrinks as it fills | floor | reserve |
//!                                                    |        '-- administrators only
//!                                                    '-- only tenants that stay within the guarantee
//! ```
//!
//! Permits are never revoked. Instead, a tenant is refused while there is still room for others.

mod budget;
mod limits;
mod rate;
mod tenant;

pub use budget::{Budget, Permit};
pub use limits::{Limits, Share};
pub use rate::RateLimit;
pub use tenant::{Tenant, subscriber};
