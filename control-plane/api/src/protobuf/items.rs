//! Encodes list items by reusing the output for the previous item.
//!
//! Adjacent list items are usually pods of the same workload and differ in only a few values. If a value has
//! the same JSON text as in the previous item, its encoded bytes are copied from that item. Otherwise, this
//! module recurses into objects and lists of objects, and passes all other values to the [`Encoder`]. The
//! output is identical to encoding each item separately.

use serde::de::{Deserialize as _, DeserializeSeed as _, IgnoredAny};

use super::encode::{EncodeError, Encoder, ITEMS, METADATA, OBJECT_META, Value, field_value, value};
use super::wire::Writer;
use crate::schema::{Field, Shape, Table, TypeId};

/// Maximum recursion depth: enough to reach a container in a Deployment's pod template.
const DEPTH_MAX: usize = 6;
/// Maximum number of items per nested list whose encoding is cached separately. Further items share the last
/// cache slot.
const LIST_ITEMS_MAX: usize = 16;
/// Input bytes after which the cache is cleared, to bound its memory.
const INPUT_BYTES_MAX: usize = 4 * 1024 * 1024;

/// Writes the items of one list.
pub struct ItemWriter<'a> {
    encoder: &'a Encoder,
    previous: Previous,
    input_bytes: usize,
}

impl<'a> ItemWriter<'a> {
    /// Creates a writer with an empty cache.
    pub fn new(encoder: &'a Encoder) -> Self {
        Self { encoder, previous: Previous::default(), input_bytes: 0 }
    }

    /// Produces the same output as [`Encoder::item`].
    pub fn item(&mut self, out: &mut Writer, json: &[u8]) -> Result<(), EncodeError> {
        if self.input_bytes > INPUT_BYTES_MAX {
            *self = Self::new(self.encoder);
        }
        self.input_bytes += json.len();
        if let Ok(text) = std::str::from_utf8(json) {
            let (start, item) = (out.len(), out.begin(ITEMS));
            let rest = match self.encoder.whole_type() {
                Some(ty) => self.previous.object(out, text, ty, 0),
                None => self.previous.metadata(out, text),
            };
            if rest.is_some() {
                out.end(item);
                return Ok(());
            }
            out.truncate(start);
        }
        self.encoder.item(out, json)
    }
}

