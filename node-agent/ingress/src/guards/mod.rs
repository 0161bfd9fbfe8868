//! The stateful or slow checks of [`routes::access`]: rate limits, basic authentication and external
//! authentication.

mod apr1;
mod basic;
mod external;
mod rate;

pub use self::{
    basic::Passwords,
    external::{Authenticator, Verdict},
    rate::{Permit, RateLimiter},
};
