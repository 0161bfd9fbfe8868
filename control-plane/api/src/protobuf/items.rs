//! Encodes list items by reusing the output for the previous item.
//!
//! Adjacent list items are usually pods of the same workload and differ in only a few values. The writer
//! keeps the previous item's JSON, its encoding, and the lengths of its members in both. A member is a field
//! of an object or an item of a list. A run of members with unchanged JSON is copied in one step. For a
//! changed member, this module recurses into objects and lists of objects, and passes all other values to the
//! [`Encoder`]. The output is identical to encoding each item separately.

use serde::de::{DeserializeSeed as _, IgnoredAny};

use super::encode::{EncodeError, Encoder, ITEMS, METADATA, OBJECT_META, Value, field_value, value};
use super::wire::Writer;
use crate::scan;
use crate::schema::{Field, Shape, Table, TypeId};

/// Maximum recursion depth: enough to reach a container in a Deployment's pod template.
const DEPTH_MAX: usize = 6;
/// Maximum size of an item that is retained for comparison, which bounds a writer's memory.
const RETAINED_BYTES_MAX: usize = 64 * 1024;

/// Writes the items of one list.
pub struct ItemWriter<'a> {
    encoder: &'a Encoder,
    /// The previous item's JSON, after its opening brace.
    json: Vec<u8>,
    encoded: Vec<u8>,
    members: Vec<Member>,
}

impl<'a> ItemWriter<'a> {
    /// Creates a writer without a previous item.
    pub fn new(encoder: &'a Encoder) -> Self {
        Self { encoder, json: Vec::new(), encoded: Vec::new(), members: Vec::new() }
    }

    /// Produces the same output as [`Encoder::item`]. `json` must be valid, because raw JSON fields are
    /// copied without validation.
    pub fn item(&mut self, out: &mut Writer, json: &[u8]) -> Result<(), EncodeError> {
        let start = out.len();
        if self.compact_item(out, json).is_some() {
            return Ok(());
        }
        out.truncate(start);
        self.encoder.item(out, json)
    }

    /// Returns `None` if the input is not compact JSON or contains an unknown field.
    fn compact_item(&mut self, out: &mut Writer, json: &[u8]) -> Option<()> {
        let (table, text, item) = (Table::builtin(), std::str::from_utf8(json).ok()?, out.begin(ITEMS));
        let (ty, text, metadata) = match self.encoder.whole_type() {
            Some(ty) => (ty, text, None),
            None => (table.by_name(OBJECT_META)?, scan::seek_metadata(text)?, Some(out.begin(METADATA))),
        };
        let (text, start) = (text.strip_prefix('{')?, out.len());
        let is_retained = text.len() <= RETAINED_BYTES_MAX;
        let previous = Previous { members: &self.members, json: &self.json, encoded: &self.encoded };
        let mut pass = Pass { table, out, members: Vec::with_capacity(self.members.len()) };
        let rest =
            pass.members(text, Parent::Object(ty), previous, if is_retained { DEPTH_MAX } else { 0 })?;
        if is_retained {
            self.members = pass.members;
            json[json.len() - text.len()..json.len() - rest.len()].clone_into(&mut self.json);
            out.since(start).clone_into(&mut self.encoded);
        }
        for open in metadata.into_iter().chain([item]) {
            out.end(open);
        }
        Some(())
    }
}

/// The extent of a field or list item. In a slice of members, each is followed by its descendants.
#[derive(Clone, Copy, Default)]
struct Member {
    /// `None` for a list item.
    field: Option<&'static Field>,
    /// Includes the key and the following delimiter, so that `1` does not match the start of `12`.
    json_bytes: u32,
    encoded_bytes: u32,
    /// The part of `encoded_bytes` that belongs to the children, which come last.
    children_bytes: u32,
    descendants: u32,
}

/// The remaining members of one object or list in the previous item.
#[derive(Clone, Copy, Default)]
struct Previous<'p> {
    members: &'p [Member],
    json: &'p [u8],
    encoded: &'p [u8],
}

