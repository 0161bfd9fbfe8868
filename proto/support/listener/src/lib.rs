//! Accepts connections within limits. Every server in Kontiki accepts its connections here.
//!
//! **Internal to Kontiki:** this crate may change in any release.
//!
//! A [`Listener`] accepts connections from a [`Socket`], and gives each a [`Permit`] from a [`Pool`], which
//! several listeners may share.
//!
//! ```text
//! backlog ──► pending ──── Permit::establish ────► established
//!                │                                 never evicted
//!                └──► evicted, to make room for a new connection
//! ```
//!
//! A connection is *pending* until the server establishes it, typically when the client has authenticated.
//! At a limit, a new connection evicts a pending one, so silent connections cannot lock out other clients.
//! The pool evicts the oldest connection of the client that has the most, so a flood displaces itself first.
//!
//! Errors never stop a listener: it pauses and tries again. To stop gracefully, stop calling
//! [`Listener::next`] and let the open connections finish. [`Listener::serve`] closes them instead.

mod limits;
mod listener;
mod pending;
mod pool;
mod socket;
#[cfg(test)]
mod tests;

pub use limits::{Limits, WhenFull};
pub use listener::{Connection, Listener};
pub use pool::{Permit, Pool};
pub use socket::{Socket, accept_unlimited, incoming_unlimited};
