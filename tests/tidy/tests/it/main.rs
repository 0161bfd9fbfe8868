//! All checks of the tree, in one test binary.

mod admission;
mod assertions;
mod book;
mod bugs;
mod direction;
mod errors;
mod functions;
mod futures;
mod ignored;
mod invariants;
mod keys;
mod listeners;
mod lock;
mod module_cycles;
mod names;
mod parity;
mod parsers;
mod plugin_api;
mod processes;
mod requests;
mod targets;
mod tasks;
mod tokens;
