//! An empty crate whose manifest unifies dependency features across the workspace; see docs/contributing.md.
