//! All checks of the tree, in one test binary.

mod admission;
mod book;
mod direction;
mod errors;
mod folders;
mod futures;
mod lock;
mod names;
mod targets;
mod tokens;
