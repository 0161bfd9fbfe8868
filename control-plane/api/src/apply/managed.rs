//! `metadata.managedFields`: one entry per manager, operation, version and subresource.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json, value::RawValue};

use super::{
    Manager,
    set::Set,
    versions::{Group, Version},
    walk::{Difference, collapse_atomic},
};
use crate::{
    pointer::Pointer as _,
    schema::{Table, TypeId},
    status::Status,
};

/// The kind of operation through which a manager acquired its fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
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

    /// Returns what distinguishes this entry from others. An applier has one entry for all API versions.
    fn key(&self) -> (Operation, String, String, String) {
        let version = if self.operation == Operation::Apply { "" } else { &self.api_version };
        (self.operation, self.manager.clone(), version.to_owned(), self.subresource.clone())
    }

    fn order(&self) -> (Operation, [&str; 4]) {
        (
            self.operation,
            [&self.time, &self.manager, &self.api_version, &self.subresource].map(String::as_str),
        )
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

/// The manager of the merged entries.
const ANCIENT_CHANGES: &str = "ancient-changes";

/// Maximum number of changed top-level fields that are searched for in the text of an entry. Beyond this,
/// parsing the entry is cheaper. A custom resource can have any number of them.
const SEARCHED_FIELDS_MAX: usize = 32;

/// Returns why a value that a client or an admission plugin supplied is not valid as `managedFields`.
pub fn fault(entries: &Value) -> Option<&'static str> {
    entries.as_array()?.iter().find_map(|entry| {
        if !matches!(entry["operation"].as_str(), Some("Apply" | "Update")) {
            Some("operation must be `Apply` or `Update`")
        } else if entry["apiVersion"].as_str().is_none_or(str::is_empty) {
            Some("apiVersion must not be empty")
        } else {
            (entry["fieldsType"] != "FieldsV1").then_some("fieldsType must be `FieldsV1`")
        }
    })
}

/// Returns the time to record for a write. As upstream, entries of the `scale` subresource have none.
fn time_of(manager: &Manager<'_>) -> String {
    if manager.subresource == "scale" { String::new() } else { manager.time.to_owned() }
}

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

    /// Reads the value of `metadata.managedFields`. If a manager has several entries, the last one counts.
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
        let mut seen = BTreeSet::new();
        entries.reverse();
        entries.retain(|entry| seen.insert(entry.key()));
        entries.reverse();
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
                || !matches!(manager.version(&entry.api_version), Version::Same)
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

    /// Drops empty entries, enforces the limit on `Update` entries, and sorts the rest as upstream does.
    fn trim(&mut self) {
        self.entries.retain(|entry| entry.unparsed.is_some() || !entry.fields.is_empty());
        self.entries.sort_by(|a, b| a.order().cmp(&b.order()));
        let updates = self.entries.iter().filter(|entry| entry.operation == Operation::Update).count();
        if updates > UPDATE_MANAGERS_MAX {
            self.merge_oldest(updates - UPDATE_MANAGERS_MAX);
            self.entries.sort_by(|a, b| a.order().cmp(&b.order()));
        }
    }

    /// Removes up to `excess` of the sorted `Update` entries by merging them. Each API version is merged
    /// separately, because its paths may have another meaning.
    fn merge_oldest(&mut self, mut excess: usize) {
        self.entries.sort_by_key(|entry| (entry.operation, entry.manager != ANCIENT_CHANGES));
        for entry in std::mem::take(&mut self.entries) {
            let oldest = self.entries.iter_mut().find(|other| {
                excess > 0 && other.operation == Operation::Update && other.api_version == entry.api_version
            });
            let Some(oldest) = oldest else {
                self.entries.push(entry);
                continue;
            };
            ANCIENT_CHANGES.clone_into(&mut oldest.manager);
            oldest.subresource.clear();
            oldest.time = entry.time;
            oldest.fields.add(entry.fields);
            excess -= 1;
        }
    }

    /// Groups the entries by the API version that their paths refer to, starting with the request's. Drops the
    /// entries of removed versions, and adapts the parsed ones to a custom resource's current schema.
    pub(super) fn by_version<'a>(
        self,
        table: &'a Table,
        ty: TypeId,
        manager: &Manager<'a>,
    ) -> Vec<Group<'a>> {
        let group = |api_version: &str, table: &'a Table, ty: TypeId| Group {
            api_version: api_version.to_owned(),
            table,
            ty,
            managers: Self::default(),
        };
        let mut groups = vec![group(manager.api_version, table, ty)];
        for mut entry in self.entries {
            let at = match manager.version(&entry.api_version) {
                Version::Removed => continue,
                Version::Same => 0,
                Version::Other(table, ty) => {
                    let known = groups.iter().position(|group| group.api_version == entry.api_version);
                    known.unwrap_or_else(|| {
                        groups.push(group(&entry.api_version, table, ty));
                        groups.len() - 1
                    })
                }
            };
            let Group { table, ty, managers, .. } = &mut groups[at];
            if table.is_custom() {
                collapse_atomic(table, Some(*ty), &mut entry.fields);
            }
            managers.entries.push(entry);
        }
        groups
    }

    /// Reverses [`Self::by_version`].
    pub(super) fn join(groups: Vec<Group<'_>>) -> Self {
        Self { entries: groups.into_iter().flat_map(|group| group.managers.entries).collect() }
    }

    /// Removes the field manager's `Apply` entry from `managedFields`, if there is one, and returns the
    /// fields that it owned, with its time.
    pub fn take_apply(&mut self, manager: &Manager<'_>) -> Option<(Set, String)> {
        let at = self.entries.iter().position(|entry| {
            entry.operation == Operation::Apply
                && entry.manager == manager.name
                && entry.subresource == manager.subresource
        })?;
        let entry = self.entries.remove(at);
        Some((entry.fields, entry.time))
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
            time: time_of(manager),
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
                    entry.time = time_of(manager);
                }
            }
            None => self.put(manager, Operation::Update, fields),
        }
    }
}