/// The last value seen at one field path, and its encoding.
///
/// Each encoding method consumes one JSON value from the start of its input and returns the remaining input.
/// It returns `None` if the input is not compact JSON or contains an unknown field.
#[derive(Default)]
struct Previous {
    json: String,
    encoded: Vec<u8>,
    fields: Vec<(&'static Field, Previous)>,
    items: Vec<Previous>,
}

impl Previous {
    /// Writes only the metadata of an object, and does not read past it.
    fn metadata<'t>(&mut self, out: &mut Writer, object: &'t str) -> Option<&'t str> {
        let ty = Table::builtin().by_name(OBJECT_META)?;
        self.value(value(out, &[METADATA], ty), crate::scan::seek_metadata(object)?, 0)
    }

    fn value<'t>(&mut self, to: Value<'_>, text: &'t str, depth: usize) -> Option<&'t str> {
        let Value { out, path, ty, is_message } = to;
        if !self.json.is_empty()
            && let Some(rest) = text.strip_prefix(self.json.as_str())
        {
            out.append(&self.encoded);
            return Some(rest);
        }
        let (table, start) = (Table::builtin(), out.len());
        let is_object = |ty: TypeId| matches!(table.get(ty).shape, Shape::Object { .. });
        let descends = depth < DEPTH_MAX && !is_message;
        let rest = match (&table.get(ty).shape, path) {
            (Shape::Object { .. }, &[number]) if descends && text.starts_with('{') => {
                let open = out.begin(number);
                let rest = self.object(out, text, ty, depth + 1)?;
                out.end(open);
                rest
            }
            (Shape::List { item, .. }, &[number])
                if descends && is_object(*item) && text.starts_with('[') =>
            {
                self.list(out, text, number, *item, depth + 1)?
            }
            _ => parse(text, Some(Value { out: &mut *out, path, ty, is_message }))?,
        };
        self.json.clear();
        // Metadata differs for every item, so it is not worth caching.
        let is_unique = depth == 0 && matches!(path, [METADATA]);
        // Do not cache numbers, because a cached `1` would wrongly match the start of `12`.
        if !is_unique && !text.starts_with(|first: char| first == '-' || first.is_ascii_digit()) {
            self.json.push_str(&text[..text.len() - rest.len()]);
            self.encoded.clear();
            self.encoded.extend_from_slice(out.since(start));
        }
        Some(rest)
    }

    fn object<'t>(&mut self, out: &mut Writer, text: &'t str, ty: TypeId, depth: usize) -> Option<&'t str> {
        let mut rest = text.strip_prefix('{')?;
        if let Some(rest) = rest.strip_prefix('}') {
            return Some(rest);
        }
        let mut at = 0;
        loop {
            rest = rest.strip_prefix('"')?;
            at = self.field_index(rest, ty, at)?;
            let (field, previous) = &mut self.fields[at];
            rest = rest.get(field.name.len()..)?.strip_prefix("\":")?;
            rest = match field.proto.is_empty() {
                true => parse(rest, None)?,
                false => previous.value(field_value(out, field), rest, depth)?,
            };
            match rest.strip_prefix(',') {
                Some(next) => (rest, at) = (next, at + 1),
                None => return rest.strip_prefix('}'),
            }
        }
    }

    /// Returns the index in `fields` of the key at the start of `text`, trying `expected` first.
    fn field_index(&mut self, text: &str, ty: TypeId, expected: usize) -> Option<usize> {
        let is_named = |(field, _): &(&Field, Self)| {
            text.as_bytes().get(field.name.len()) == Some(&b'"') && text.starts_with(field.name.as_str())
        };
        if self.fields.get(expected).is_some_and(is_named) {
            return Some(expected);
        }
        if let Some(at) = self.fields.iter().position(is_named) {
            return Some(at);
        }
        let field = Table::builtin().field(ty, text.split_once('"')?.0)?;
        self.fields.insert(expected, (field, Self::default()));
        Some(expected)
    }

    fn list<'t>(
        &mut self,
        out: &mut Writer,
        text: &'t str,
        number: u32,
        item: TypeId,
        depth: usize,
    ) -> Option<&'t str> {
        let mut rest = text.strip_prefix('[')?;
        if let Some(rest) = rest.strip_prefix(']') {
            return Some(rest);
        }
        let mut at = 0;
        loop {
            if at == self.items.len() {
                self.items.push(Self::default());
            }
            rest = self.items[at].value(value(out, &[number], item), rest, depth)?;
            match rest.strip_prefix(',') {
                Some(next) => (rest, at) = (next, (at + 1).min(LIST_ITEMS_MAX - 1)),
                None => return rest.strip_prefix(']'),
            }
        }
    }
}

/// Encodes or skips the value at the start of `text` and returns the remainder.
fn parse<'t>(text: &'t str, to: Option<Value<'_>>) -> Option<&'t str> {
    if text.starts_with(|first: char| first.is_ascii_whitespace()) {
        return None;
    }
    let mut parser = crate::json::trusted::Deserializer::from_str(text);
    match to {
        Some(to) => to.deserialize(&mut parser).ok()?,
        None => _ = IgnoredAny::deserialize(&mut parser).ok()?,
    }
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
        let (ty, mut previous) = (pods().whole_type().unwrap(), Previous::default());
        assert_eq!(previous.object(&mut Writer::default(), &pod(1).to_string(), ty, 0), Some(""));
        let spec = previous.fields.iter_mut().find(|(field, _)| field.name == "spec").unwrap();
        spec.1.encoded = b"copied".to_vec();
        let mut out = Writer::default();
        previous.object(&mut out, &json!({"spec": pod(1)["spec"]}).to_string(), ty, 0).unwrap();
        assert_eq!(out.finish(), b"copied");
    }
}
