//! An empty crate whose manifest unifies dependency features across the workspace; see docs/contributing.md.
//!
//! **Internal to Kontiki:** this crate may change in any release.
