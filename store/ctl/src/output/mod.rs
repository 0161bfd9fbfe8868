//! Prints a command's result in one of five formats (`--output`).
//!
//! | format | audience | contents |
//! |---|---|---|
//! | simple | people | lines of text |
//! | json | programs | the API message, with bytes in base64 and unquoted numbers |
//! | fields | scripts | `"Name" : value`, a line each |
//! | protobuf | programs | the message as it was on the wire |
//! | table | people | columns with borders |

pub mod fields;
pub mod kv_responses;

use std::io::Write;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use prost::Message;
use proto::etcd::{etcdserverpb as pb, mvccpb};
use serde_json::{Value, json};

use crate::Error;
use fields::Fields;

/// The output format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Format {
    /// Plain text.
    Simple,
    /// The message as JSON.
    Json,
    /// A line for each field.
    Fields,
    /// The binary protobuf message.
    Protobuf,
    /// A table.
    Table,
}

/// A command's result, rendered in each format that it supports.
pub struct Output {
    simple: Vec<u8>,
    message: Value,
    fields: Fields,
    table: Option<(&'static [&'static str], Vec<Vec<String>>)>,
    protobuf: Option<Vec<u8>>,
}

impl Output {
    /// Creates output in the `simple`, `json` and `fields` formats.
    pub fn new(simple: impl Into<Vec<u8>>, message: Value, fields: Fields) -> Self {
        Self { simple: simple.into(), message, fields, table: None, protobuf: None }
    }

    /// Creates output for a header-only response.
    pub fn done(simple: impl Into<Vec<u8>>, head: Option<&pb::ResponseHeader>, hex: bool) -> Self {
        // All header-only messages have the header in field 1, so any of them encodes the same.
        let sent = pb::LeaseRevokeResponse { header: head.copied() };
        Self::new(simple, json!({ "header": header(head) }), Fields::of(head, hex)).with_protobuf(&sent)
    }

    /// Adds the `protobuf` format from the response message.
    pub fn with_protobuf(self, message: &impl Message) -> Self {
        Self { protobuf: Some(message.encode_to_vec()), ..self }
    }

    /// Adds the `table` format. Without it, `table` falls back to plain text.
    pub fn table(self, titles: &'static [&'static str], rows: Vec<Vec<String>>) -> Self {
        Self { table: Some((titles, rows)), ..self }
    }

    /// Returns the text, JSON and fields, for embedding in other output such as a transaction's.
    pub fn parts(self) -> (Vec<u8>, Value, Fields) {
        (self.simple, self.message, self.fields)
    }

    /// Prints the output, or fails if the format is not available.
    pub fn print(&self, format: Format, out: &mut (dyn Write + Send)) -> Result<(), Error> {
        match format {
            Format::Simple => out.write_all(&self.simple)?,
            Format::Json => writeln!(out, "{}", self.message)?,
            Format::Fields => out.write_all(self.fields.text().as_bytes())?,
            Format::Protobuf => out.write_all(self.protobuf.as_ref().ok_or(Error::Format("protobuf"))?)?,
            Format::Table => match &self.table {
                None => out.write_all(&self.simple)?,
                Some((titles, rows)) => {
                    out.write_all(crate::Table::with_rows(titles, rows.clone()).bordered().as_bytes())?
                }
            },
        }
        Ok(())
    }
}

/// Adds the fields of `optional` to `message`, except those that are null, false, zero, or an empty string or
/// list. This matches the `omitempty` fields of etcd's messages.
pub fn with_optional(mut message: Value, optional: Value) -> Value {
    let empty = [Value::Null, json!(false), json!(0), json!(""), json!([])];
    if let (Value::Object(fields), Value::Object(optional)) = (&mut message, optional) {
        fields.extend(optional.into_iter().filter(|(_, value)| !empty.contains(value)));
    }
    message
}

