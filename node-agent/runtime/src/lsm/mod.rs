//! Linux security modules: the kernel's access control besides owners and capabilities.
//!
//! | module | is |
//! |---|---|
//! | [`apparmor`] | which profile a container gets, and the default one |
//! | [`selinux`] | which labels a container gets |
//! | [`relabel`] | giving a label to the files of a volume |
//!
//! Whoever asks for what this node could enforce and does not gets no container, and the reason. It would otherwise run unprotected.

pub mod apparmor;
pub mod relabel;
pub mod selinux;
