//! Transcodes JSON text to protobuf in one pass. Objects are stored as text, and building a tree for each
//! item of a large list would be too expensive.

use std::fmt;

use base64::Engine as _;
use serde::de::{
    Deserialize, DeserializeSeed, Deserializer, Error as _, IgnoredAny, MapAccess, SeqAccess, Visitor,
};
use serde_json::value::RawValue;

use super::MAGIC;
use super::special::write_time;
use super::wire::Writer;
use crate::GroupVersionKind;
use crate::schema::{Field, Format, JSON_SCHEMA, Shape, Table, TypeId, Union};

pub(super) const OBJECT_META: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta";
const LIST_META: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.ListMeta";

/// Field number of `metadata` in every kind.
pub(super) const METADATA: u32 = 1;
/// Field number of `items` in every list.
pub(super) const ITEMS: u32 = 2;

/// An error encoding an object as protobuf.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EncodeError {
    /// The kind has no protobuf encoding. Custom resources and unknown kinds lack field numbers.
    #[error("{0} has no protobuf form")]
    NoForm(GroupVersionKind),
    /// The input is invalid JSON or is nested too deeply.
    #[error("{0}")]
    Json(String),
}

impl From<serde_json::Error> for EncodeError {
    fn from(error: serde_json::Error) -> Self {
        Self::Json(error.to_string())
    }
}

/// Encodes objects of one kind.
#[derive(Clone, Debug)]
pub struct Encoder {
    api_version: String,
    kind: String,
    of: Content,
}

/// The part of an object to encode.
#[derive(Clone, Copy, Debug)]
enum Content {
    /// The whole object.
    Type(TypeId),
    /// Only the metadata, for any kind.
    Metadata,
}

impl Encoder {
    /// Creates an encoder for a built-in kind. Fails for other kinds.
    pub fn new(gvk: &GroupVersionKind) -> Result<Self, EncodeError> {
        let ty = Table::builtin().kind(gvk).ok_or_else(|| EncodeError::NoForm(gvk.clone()))?;
        Ok(Self { api_version: gvk.api_version(), kind: gvk.kind.clone(), of: Content::Type(ty) })
    }

    /// Creates a `PartialObjectMetadata` encoder for any kind. `meta_version` is the `meta.k8s.io` API
    /// version.
    pub fn partial(meta_version: &str) -> Self {
        let api_version = format!("meta.k8s.io/{meta_version}");
        Self { api_version, kind: "PartialObjectMetadata".into(), of: Content::Metadata }
    }

    /// Encodes an object as a complete body. The object must have passed [`check`](crate::schema::check),
    /// because values of the wrong type are omitted.
    pub fn body(&self, json: &[u8]) -> Result<Vec<u8>, EncodeError> {
        let mut out = Writer::starting_with(MAGIC);
        type_of_body(&mut out, &self.api_version, &self.kind);
        let raw = out.begin(2);
        self.fields(&mut out, json)?;
        out.end(raw);
        out.bytes(3, b"");
        out.bytes(4, b"");
        Ok(out.finish())
    }

    /// Encodes an object as a list item.
    pub fn item(&self, out: &mut Writer, json: &[u8]) -> Result<(), EncodeError> {
        let item = out.begin(ITEMS);
        self.fields(out, json)?;
        out.end(item);
        Ok(())
    }

    /// The object type, or `None` if only metadata is encoded.
    pub(super) fn whole_type(&self) -> Option<TypeId> {
        match self.of {
            Content::Type(ty) => Some(ty),
            Content::Metadata => None,
        }
    }

    fn fields(&self, out: &mut Writer, json: &[u8]) -> Result<(), EncodeError> {
        // Validate UTF-8 once instead of for every string.
        let text = std::str::from_utf8(json).map_err(|error| EncodeError::Json(error.to_string()))?;
        let mut text = crate::json::trusted::Deserializer::from_str(text);
        match self.of {
            Content::Type(ty) => Message { out, ty }.deserialize(&mut text)?,
            Content::Metadata => OnlyMetadata(out).deserialize(&mut text)?,
        }
        Ok(())
    }
}