/// Builds the JSON form of a response from its header and its [optional fields](with_optional).
pub fn response_json(head: Option<&pb::ResponseHeader>, optional: Value) -> Value {
    with_optional(json!({ "header": header(head) }), optional)
}

/// Encodes bytes as a base64 JSON string.
pub fn base64(bytes: &[u8]) -> Value {
    STANDARD.encode(bytes).into()
}

/// Converts a response header to JSON, omitting fields that are zero.
pub fn header(header: Option<&pb::ResponseHeader>) -> Value {
    let pb::ResponseHeader { cluster_id, member_id, revision, raft_term } =
        header.copied().unwrap_or_default();
    let fields = json!({
        "cluster_id": cluster_id, "member_id": member_id, "revision": revision, "raft_term": raft_term,
    });
    with_optional(json!({}), fields)
}

/// Converts a key-value pair to JSON, omitting fields that are zero.
pub fn key_value(kv: &mvccpb::KeyValue) -> Value {
    let optional = json!({
        "create_revision": kv.create_revision,
        "mod_revision": kv.mod_revision,
        "version": kv.version,
        "lease": kv.lease,
        "value": base64(&kv.value),
    });
    with_optional(json!({ "key": base64(&kv.key) }), optional)
}

/// A number of bytes as etcdctl prints it: 20 kB, 1.6 MB.
pub fn size(bytes: i64) -> String {
    const UNITS: [&str; 5] = ["B", "kB", "MB", "GB", "TB"];
    let mut value = bytes as f64;
    let mut unit = 0;
    while value >= 1000.0 && unit + 1 < UNITS.len() {
        value /= 1000.0;
        unit += 1;
    }
    match value < 10.0 && unit > 0 {
        true => format!("{value:.1} {}", UNITS[unit]),
        false => format!("{value:.0} {}", UNITS[unit]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn printed(format: Format) -> String {
        let rows =
            vec![vec!["8e9e".to_owned(), "started".to_owned()], vec!["1".to_owned(), "unstarted".to_owned()]];
        let head = pb::ResponseHeader { revision: 3, ..Default::default() };
        let message =
            json!({ "header": { "revision": 3 }, "members": [{ "name": "a", "is_learner": true }] });
        let rendered = Output::new("8e9e, started\n", message, Fields::of(Some(&head), false))
            .with_protobuf(&pb::MemberListResponse { header: Some(head), members: Vec::new() })
            .table(&["ID", "STATUS"], rows);
        let mut out = Vec::new();
        rendered.print(format, &mut out).unwrap();
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn output_has_five_formats() {
        assert_eq!(printed(Format::Simple), "8e9e, started\n");
        assert_eq!(
            printed(Format::Json),
            "{\"header\":{\"revision\":3},\"members\":[{\"is_learner\":true,\"name\":\"a\"}]}\n"
        );
        assert_eq!(
            printed(Format::Fields),
            "\"ClusterID\" : 0\n\"MemberID\" : 0\n\"Revision\" : 3\n\"RaftTerm\" : 0\n"
        );
        assert_eq!(printed(Format::Protobuf), "\n\u{2}\u{18}\u{3}");
        let table = "\
+------+-----------+
|  ID  |  STATUS   |
+------+-----------+
| 8e9e |   started |
|    1 | unstarted |
+------+-----------+
";
        assert_eq!(printed(Format::Table), table);
        let none = Output::new("", json!({}), Fields::none(false));
        let error = none.print(Format::Protobuf, &mut Vec::new()).unwrap_err();
        assert_eq!(
            (error.exit_code(), error.to_string().starts_with("protobuf is not supported")),
            (4, true)
        );
    }

    #[test]
    fn sizes_are_short() {
        let sizes =
            [(0, "0 B"), (999, "999 B"), (20_480, "20 kB"), (1_638_400, "1.6 MB"), (25_000_000_000, "25 GB")];
        for (bytes, expected) in sizes {
            assert_eq!(size(bytes), expected);
        }
    }
}
