//! The commands that test other programs against an in-memory cluster.
//!
//! **Internal to Kontiki:** this crate may change in any release.
//!
//! ```text
//!   ephemeral   a cluster for tests, in the memory of one process   (`kontiki up --ephemeral`)
//!   envtest     replacements for the binaries of Go's envtest       (`kontiki envtest`)
//!   chaos       fault injection for unmodified operators            (`kontiki chaos`)
//! ```
//!
//! All of them are built on [`kontiki::testing`]. They need no root and install nothing, so this crate must
//! not depend on `kontiki-host`.

pub mod chaos;
pub mod envtest;
pub mod ephemeral;
