//! What clients see when servers are killed or paused.

mod deaths;
mod leader;
mod one_address;
