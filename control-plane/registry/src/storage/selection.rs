//! The namespace, label and field filters of a list or watch.

use api::{
    Status,
    selector::{FieldSelector, LabelSelector},
};

use crate::{
    Resource,
    catalog::conversion::{hides_field, stored_field},
    contract::{Encoded, EventKind},
};

use super::{aspect::Aspect, history::Change};

/// A parsed selection.
#[derive(Clone, Debug, Default)]
pub(crate) struct Selection {
    pub(crate) namespace: String,
    labels: LabelSelector,
    fields: FieldSelector,
    /// An optional filter on which modifications a watch receives.
    pub(super) aspect: Option<Aspect>,
}

impl Selection {
    /// Parses a request's selectors. Unknown fields are rejected with upstream's errors.
    pub(crate) fn parse(row: &Resource, namespace: &str, labels: &str, fields: &str) -> Result<Self, Status> {
        // Do not filter changes by `Aspect` if there is a field selector. An object could start or stop
        // matching the selector through a change that the aspect filter would drop.
        let aspect = Aspect::of(labels).filter(|_| namespace.is_empty() && fields.is_empty());
        let labels = LabelSelector::parse(labels).map_err(|why| Status::bad_request(why.to_string()))?;
        let fields = FieldSelector::parse(fields).map_err(|why| Status::bad_request(why.to_string()))?;
        if let Some(term) = fields.terms().iter().find(|term| hides_field(row, &term.field)) {
            return Err(Status::bad_request(format!("field label not supported: {}", term.field)));
        }
        let fields = fields.renamed(|field| stored_field(row, field));
        for term in fields.terms() {
            let known = term.field == "metadata.name"
                || term.field == "metadata.namespace" && (row.namespaced || !row.is_custom())
                || row.selectable.iter().any(|s| s.name == term.field);
            if !known {
                let message = match row.group.is_empty() || row.is_custom() {
                    true => format!("field label not supported: {}", term.field),
                    false => format!(
                        "{:?} is not a known field selector: only \"metadata.name\", \"metadata.namespace\"",
                        term.field
                    ),
                };
                return Err(Status::bad_request(message));
            }
        }
        Ok(Self { namespace: namespace.to_owned(), labels, fields, aspect })
    }

    /// Whether the selector uses kind-specific fields, which may not exist in every version of a custom
    /// resource.
    pub(crate) fn names_declared_fields(&self) -> bool {
        self.fields.terms().iter().any(|term| !term.field.starts_with("metadata."))
    }

    /// Returns a copy without the field selector.
    pub(crate) fn without_fields(&self) -> Self {
        Self { fields: FieldSelector::default(), ..self.clone() }
    }

    /// Whether everything in the namespace matches.
    pub(crate) fn is_everything(&self) -> bool {
        self.labels.is_empty() && self.fields.is_empty()
    }

    /// Returns the exact value that the selector requires for a field, if any.
    pub(crate) fn required(&self, field: &str) -> Option<&str> {
        self.fields.required(field)
    }

    /// Whether an object is selected.
    pub(crate) fn matches(&self, object: &Encoded) -> bool {
        (self.namespace.is_empty() || self.namespace == object.namespace)
            && self.labels.matches(&object.labels)
            && (self.fields.is_empty() || self.fields.matches_with(|field| field_value(object, field)))
    }

    /// Returns the type of watch event that a change produces for a watch with these selectors, or `None` if
    /// it produces no event.
    pub(crate) fn event(&self, change: &Change) -> Option<EventKind> {
        let before = change.before.as_ref().is_some_and(|object| self.matches(object));
        let after = !change.deleted && self.matches(&change.object);
        match (before, after) {
            (false, true) => Some(EventKind::Added),
            (true, true) => Some(EventKind::Modified),
            (true, false) => Some(EventKind::Deleted),
            (false, false) => None,
        }
    }
}

fn field_value<'a>(object: &'a Encoded, field: &str) -> &'a str {
    match field {
        "metadata.name" => &object.name,
        "metadata.namespace" => &object.namespace,
        other => object.fields.get(other).unwrap_or_default(),
    }
}
