//! The `fields` output format: one `"Name" : value` line per response field.

use std::fmt::{Display, Write};

use proto::etcd::etcdserverpb as pb;
use proto::etcd::mvccpb;

use crate::go_strings::quoted;

/// A builder for the `fields` output.
#[derive(Clone, Debug)]
pub struct Fields {
    hex: bool,
    text: String,
}

impl Fields {
    /// Starts with the response header's fields. If `hex` is set, IDs are printed in hexadecimal.
    pub fn of(header: Option<&pb::ResponseHeader>, hex: bool) -> Self {
        let pb::ResponseHeader { cluster_id, member_id, revision, raft_term } =
            header.copied().unwrap_or_default();
        let mut fields = Self { hex, text: String::new() };
        fields.id("ClusterID", cluster_id);
        fields.id("MemberID", member_id);
        // Responses that do not involve keys have no revision.
        if revision > 0 {
            fields.value("Revision", revision);
        }
        fields.value("RaftTerm", raft_term);
        fields
    }

    /// Creates an empty field list.
    pub fn none(hex: bool) -> Self {
        Self { hex, text: String::new() }
    }

    /// Adds a line with an unquoted value.
    pub fn value(&mut self, name: &str, value: impl Display) {
        writeln!(self.text, "\"{name}\" : {value}").expect("writing to a String cannot fail");
    }

    /// Adds a line with bytes in double quotes.
    pub fn quoted(&mut self, name: &str, bytes: &[u8]) {
        self.value(name, quoted(bytes));
    }

    /// Adds a line with the id of a cluster or a member.
    pub fn id(&mut self, name: &str, id: u64) {
        match self.hex {
            true => self.value(name, format_args!("{id:x}")),
            false => self.value(name, id),
        }
    }

    /// Adds a line with the id of a lease.
    pub fn lease(&mut self, name: &str, lease: i64) {
        match self.hex {
            true => self.value(name, format_args!("{lease:016x}")),
            false => self.value(name, lease),
        }
    }

    /// Adds one line with several names in double quotes.
    pub fn names(&mut self, name: &str, names: &[String]) {
        let names: String = names.iter().map(|name| format!(" {}", quoted(name.as_bytes()))).collect();
        writeln!(self.text, "\"{name}\" :{names}").expect("writing to a String cannot fail");
    }

    /// Adds the fields of a key-value pair, with `prefix` before each field name.
    pub fn key_value(&mut self, prefix: &str, kv: &mvccpb::KeyValue) {
        self.quoted(&format!("{prefix}Key"), &kv.key);
        self.value(&format!("{prefix}CreateRevision"), kv.create_revision);
        self.value(&format!("{prefix}ModRevision"), kv.mod_revision);
        self.value(&format!("{prefix}Version"), kv.version);
        self.quoted(&format!("{prefix}Value"), &kv.value);
        self.lease(&format!("{prefix}Lease"), kv.lease);
    }

    /// Adds an empty line, which ends each item of a list.
    pub fn gap(&mut self) {
        self.text.push('\n');
    }

    /// Appends the lines of `other`.
    pub fn append(&mut self, other: &Self) {
        self.text += &other.text;
    }

    /// Returns all lines.
    pub fn text(&self) -> &str {
        &self.text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_as_etcdctl_prints_them() {
        let header = pb::ResponseHeader { cluster_id: 10, member_id: 11, revision: 0, raft_term: 2 };
        let mut fields = Fields::of(Some(&header), false);
        fields.names("Roles", &["a".to_owned(), "b\n".to_owned()]);
        fields.lease("ID", 15);
        fields.gap();
        assert_eq!(
            fields.text(),
            "\"ClusterID\" : 10\n\"MemberID\" : 11\n\"RaftTerm\" : 2\n\"Roles\" : \"a\" \"b\\n\"\n\"ID\" : 15\n\n"
        );
        let mut fields = Fields::of(Some(&pb::ResponseHeader { revision: 3, ..header }), true);
        fields.lease("ID", 15);
        assert_eq!(
            fields.text(),
            "\"ClusterID\" : a\n\"MemberID\" : b\n\"Revision\" : 3\n\"RaftTerm\" : 2\n\"ID\" : 000000000000000f\n"
        );
    }
}
