//! Linux security modules, which add mandatory access control to file permissions and capabilities.
//!
//! | module | responsibility |
//! |---|---|
//! | [`apparmor`] | profile selection, and the default profile |
//! | [`selinux`] | label selection |
//! | [`relabel`] | relabeling the files in a volume |
//!
//! If this node cannot enforce a requested protection, container creation fails with the reason, instead of
//! running the container unprotected.

pub mod apparmor;
pub mod relabel;
pub mod selinux;