/// Returns the prefix and suffix of a list body whose encoded items total `items_bytes`.
pub fn list_envelope(
    api_version: &str,
    kind: &str,
    metadata: &serde_json::Value,
    items_bytes: usize,
) -> Result<(Vec<u8>, &'static [u8]), EncodeError> {
    let mut head = Writer::default();
    let ty = Table::builtin().by_name(LIST_META).expect("the built-in table defines ListMeta");
    value(&mut head, &[METADATA], ty).deserialize(metadata)?;
    let mut out = Writer::starting_with(MAGIC);
    type_of_body(&mut out, api_version, kind);
    out.length_prefix(2, head.len() + items_bytes);
    let mut out = out.finish();
    out.extend_from_slice(&head.finish());
    // Fields 3 and 4: empty content encoding and content type.
    Ok((out, &[0x1a, 0, 0x22, 0]))
}

/// Encodes a watch frame: a four-byte length, then a `WatchEvent` (field 1: type, field 2: object body).
/// Frames have no magic prefix, since the stream's format is already known.
pub fn watch_event(kind: &str, body: &[u8]) -> Vec<u8> {
    let mut event = Writer::starting_with(&[0; 4]);
    event.bytes(1, kind.as_bytes());
    event.message(2, |raw| raw.bytes(1, body));
    let mut event = event.finish();
    // Objects are bounded to a few MiB, so the length fits.
    let length = u32::try_from(event.len() - 4).unwrap_or(u32::MAX);
    event[..4].copy_from_slice(&length.to_be_bytes());
    event
}

fn type_of_body(out: &mut Writer, api_version: &str, kind: &str) {
    out.message(1, |meta| {
        meta.bytes(1, api_version.as_bytes());
        meta.bytes(2, kind.as_bytes());
    });
}

pub(super) fn value<'a>(out: &'a mut Writer, path: &'a [u32], ty: TypeId) -> Value<'a> {
    Value { out, path, ty, is_message: false }
}

pub(super) fn field_value<'a>(out: &'a mut Writer, field: &'a Field) -> Value<'a> {
    // A named Go list type may be wrapped in its own message.
    Value { out, path: &field.proto, ty: field.ty, is_message: field.go.named == "v1.Verbs" }
}

/// Writes the fields of an object.
struct Message<'a> {
    out: &'a mut Writer,
    ty: TypeId,
}

impl<'de> DeserializeSeed<'de> for Message<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_map(self)
    }
}

impl<'de> Visitor<'de> for Message<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        let mut next = 0;
        while let Some(field) = map.next_key_seed(FieldOf { ty: self.ty, next: &mut next })? {
            match field.filter(|field| !field.proto.is_empty()) {
                Some(field) => map.next_value_seed(field_value(&mut *self.out, field))?,
                None => _ = map.next_value::<IgnoredAny>()?,
            }
        }
        Ok(())
    }
}

/// Resolves a JSON key to its schema field.
struct FieldOf<'a> {
    ty: TypeId,
    /// Index at which to start searching for the next field. Stored objects list their keys in schema order,
    /// so the search resumes after the previously found field.
    next: &'a mut usize,
}

impl<'de> DeserializeSeed<'de> for FieldOf<'_> {
    type Value = Option<&'static Field>;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        deserializer.deserialize_str(self)
    }
}

impl Visitor<'_> for FieldOf<'_> {
    type Value = Option<&'static Field>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the name of a field")
    }

    fn visit_str<E>(self, name: &str) -> Result<Self::Value, E> {
        let Shape::Object { fields, .. } = &Table::builtin().get(self.ty).shape else { return Ok(None) };
        let mut ahead = fields.iter().enumerate().skip(*self.next);
        let found = match ahead.find(|(_, field)| field.name.as_str() >= name) {
            Some((at, field)) if field.name == name => Some(at),
            _ => fields.binary_search_by(|field| field.name.as_str().cmp(name)).ok(),
        };
        Ok(found.map(|at| {
            *self.next = at + 1;
            &fields[at]
        }))
    }
}

