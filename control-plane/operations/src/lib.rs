//! Plugins for operating a cluster. They use only the public API, as a stranger's plugin would.
//!
//! | plugin | what it does |
//! |---|---|
//! | [`manifests::Manifests`] | applies a directory of manifests, and deletes what is removed from it |

pub mod manifests;
