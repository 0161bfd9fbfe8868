//! The stateful or slow checks of [`routes::access`]: rate limits, basic authentication and external
//! authentication.

mod basic;
mod crypt;
mod external;
mod rate;

pub use self::{
    basic::Passwords,
    external::{Authenticator, Verdict},
    rate::{Permit, RateLimiter},
};