/// Writes the metadata of an object and nothing else.
struct OnlyMetadata<'a>(&'a mut Writer);

impl<'de> DeserializeSeed<'de> for OnlyMetadata<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_map(self)
    }
}

impl<'de> Visitor<'de> for OnlyMetadata<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        let ty = Table::builtin().by_name(OBJECT_META).expect("the built-in table defines ObjectMeta");
        while let Some(key) = map.next_key::<TopLevelKey>()? {
            match key {
                TopLevelKey::Metadata => map.next_value_seed(value(&mut *self.0, &[METADATA], ty))?,
                TopLevelKey::Other => _ = map.next_value::<IgnoredAny>()?,
            }
        }
        Ok(())
    }
}

#[derive(serde::Deserialize)]
#[serde(field_identifier, rename_all = "lowercase")]
enum TopLevelKey {
    Metadata,
    #[serde(other)]
    Other,
}

/// Writes the key of a map entry.
struct Key<'a>(&'a mut Writer);

impl<'de> DeserializeSeed<'de> for Key<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_str(self)
    }
}

impl Visitor<'_> for Key<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a key")
    }

    fn visit_str<E>(self, key: &str) -> Result<(), E> {
        self.0.bytes(1, key.as_bytes());
        Ok(())
    }
}

/// Writes one value as a protobuf field. Nulls are omitted.
pub(super) struct Value<'a> {
    pub(super) out: &'a mut Writer,
    /// The field number, preceded by the numbers of enclosing messages that JSON inlines.
    pub(super) path: &'a [u32],
    pub(super) ty: TypeId,
    /// Whether a list is wrapped in its own message.
    pub(super) is_message: bool,
}

impl Value<'_> {
    fn number(&self) -> u32 {
        self.path[0]
    }

    fn shape(&self) -> &'static Shape {
        &Table::builtin().get(self.ty).shape
    }

    fn union(&self) -> Option<Union> {
        match self.shape() {
            Shape::Any => Union::of(&Table::builtin().get(self.ty).name),
            _ => None,
        }
    }

    /// Whether the value is encoded as its JSON text.
    pub(super) fn is_raw(&self) -> bool {
        matches!(self.shape(), Shape::Any) && self.union().is_none()
    }

    /// Encodes a JSON integer according to the field's type.
    fn integer(self, value: i64) {
        match self.shape() {
            Shape::Integer { .. } => self.out.integer(self.number(), value as u64),
            Shape::Number => self.out.double(self.number(), value as f64),
            Shape::Quantity => self.quantity(&value.to_string()),
            Shape::IntOrString => self.out.message(self.path[0], |out| {
                out.integer(1, 0);
                out.integer(2, value as u64);
                out.bytes(3, b"");
            }),
            _ => {}
        }
    }

    fn quantity(self, text: &str) {
        self.out.message(self.path[0], |out| out.bytes(1, text.as_bytes()));
    }
}

