//! Field paths as stack-allocated linked lists, formatted only when an error is reported.

use std::fmt;

use super::limits::REPORTED_KEY_BYTES_MAX;

/// A position in a document.
#[derive(Clone, Copy)]
pub(super) enum Path<'a> {
    /// The document itself.
    Root,
    /// A field of the parent object.
    Key(&'a Path<'a>, &'a str),
    /// An entry of the parent map.
    Entry(&'a Path<'a>, &'a str),
    /// Like `Entry`, but formatted as `parent[key]`.
    Subscript(&'a Path<'a>, &'a str),
    /// An item of the parent list.
    Index(&'a Path<'a>, usize),
}

impl<'a> Path<'a> {
    /// Appends a field name.
    pub(super) fn key(&'a self, name: &'a str) -> Path<'a> {
        Path::Key(self, name)
    }

    /// Appends a map key.
    pub(super) fn entry(&'a self, key: &'a str) -> Path<'a> {
        Path::Entry(self, key)
    }

    /// Appends a list index.
    pub(super) fn index(&'a self, at: usize) -> Path<'a> {
        Path::Index(self, at)
    }

    /// Formats the path without list indexes and map keys, as Go's decoder does.
    pub(super) fn fields(&self) -> String {
        match self {
            Path::Root => String::new(),
            Path::Entry(parent, _) | Path::Subscript(parent, _) | Path::Index(parent, _) => parent.fields(),
            Path::Key(parent, name) => match parent.fields() {
                above if above.is_empty() => (*name).to_owned(),
                above => format!("{above}.{name}"),
            },
        }
    }
}

impl fmt::Display for Path<'_> {
    /// `spec.containers[0].name`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Path::Root => Ok(()),
            Path::Key(Path::Root, name) | Path::Entry(Path::Root, name) => f.write_str(reported_key(name)),
            Path::Key(parent, name) | Path::Entry(parent, name) => {
                write!(f, "{parent}.{}", reported_key(name))
            }
            Path::Subscript(parent, key) => write!(f, "{parent}[{}]", reported_key(key)),
            Path::Index(parent, at) => write!(f, "{parent}[{at}]"),
        }
    }
}

/// Shortens a key for use in the path of an error.
pub fn reported_key(key: &str) -> &str {
    &key[..key.floor_char_boundary(REPORTED_KEY_BYTES_MAX)]
}
