//! Sets of field paths and their `fieldsV1` encoding.
//!
//! | element | encoding | meaning |
//! |---|---|---|
//! | `Field` | `f:name` | a field of an object or a key of a map |
//! | `Key` | `k:{"name":"a"}` | an item of a list of type map, by its key fields |
//! | `Item` | `v:"a"` | an item of a list of type set |
//! | `Index` | `i:3` | an item by position (only read, never written) |
//!
//! A field set is a tree of path elements. In `fieldsV1`, a `.` key means that the enclosing path is itself
//! in the set, in addition to its children.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    fmt,
};

use serde::{
    Deserialize, Deserializer, Serialize, Serializer,
    de::{self, DeserializeSeed, IgnoredAny, MapAccess, Visitor},
    ser::SerializeMap as _,
};
use serde_json::{Map, Value};

/// One element of a path. Values are stored as canonical JSON text for ordering and comparison.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Element {
    /// A field or a map key.
    Field(String),
    /// An item in a keyed list, identified by its key fields as a JSON object.
    Key(String),
    /// An item in a set-type list, identified by its value.
    Item(String),
    /// A list item identified by its index.
    Index(usize),
}

impl Element {
    fn parse(text: &str) -> Option<Self> {
        let (kind, rest) = text.split_once(':')?;
        let canonical = |text: &str| {
            crate::json::from_str::<Value>(text).ok().map(|value| crate::json::canonical(&value))
        };
        match kind {
            "f" => Some(Self::Field(rest.to_owned())),
            "k" if is_plain_key(rest) => Some(Self::Key(rest.to_owned())),
            "k" => canonical(rest).map(Self::Key),
            "v" => canonical(rest).map(Self::Item),
            "i" => rest.parse().ok().map(Self::Index),
            _ => None,
        }
    }

    /// Formats the element for a human-readable path: `.name`, `[name="a"]`, `[="a"]`.
    pub fn describe(&self) -> String {
        match self {
            Self::Field(name) => format!(".{name}"),
            Self::Key(key) => {
                let parsed: Map<String, Value> = crate::json::from_str(key).unwrap_or_default();
                let parts: Vec<String> = parsed.iter().map(|(k, v)| format!("{k}={v}")).collect();
                format!("[{}]", parts.join(","))
            }
            Self::Item(value) => format!("[={value}]"),
            Self::Index(at) => format!("[{at}]"),
        }
    }
}

/// Whether `key` has one string field and no escapes, as in `{"name":"a"}`. Such a key is already canonical.
fn is_plain_key(key: &str) -> bool {
    let mut parts = key.as_bytes().split(|byte| *byte == b'"');
    let parts: [_; 6] = std::array::from_fn(|_| parts.next());
    // The keys that `serde_json` reserves contain a dollar sign.
    !key.bytes().any(|byte| matches!(byte, b'\\' | b'$' | 0..=0x1f))
        && matches!(parts, [Some(b"{"), _, Some(b":"), _, Some(b"}"), None])
}

/// Maximum nesting depth of `fieldsV1`. The decoder limits the depth of objects; this limit guards against
/// handcrafted entries.
const DEPTH_MAX: usize = 128;

/// A set of field paths.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Set {
    /// Whether the path to this node is itself a member.
    pub here: bool,
    /// The child sets, by path element.
    pub below: BTreeMap<Element, Set>,
}

impl Set {
    /// Returns a leaf node: its path is a member of the set, and it has no children.
    pub fn leaf() -> Self {
        Self { here: true, below: BTreeMap::new() }
    }

    /// Returns whether the set contains no paths.
    pub fn is_empty(&self) -> bool {
        !self.here && self.below.values().all(Self::is_empty)
    }

    /// Adds the paths of `set` under `element`.
    pub fn insert(&mut self, element: Element, set: Set) {
        if !set.is_empty() {
            self.add_below(element, set);
        }
    }

    fn add_below(&mut self, element: Element, set: Set) {
        match self.below.entry(element) {
            Entry::Vacant(place) => _ = place.insert(set),
            Entry::Occupied(place) => place.into_mut().add(set),
        }
    }

    /// Adds every path of another set.
    pub fn add(&mut self, other: Set) {
        self.here |= other.here;
        if self.below.is_empty() {
            self.below = other.below;
            return;
        }
        for (element, set) in other.below {
            self.add_below(element, set);
        }
    }

    /// Removes every path in `other`.
    pub fn subtract(&mut self, other: &Self) {
        self.here &= !other.here;
        // Iterate over the smaller side, because one large set may be subtracted from many small ones.
        if self.below.len() < other.below.len() {
            self.below.retain(|element, set| {
                let Some(there) = other.below.get(element) else { return true };
                set.subtract(there);
                !set.is_empty()
            });
            return;
        }
        for (element, there) in &other.below {
            let Some(set) = self.below.get_mut(element) else { continue };
            set.subtract(there);
            if set.is_empty() {
                self.below.remove(element);
            }
        }
    }

