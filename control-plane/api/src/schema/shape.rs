//! Type and field definitions in the schema table.

use serde_json::Value;

use super::table::{Doc, TypeId};

/// A named type (an object of the API) or an anonymous one (a list, a map, a scalar).
#[derive(Clone, Debug)]
pub struct Type {
    /// The full name, such as `io.k8s.api.core.v1.PodSpec`. Empty for anonymous types.
    pub name: String,
    /// The description, resolved with [`Table::doc`](super::Table::doc).
    pub doc: Doc,
    /// The type's structure.
    pub shape: Shape,
    /// How a null is handled as a map value or list item. Struct fields have their own setting.
    pub null_element: NullElement,
}

/// How a null map value or list item in a custom resource is handled.
#[derive(Clone, Debug, Default, PartialEq)]
pub enum NullElement {
    /// The null is kept, because the schema is `nullable`.
    #[default]
    Kept,
    /// The null is removed from a map. In a list, it is kept and fails validation.
    Pruned,
    /// The null is replaced by this default.
    Defaulted(Value),
}

impl Type {
    /// The last segment of the name, such as `PodSpec`.
    pub fn short_name(&self) -> &str {
        self.name.rsplit('.').next().unwrap_or("")
    }

    /// Whether this is an upstream Go type, so that Go's rules for nulls and zero values apply.
    pub fn is_native(&self) -> bool {
        self.name.starts_with("io.k8s.")
    }

    /// The name used in Go error messages, such as `v1.PodSpec`.
    pub fn go_name(&self) -> &str {
        match self.name.rmatch_indices('.').nth(1) {
            Some((at, _)) => &self.name[at + 1..],
            None => &self.name,
        }
    }
}

/// The structure of a type.
#[derive(Clone, Debug, PartialEq)]
pub enum Shape {
    /// A struct.
    Object {
        /// Sorted by name.
        fields: Vec<Field>,
        /// Whether unknown fields are preserved (`x-kubernetes-preserve-unknown-fields`).
        preserve_unknown: bool,
        /// Whether server-side apply replaces the object as a whole.
        atomic: bool,
    },
    /// A map with string keys.
    Map {
        /// Type of the values.
        value: TypeId,
        /// Whether server-side apply replaces the map as a whole.
        atomic: bool,
    },
    /// A list.
    List {
        /// Type of the items.
        item: TypeId,
        /// How server-side apply identifies items.
        kind: ListKind,
    },
    /// A string.
    String {
        /// The string format, if any.
        format: Option<Format>,
        /// The allowed values, or empty to allow any.
        enum_values: Vec<String>,
    },
    /// An integer.
    Integer {
        /// The width in bits: 32 or 64.
        bits: u8,
    },
    /// A floating-point number.
    Number,
    /// True or false.
    Boolean,
    /// An integer or a string (ports, percentages).
    IntOrString,
    /// A resource quantity, written as a string or a number.
    Quantity,
    /// Base64-encoded bytes.
    Bytes,
    /// Arbitrary JSON, used for `RawExtension`, `FieldsV1`, `JSON` and the `JSONSchemaPropsOr*` types.
    Any,
}

/// String formats that affect decoding or validation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Format {
    /// RFC 3339 with seconds (`metav1.Time`).
    Time,
    /// RFC 3339 with microseconds (`metav1.MicroTime`).
    MicroTime,
    /// Any other named format. Used by custom resources.
    Other(String),
}

/// How server-side apply identifies the items of a list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ListKind {
    /// The list is treated as a single value.
    Atomic,
    /// Scalar items are identified by value.
    Set,
    /// Object items are identified by their key fields.
    Map {
        /// Names of the key fields.
        keys: Vec<String>,
    },
}

/// One field of an object.
#[derive(Clone, Debug, PartialEq)]
pub struct Field {
    /// JSON name.
    pub name: String,
    /// The field's type.
    pub ty: TypeId,
    /// The description, resolved with [`Table::doc`](super::Table::doc).
    pub doc: Doc,
    /// Whether OpenAPI lists the field as required.
    pub required: bool,
    /// Whether null is allowed and preserved (custom resources only).
    pub nullable: bool,
    /// The unconditional default.
    pub default: Option<Value>,
    /// Conditional defaults, which depend on other fields or on where the type is used. The first matching
    /// rule wins and takes precedence over `default`.
    pub rules: Vec<DefaultRule>,
    /// The field's strategic merge patch markers.
    pub patch: PatchStrategy,
    /// The field's Go representation, which determines how zero values are handled.
    pub go: GoField,
    /// The protobuf field number, preceded by those of enclosing embedded structs. Empty if the field is not
    /// encoded.
    pub proto: Vec<u32>,
}

/// A conditional default.
#[derive(Clone, Debug, PartialEq)]
pub struct DefaultRule {
    /// The default value.
    pub value: Value,
    /// The default applies only if the named sibling field's explicit or default value is in the list. The
    /// empty string matches an unset field.
    pub when: Option<(String, Vec<String>)>,
    /// The default applies only if the field's struct is nested directly in this type.
    pub within: Option<TypeId>,
}

/// Strategic-merge-patch markers of a field.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PatchStrategy {
    /// Lists merge instead of being replaced.
    pub merge: bool,
    /// Objects are replaced instead of merged.
    pub replace: bool,
    /// `$retainKeys` is honored.
    pub retain_keys: bool,
    /// The key that identifies list items; `None` for lists of scalars.
    pub merge_key: Option<String>,
}

/// A field's representation in the upstream Go struct.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GoField {
    /// Whether the Go field is a pointer, which distinguishes the zero value from an absent value.
    pub pointer: bool,
    /// Whether the zero value is omitted from JSON (`omitempty`). Structs are never omitted.
    pub omit_empty: bool,
    /// Like `omit_empty`, but also omits a struct whose fields are all zero (`omitzero`).
    pub omit_zero: bool,
    /// The scalar's named Go type, such as `v1.PullPolicy`. Empty for primitive types.
    pub named: String,
}
