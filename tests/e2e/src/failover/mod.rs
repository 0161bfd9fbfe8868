//! Tests client-visible behavior when servers are killed or paused.

mod leader;
mod one_address;
mod server_loss;
