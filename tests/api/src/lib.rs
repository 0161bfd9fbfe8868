//! Tests of the API and of the nodes with real clients: see `tests/`. Here is what several of them share.

pub mod attacks;
pub mod benchmark;
pub mod listeners;
pub mod past;
pub mod registry;
pub mod requests;