impl Previous<'_> {
    /// Removes the leading members that `text` repeats, and returns them.
    fn take_unchanged(&mut self, text: &str) -> Self {
        let (start, changed) = (*self, self.json.len() - scan::common_prefix(self.json, text.as_bytes()));
        while self.members.first().is_some_and(|first| self.json.len() - first.json_bytes as usize >= changed)
        {
            self.skip();
        }
        Self {
            members: &start.members[..start.members.len() - self.members.len()],
            json: &start.json[..start.json.len() - self.json.len()],
            encoded: &start.encoded[..start.encoded.len() - self.encoded.len()],
        }
    }

    /// Advances past `field`, or past the next list item, and returns its children.
    fn take_children(&mut self, field: Option<&'static Field>) -> Option<Self> {
        let mut rest = *self;
        while rest.members.first()?.field.map(std::ptr::from_ref) != field.map(std::ptr::from_ref) {
            rest.skip();
        }
        let (member, opening) =
            (rest.members[0], field.map_or(0, |field| field.name.len() + "\"\":".len()) + 1);
        *self = rest;
        self.skip();
        Some(Self {
            members: &rest.members[1..=member.descendants as usize],
            json: &rest.json[opening..member.json_bytes as usize],
            encoded: &rest.encoded[(member.encoded_bytes - member.children_bytes) as usize..],
        })
    }

    fn skip(&mut self) {
        let member = self.members[0];
        self.members = &self.members[1 + member.descendants as usize..];
        self.json = &self.json[member.json_bytes as usize..];
        self.encoded = &self.encoded[member.encoded_bytes as usize..];
    }
}

/// The value that members belong to.
#[derive(Clone, Copy)]
enum Parent {
    Object(TypeId),
    List { number: u32, item: TypeId },
}

/// Encodes one item and records its members.
struct Pass<'a> {
    table: &'static Table,
    out: &'a mut Writer,
    members: Vec<Member>,
}

impl Pass<'_> {
    /// Encodes the members at the start of `text`, recursing at most `levels` times. Returns the text after
    /// the closing delimiter.
    fn members<'t>(
        &mut self,
        mut text: &'t str,
        parent: Parent,
        mut previous: Previous<'_>,
        levels: usize,
    ) -> Option<&'t str> {
        let closing = if matches!(parent, Parent::Object(_)) { b'}' } else { b']' };
        if text.as_bytes().first() == Some(&closing) {
            return text.get(1..);
        }
        loop {
            let unchanged = previous.take_unchanged(text);
            self.out.append(unchanged.encoded);
            self.members.extend_from_slice(unchanged.members);
            text = text.get(unchanged.json.len()..)?;
            if unchanged.json.last() == Some(&closing) {
                return Some(text);
            }
            let rest = self.member(text, parent, &mut previous, levels)?;
            text = rest.get(1..)?;
            if !rest.starts_with(',') {
                return (rest.as_bytes()[0] == closing).then_some(text);
            }
        }
    }

    /// Encodes the member at the start of `text`. Returns the text from the following delimiter.
    fn member<'t>(
        &mut self,
        text: &'t str,
        parent: Parent,
        previous: &mut Previous<'_>,
        levels: usize,
    ) -> Option<&'t str> {
        let (table, at, start, item_path) = (self.table, self.members.len(), self.out.len(), &mut [0]);
        let (field, json, to) = match parent {
            Parent::Object(ty) => {
                let (key, json) = scan::split_key(text)?;
                let expected = previous.members.first().and_then(|member| member.field);
                let field = expected.filter(|field| field.name == key).or_else(|| table.field(ty, key))?;
                (Some(field), json, field_value(self.out, field))
            }
            Parent::List { number, item } => {
                item_path[0] = number;
                (None, text, value(self.out, item_path, item))
            }
        };
        let children = previous.take_children(field).unwrap_or_default();
        self.members.push(Member::default());
        let is_object = |ty: TypeId| matches!(table.get(ty).shape, Shape::Object { .. });
        let descends = levels > 0 && !to.is_message;
        let (rest, children_bytes) = match (&table.get(to.ty).shape, to.path) {
            (Shape::Object { .. }, &[number]) if descends && json.starts_with('{') => {
                let (ty, open) = (to.ty, self.out.begin(number));
                let content = self.out.len();
                let rest = self.members(&json[1..], Parent::Object(ty), children, levels - 1)?;
                let children_bytes = self.out.len() - content;
                self.out.end(open);
                (rest, children_bytes)
            }
            (&Shape::List { item, .. }, &[number])
                if descends && is_object(item) && json.starts_with('[') =>
            {
                let rest = self.members(&json[1..], Parent::List { number, item }, children, levels - 1)?;
                (rest, self.out.len() - start)
            }
            _ => (leaf(json, to)?, 0),
        };
        // Only the members of retained items are read again, and their lengths fit.
        self.members[at] = Member {
            field,
            json_bytes: (text.len() - rest.len() + 1) as u32,
            encoded_bytes: (self.out.len() - start) as u32,
            children_bytes: children_bytes as u32,
            descendants: (self.members.len() - at - 1) as u32,
        };
        Some(rest)
    }
}