    /// Returns the paths that are in both sets.
    #[must_use]
    pub fn intersect(&self, other: &Self) -> Self {
        let below = self
            .below
            .iter()
            .filter_map(|(element, set)| {
                let both = set.intersect(other.below.get(element)?);
                (!both.is_empty()).then(|| (element.clone(), both))
            })
            .collect();
        Self { here: self.here && other.here, below }
    }

    /// Returns the paths that are in `self` but not in `other`.
    #[must_use]
    pub fn minus(&self, other: &Self) -> Self {
        let mut rest = self.clone();
        rest.subtract(other);
        rest
    }

    /// Returns the paths that have no other path below them.
    pub(super) fn leaves(&self) -> Self {
        let below = self.below.iter().map(|(element, set)| (element.clone(), set.leaves())).collect();
        Self { here: self.here && self.below.is_empty(), below }
    }

    /// Removes the fields that identify an object, which no manager owns.
    pub fn strip_identity(&mut self) {
        let field = |name: &str| Element::Field(name.to_owned());
        self.below.remove(&field("apiVersion"));
        self.below.remove(&field("kind"));
        if let Some(metadata) = self.below.get_mut(&field("metadata")) {
            for name in IDENTITY {
                metadata.below.remove(&field(name));
            }
            metadata.here = false;
            if metadata.is_empty() {
                self.below.remove(&field("metadata"));
            }
        }
        self.here = false;
    }

    /// Visits all paths in human-readable form, such as `.spec.replicas`, each appended to `prefix`.
    pub(super) fn visit_paths(&self, prefix: &mut String, visit: &mut impl FnMut(&str)) {
        if self.here {
            visit(prefix);
        }
        let length = prefix.len();
        for (element, set) in &self.below {
            prefix.push_str(&element.describe());
            set.visit_paths(prefix, visit);
            prefix.truncate(length);
        }
    }

    /// Encodes the set as `fieldsV1`.
    pub fn write(&self) -> Value {
        serde_json::to_value(self).expect("a set has strings for keys and no values")
    }

    /// Decodes `fieldsV1`, or returns `None` if it is malformed.
    pub fn read(value: &Value) -> Option<Self> {
        crate::json::trusted::from_tree(value).ok()
    }
}

impl Serialize for Element {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Field(name) => serializer.collect_str(&format_args!("f:{name}")),
            Self::Key(key) => serializer.collect_str(&format_args!("k:{key}")),
            Self::Item(value) => serializer.collect_str(&format_args!("v:{value}")),
            Self::Index(at) => serializer.collect_str(&format_args!("i:{at}")),
        }
    }
}

impl Serialize for Set {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        if self.here && !self.below.is_empty() {
            map.serialize_entry(".", &Self::default())?;
        }
        for (element, set) in &self.below {
            map.serialize_entry(element, set)?;
        }
        map.end()
    }
}

impl<'de> Deserialize<'de> for Set {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        SetAt { depth: 0 }.deserialize(deserializer)
    }
}

/// Deserializes a nested set while tracking its depth.
struct SetAt {
    depth: usize,
}

impl<'de> DeserializeSeed<'de> for SetAt {
    type Value = Set;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Set, D::Error> {
        if self.depth > DEPTH_MAX {
            return Err(de::Error::custom("nested too deeply"));
        }
        deserializer.deserialize_map(self)
    }
}

impl<'de> Visitor<'de> for SetAt {
    type Value = Set;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a set of fields")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Set, A::Error> {
        let mut set = Set::default();
        while let Some(key) = map.next_key_seed(Key)? {
            match key {
                Some(element) => {
                    set.below.insert(element, map.next_value_seed(SetAt { depth: self.depth + 1 })?);
                }
                None => {
                    map.next_value::<IgnoredAny>()?;
                    set.here = true;
                }
            }
        }
        set.here |= self.depth > 0 && set.below.is_empty();
        Ok(set)
    }
}

/// Deserializes a `fieldsV1` key into an element, or `None` for `.`.
struct Key;

impl<'de> DeserializeSeed<'de> for Key {
    type Value = Option<Element>;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        deserializer.deserialize_str(self)
    }
}

impl Visitor<'_> for Key {
    type Value = Option<Element>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a path element")
    }

    fn visit_str<E: de::Error>(self, key: &str) -> Result<Self::Value, E> {
        match key {
            "." => Ok(None),
            _ => Element::parse(key).map(Some).ok_or_else(|| E::custom("invalid path element")),
        }
    }
}

/// The `metadata` fields that no field manager can own.
const IDENTITY: [&str; 10] = [
    "name",
    "namespace",
    "creationTimestamp",
    "selfLink",
    "uid",
    "clusterName",
    "generation",
    "managedFields",
    "resourceVersion",
    "deletionTimestamp",
];
