//! `metadata.managedFields`: one entry per manager, operation, version and subresource.

use serde::{Deserialize, Serialize};
use serde_json::{Value, json, value::RawValue};

use super::{Manager, set::Set, walk::Difference};
use crate::{pointer::Pointer as _, status::Status};

/// The kind of operation through which a manager acquired its fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Operation {
    /// Server-side apply.
    Apply,
    /// A create, an update, or any patch other than server-side apply.
    Update,
}

/// One `managedFields` entry. The fields are declared in serialization order.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Entry<F = Set> {
    #[serde(default)]
    api_version: String,
    #[serde(skip_deserializing)]
    fields_type: FieldsType,
    #[serde(default, rename = "fieldsV1")]
    fields: F,
    /// The raw `fieldsV1` text, kept unparsed if the write does not affect this entry. In that case `fields`
    /// is empty.
    #[serde(skip)]
    unparsed: Option<String>,
    #[serde(default)]
    manager: String,
    operation: Operation,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    subresource: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    time: String,
}

#[derive(Clone, Copy, Debug, Default, Serialize)]
enum FieldsType {
    #[default]
    FieldsV1,
}

impl Entry {
    fn is(&self, manager: &Manager<'_>, operation: Operation) -> bool {
        self.manager == manager.name
            && self.operation == operation
            && self.api_version == manager.api_version
            && self.subresource == manager.subresource
    }

    /// Describes this manager in upstream's format for conflict messages.
    fn description(&self) -> String {
        let mut description = format!("{:?}", self.manager);
        if !self.subresource.is_empty() {
            description = format!("{description} with subresource {:?}", self.subresource);
        }
        if self.operation == Operation::Update {
            description = format!("{description} using {}", self.api_version);
        }
        description
    }
}

/// Maximum number of `Update` entries. As upstream, the oldest entries are merged beyond this limit.
const UPDATE_MANAGERS_MAX: usize = 10;

/// Maximum number of changed top-level fields that are searched for in the text of an entry. Beyond this,
/// parsing the entry is cheaper. A custom resource can have any number of them.
const SEARCHED_FIELDS_MAX: usize = 32;

/// The field managers of one object.
#[derive(Clone, Debug, Default)]
pub struct Managers {
    entries: Vec<Entry>,
}

impl Managers {
    /// Parses an object's `managedFields`. A missing field counts as empty.
    pub fn read(object: &Value) -> Result<Self, Status> {
        object.at("/metadata/managedFields").map_or_else(|| Ok(Self::default()), Self::parse)
    }

    /// Reads the value of `metadata.managedFields`.
    pub fn parse(value: &Value) -> Result<Self, Status> {
        let mut entries = Vec::new();
        for entry in value.as_array().into_iter().flatten() {
            let text = |name: &str| entry.get(name).and_then(Value::as_str).unwrap_or_default().to_owned();
            let operation = match text("operation").as_str() {
                "Apply" => Operation::Apply,
                "Update" => Operation::Update,
                other => {
                    return Err(Status::bad_request(format!(
                        "metadata.managedFields: invalid operation {other:?}"
                    )));
                }
            };
            let fields = entry
                .get("fieldsV1")
                .map_or_else(|| Some(Set::default()), Set::read)
                .ok_or_else(|| Status::bad_request("metadata.managedFields: fieldsV1 cannot be read"))?;
            entries.push(Entry {
                manager: text("manager"),
                operation,
                api_version: text("apiVersion"),
                subresource: text("subresource"),
                time: text("time"),
                fields_type: FieldsType::FieldsV1,
                unparsed: None,
                fields,
            });
        }
        Ok(Self { entries })
    }

    /// Builds the managed fields of a new object from its creator's serialized `fieldsV1`.
    pub(super) fn created_by(manager: &Manager<'_>, fields: Option<String>) -> Self {
        let mut managers = Self::default();
        managers.put(manager, Operation::Update, Set::default());
        managers.entries[0].unparsed = fields;
        managers
    }

    /// Parses the JSON text of `metadata.managedFields` to record one update. Other managers' field sets are
    /// parsed only if they mention a top-level field in `difference`.
    pub(super) fn from_text(
        text: &str,
        manager: &Manager<'_>,
        difference: &Difference,
    ) -> Result<Self, Status> {
        let invalid = |why: serde_json::Error| Status::bad_request(format!("metadata.managedFields: {why}"));
        let stored: Vec<Entry<Option<&RawValue>>> = crate::json::trusted::from_str(text).map_err(invalid)?;
        let mut changed: Vec<String> = Vec::new();
        for set in [&difference.added, &difference.modified, &difference.removed] {
            for element in set.below.keys() {
                changed.push(serde_json::to_string(element).map_err(invalid)?);
            }
        }
        let may_fold = stored.len() >= UPDATE_MANAGERS_MAX;
        let mut entries = Vec::with_capacity(stored.len() + 1);
        for raw in stored {
            let fields = raw.fields.map_or("{}", RawValue::get);
            let mut entry = Entry {
                api_version: raw.api_version,
                fields_type: raw.fields_type,
                fields: Set::default(),
                unparsed: None,
                manager: raw.manager,
                operation: raw.operation,
                subresource: raw.subresource,
                time: raw.time,
            };
            if may_fold
                || changed.len() > SEARCHED_FIELDS_MAX
                || fields == "{}"
                || entry.is(manager, Operation::Update)
                || changed.iter().any(|key| fields.contains(key.as_str()))
            {
                entry.fields = crate::json::trusted::from_str(fields).map_err(invalid)?;
            } else {
                entry.unparsed = Some(fields.to_owned());
            }
            entries.push(entry);
        }
        Ok(Self { entries })
    }