/// Encodes the value at the start of `text` and returns the remainder.
fn leaf<'t>(text: &'t str, to: Value<'_>) -> Option<&'t str> {
    if to.path.is_empty() {
        return scan::skip(text);
    }
    if let &[number] = to.path
        && to.is_raw()
        && text.starts_with('{')
    {
        let rest = scan::skip(text)?;
        to.out.message(number, |out| out.bytes(1, &text.as_bytes()[..text.len() - rest.len()]));
        return Some(rest);
    }
    let mut parser = crate::json::trusted::Deserializer::from_str(text);
    to.deserialize(&mut parser).ok()?;
    text.get(parser.into_iter::<IgnoredAny>().byte_offset()..)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::GroupVersionKind;

    fn pods() -> Encoder {
        Encoder::new(&GroupVersionKind::new("", "v1", "Pod")).unwrap()
    }

    fn pod(number: usize) -> serde_json::Value {
        let variables: Vec<_> = (0..number % 40).map(|at| json!({"name": format!("V{at}")})).collect();
        let mut pod = json!({"apiVersion": "v1", "kind": "Pod",
            "metadata": {"name": format!("p\"{}", number / 2), "generation": 10_i64.pow(number as u32 % 3),
                "labels": {"a": "b"}, "managedFields": [{"fieldsV1": {"f:spec": {}}, "time": "2026-01-02T03:04:05Z"}]},
            "spec": {"hostPID": number.is_multiple_of(5), "securityContext": {}, "tolerations": [], "affinity": null,
                "volumes": [{"name": "v", "hostPath": {"path": format!("/{}", number / 3)}}],
                "containers": [{"name": "c", "args": ["x"], "env": variables, "resources": {"limits": {"cpu": "1"}},
                    "livenessProbe": {"tcpSocket": {"port": number / 4}}}]}});
        if number % 3 == 1 {
            pod["spec"]["hostname"] = "h".into();
            pod["status"] = json!({"podIP": "10.0.0.1", "podIPs": [{"ip": "10.0.0.1"}]});
        }
        pod
    }

    #[test]
    fn items_are_the_same_bytes_as_when_each_is_written_alone() {
        assert_same_bytes(pods());
    }

    #[test]
    fn metadata_items_are_the_same_bytes_as_when_each_is_written_alone() {
        assert_same_bytes(Encoder::partial("v1"));
    }

    fn assert_same_bytes(encoder: Encoder) {
        let (mut writer, mut together, mut alone) =
            (ItemWriter::new(&encoder), Writer::default(), Writer::default());
        for number in 0..100 {
            let text = match number % 10 {
                7 => format!("{:#}", pod(number)),
                8 => pod(number).to_string().replace("hostPID", "unknown"),
                9 => pod(number).to_string().replace("\"generation\":", "\"generation\": "),
                _ => pod(number).to_string(),
            };
            writer.item(&mut together, text.as_bytes()).unwrap();
            encoder.item(&mut alone, text.as_bytes()).unwrap();
        }
        assert_eq!(together.finish(), alone.finish());
        assert!(writer.item(&mut Writer::default(), br#"{"metadata":{"name":"a""#).is_err());
    }

    #[test]
    fn a_value_that_repeats_is_copied() {
        let encoder = pods();
        let (mut writer, mut out) = (ItemWriter::new(&encoder), Writer::default());
        let text = |name: &str| json!({"spec": {"hostname": name, "nodeName": "first"}}).to_string();
        writer.item(&mut Writer::default(), text("a").as_bytes()).unwrap();
        *writer.encoded.last_mut().unwrap() = b'!';
        writer.item(&mut out, text("longer").as_bytes()).unwrap();
        assert!(out.finish().ends_with(b"firs!"));
    }

    #[test]
    fn a_large_item_is_not_retained() {
        let encoder = pods();
        let (mut writer, mut together, mut alone) =
            (ItemWriter::new(&encoder), Writer::default(), Writer::default());
        for length in [1, RETAINED_BYTES_MAX, 1] {
            let text = json!({"spec": {"hostname": "h".repeat(length)}}).to_string();
            writer.item(&mut together, text.as_bytes()).unwrap();
            encoder.item(&mut alone, text.as_bytes()).unwrap();
            assert!(writer.json.len() < 100);
        }
        assert_eq!(together.finish(), alone.finish());
    }
}
