//! Tests client-visible behavior when servers are killed or paused.

mod deaths;
mod leader;
mod one_address;