    /// Serializes `metadata.managedFields` as JSON, or returns `None` if there are no entries.
    pub(super) fn into_text(mut self) -> Option<String> {
        self.trim();
        let unparsed_bytes: usize =
            self.entries.iter().filter_map(|entry| entry.unparsed.as_deref()).map(str::len).sum();
        let mut out = String::with_capacity(unparsed_bytes + 1024);
        for entry in &self.entries {
            out.push(if out.is_empty() { '[' } else { ',' });
            let text = serde_json::to_string(entry).expect("entries are made of strings");
            if let Some(fields) = entry.unparsed.as_deref() {
                let (before, after) =
                    text.split_once(",\"fieldsV1\":{}").expect("an unparsed entry has an empty set");
                out.extend([before, ",\"fieldsV1\":", fields, after]);
            } else {
                out.push_str(&text);
            }
        }
        out.push(']');
        (!self.entries.is_empty()).then_some(out)
    }

    /// Sets the object's `managedFields`, or removes the field if there are no entries.
    pub fn write(mut self, object: &mut Value) {
        self.trim();
        let Some(object) = object.as_object_mut() else { return };
        let metadata = object.entry("metadata").or_insert_with(|| json!({}));
        let Some(metadata) = metadata.as_object_mut() else { return };
        if self.entries.is_empty() {
            metadata.remove("managedFields");
            return;
        }
        let written = serde_json::to_value(&self.entries).expect("entries are made of strings");
        metadata.insert("managedFields".to_owned(), written);
    }

    /// Drops empty entries and merges the oldest `Update` entries beyond the limit.
    fn trim(&mut self) {
        self.entries.retain(|entry| entry.unparsed.is_some() || !entry.fields.is_empty());
        let updates = |entries: &[Entry]| entries.iter().filter(|e| e.operation == Operation::Update).count();
        while updates(&self.entries) > UPDATE_MANAGERS_MAX {
            let mut order: Vec<usize> = (0..self.entries.len())
                .filter(|at| self.entries[*at].operation == Operation::Update)
                .collect();
            order.sort_by(|a, b| self.entries[*a].time.cmp(&self.entries[*b].time));
            let oldest = self.entries.remove(order[0]);
            let next = if order[1] > order[0] { order[1] - 1 } else { order[1] };
            let into = &mut self.entries[next];
            into.manager = "ancient-changes".to_owned();
            into.fields.add(oldest.fields);
        }
    }

    /// Removes the field manager's `Apply` entry from `managedFields`, if there is one, and returns the
    /// fields that it owned.
    pub fn take_apply(&mut self, manager: &Manager<'_>) -> Option<Set> {
        let at = self.entries.iter().position(|entry| {
            entry.operation == Operation::Apply
                && entry.manager == manager.name
                && entry.subresource == manager.subresource
        })?;
        Some(self.entries.remove(at).fields)
    }

    /// Whether there are no entries.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Returns the fields owned by any manager.
    pub fn union(&self) -> Set {
        let mut all = Set::default();
        for entry in &self.entries {
            all.add(entry.fields.clone());
        }
        all
    }

    /// Returns each manager that owns fields in `changed`, together with those fields.
    pub fn conflicts(&self, changed: &Set) -> Vec<(String, Set)> {
        self.entries
            .iter()
            .map(|entry| (entry.description(), entry.fields.intersect(changed)))
            .filter(|(_, fields)| !fields.is_empty())
            .collect()
    }

    /// Removes `fields` from every `managedFields` entry.
    pub fn disown(&mut self, fields: &Set) {
        if fields.is_empty() {
            return;
        }
        for entry in &mut self.entries {
            entry.fields.subtract(fields);
        }
    }

    /// Removes `fields` from every entry except the `Update` entry of `manager`.
    pub fn disown_except(&mut self, fields: &Set, manager: &Manager<'_>) {
        for entry in self.entries.iter_mut().filter(|entry| !entry.is(manager, Operation::Update)) {
            entry.fields.subtract(fields);
        }
    }

    /// Adds an entry.
    pub fn put(&mut self, manager: &Manager<'_>, operation: Operation, fields: Set) {
        self.entries.push(Entry {
            manager: manager.name.to_owned(),
            operation,
            api_version: manager.api_version.to_owned(),
            subresource: manager.subresource.to_owned(),
            time: manager.time.to_owned(),
            fields_type: FieldsType::FieldsV1,
            unparsed: None,
            fields,
        });
    }

    /// Adds `fields` to the manager's `Update` entry, creating it if needed.
    pub fn add_update(&mut self, manager: &Manager<'_>, fields: Set) {
        match self.entries.iter_mut().find(|entry| entry.is(manager, Operation::Update)) {
            Some(entry) => {
                if !fields.is_empty() {
                    entry.fields.add(fields);
                    entry.time = manager.time.to_owned();
                }
            }
            None => self.put(manager, Operation::Update, fields),
        }
    }
}