impl<'de> DeserializeSeed<'de> for Value<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        if let [around, path @ ..] = self.path
            && !path.is_empty()
        {
            // An embedded struct is written as several messages with the same field number, which decoders
            // merge.
            let open = self.out.begin(*around);
            let inner = Value { out: &mut *self.out, path, ty: self.ty, is_message: self.is_message };
            inner.deserialize(deserializer)?;
            self.out.end_unless_empty(open);
            return Ok(());
        }
        if self.is_raw() {
            let raw = <&RawValue>::deserialize(deserializer)?;
            if raw.get() != "null" {
                self.out.message(self.number(), |out| out.bytes(1, raw.get().as_bytes()));
            }
            return Ok(());
        }
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Value<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any JSON value")
    }

    fn visit_unit<E>(self) -> Result<(), E> {
        Ok(())
    }

    fn visit_bool<E>(self, value: bool) -> Result<(), E> {
        if matches!(self.shape(), Shape::Boolean) {
            self.out.integer(self.number(), u64::from(value));
        } else if self.union() == Some(Union::Bool) {
            self.out.message(self.path[0], |out| out.integer(1, u64::from(value)));
        }
        Ok(())
    }

    fn visit_i64<E>(self, value: i64) -> Result<(), E> {
        self.integer(value);
        Ok(())
    }

    fn visit_u64<E: serde::de::Error>(self, value: u64) -> Result<(), E> {
        if matches!(self.shape(), Shape::Number) {
            return self.visit_f64(value as f64);
        }
        self.integer(i64::try_from(value).map_err(|_| E::custom("number out of range"))?);
        Ok(())
    }

    fn visit_f64<E>(self, value: f64) -> Result<(), E> {
        match self.shape() {
            Shape::Number => self.out.double(self.number(), value),
            Shape::Quantity => self.quantity(&value.to_string()),
            _ => {}
        }
        Ok(())
    }

    fn visit_str<E>(self, text: &str) -> Result<(), E> {
        let number = self.number();
        match self.shape() {
            Shape::String { format: Some(Format::Time | Format::MicroTime), .. } => {
                self.out.message(number, |out| write_time(out, text));
            }
            // A string can have the `Object` shape, because the items of a `JSONSchemaPropsOrStringArray` are
            // typed as schemas even when they are property names.
            Shape::String { .. } | Shape::Object { .. } => self.out.bytes(number, text.as_bytes()),
            Shape::Bytes => {
                let bytes = base64::engine::general_purpose::STANDARD.decode(text).unwrap_or_default();
                self.out.bytes(number, &bytes);
            }
            Shape::Quantity => self.quantity(text),
            Shape::IntOrString => self.out.message(number, |out| {
                out.integer(1, 1);
                out.integer(2, 0);
                out.bytes(3, text.as_bytes());
            }),
            _ => {}
        }
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        let out = self.out;
        let (item, number, around) = match &Table::builtin().get(self.ty).shape {
            Shape::List { item, .. } if self.is_message => (*item, 1, Some(out.begin(self.path[0]))),
            Shape::List { item, .. } => (*item, self.path[0], None),
            // The array form of a schema union: a list of schemas or names.
            Shape::Any => {
                let schema = Table::builtin().by_name(JSON_SCHEMA);
                let schema =
                    schema.ok_or_else(|| A::Error::custom("JSONSchemaProps is not in the schema table"))?;
                (schema, 2, Some(out.begin(self.path[0])))
            }
            _ => return Err(A::Error::custom("unexpected list")),
        };
        while items.next_element_seed(value(&mut *out, &[number], item))?.is_some() {}
        if let Some(around) = around {
            out.end(around);
        }
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        if matches!(self.shape(), Shape::Number | Shape::Quantity)
            && let Some(key) = map.next_key::<String>()?
            && let Some(number) = crate::json::number_in(&key, &mut map)?
        {
            return self.visit_f64(number);
        }
        let (union, out, number) = (self.union(), self.out, self.path[0]);
        match &Table::builtin().get(self.ty).shape {
            Shape::Object { .. } => {
                let open = out.begin(number);
                Message { out: &mut *out, ty: self.ty }.visit_map(map)?;
                out.end(open);
            }
            Shape::Map { value: of, .. } => loop {
                let open = out.begin(number);
                if map.next_key_seed(Key(&mut *out))?.is_none() {
                    out.end_unless_empty(open);
                    break;
                }
                map.next_value_seed(Value { out: &mut *out, path: &[2], ty: *of, is_message: true })?;
                out.end(open);
            },
            Shape::Any => {
                let schema = Table::builtin().by_name(JSON_SCHEMA);
                let schema =
                    schema.ok_or_else(|| A::Error::custom("JSONSchemaProps is not in the schema table"))?;
                let open = out.begin(number);
                if union == Some(Union::Bool) {
                    out.integer(1, 1);
                }
                let inner = out.begin(if union == Some(Union::Bool) { 2 } else { 1 });
                Message { out: &mut *out, ty: schema }.visit_map(map)?;
                out.end(inner);
                out.end(open);
            }
            _ => return Err(A::Error::custom("unexpected object")),
        }
        Ok(())
    }
}
