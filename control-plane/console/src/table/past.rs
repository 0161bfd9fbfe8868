//! Historical tables. Their objects are not cached, so they are read from the store page by page, and only
//! their cells are kept.

use std::{collections::VecDeque, sync::Arc};

use api::objects::Scope;
use jiff::Timestamp;
use registry::{Encoded, ListOptions};

use super::{
    columns::{Cells, Columns},
    index::UnindexedCounts,
    page::Candidate,
};
use crate::{limits, search_terms::Subject};

/// An LRU cache of historical tables, most recently used last.
#[derive(Default)]
pub(super) struct Listings(VecDeque<Listing>);

/// The cached table rows for a list at a past revision. The list may have been read only in part.
pub(super) struct Listing {
    revision: i64,
    scope: Scope,
    /// List options for the next page.
    pub(super) options: ListOptions,
    pub(super) rows: Vec<Row>,
    /// Estimated number of unread objects, or 0 when the list is complete.
    remaining: usize,
    bytes: usize,
    is_used: bool,
}

/// The row of one object. Labels are appended to the cell text.
pub(super) struct Row {
    pub(super) namespace: Box<str>,
    pub(super) name: Box<str>,
    cells: Cells,
}

impl Listings {
    /// Gets or creates the cached historical table for this revision, collection and selectors.
    pub(super) fn open(&mut self, revision: i64, scope: &Scope, selectors: &ListOptions) -> &mut Listing {
        let is_same = |listing: &Listing| {
            (listing.revision, &listing.scope) == (revision, scope)
                && listing.options.label_selector == selectors.label_selector
                && listing.options.field_selector == selectors.field_selector
        };
        let cached = self.0.iter().position(is_same).and_then(|at| self.0.remove(at));
        let listing = cached.unwrap_or_else(|| Listing {
            revision,
            scope: scope.clone(),
            options: ListOptions { limit: limits::PAST_PAGE, ..selectors.clone() },
            rows: Vec::new(),
            remaining: 1,
            bytes: 0,
            is_used: true,
        });
        let bytes = |others: &VecDeque<Listing>| {
            others.iter().map(|other| other.bytes).sum::<usize>() + listing.bytes
        };
        while !self.0.is_empty()
            && (self.0.len() >= limits::PAST_TABLES_MAX || bytes(&self.0) > limits::INDEX_BYTES_MAX)
        {
            self.0.pop_front();
        }
        self.0.push_back(Listing { is_used: true, ..listing });
        self.0.back_mut().expect("one was just added")
    }

    /// Evicts the historical tables that were not used since the previous call. Returns whether any remain.
    pub(super) fn sweep(&mut self) -> bool {
        self.0.retain_mut(|listing| std::mem::take(&mut listing.is_used));
        !self.0.is_empty()
    }
}

impl Listing {
    pub(super) fn unread(&self) -> UnindexedCounts {
        match self.bytes < limits::INDEX_BYTES_MAX {
            true => UnindexedCounts { pending: self.remaining, skipped: 0 },
            false => UnindexedCounts { pending: 0, skipped: self.remaining },
        }
    }

    /// Appends a page. `next` is the continue token, which is empty after the last page.
    pub(super) fn extend(&mut self, rows: Vec<Row>, next: String, remaining: Option<usize>) {
        let bytes = |row: &Row| row.namespace.len() + row.name.len() + row.cells.bytes();
        self.bytes += rows.iter().map(bytes).sum::<usize>();
        self.rows.extend(rows);
        self.remaining = if next.is_empty() { 0 } else { remaining.unwrap_or(limits::PAST_PAGE).max(1) };
        self.options.continue_token = next;
    }

    pub(super) fn candidates(&self) -> impl Iterator<Item = Candidate<'_>> {
        self.rows.iter().map(|row| {
            (Subject { namespace: &row.namespace, name: &row.name, ..Subject::default() }, Some(&row.cells))
        })
    }
}

/// Converts objects to cached rows.
pub(super) fn rows(columns: &Columns, objects: &[Arc<Encoded>], now: Timestamp) -> Vec<Row> {
    let row = |object: &Arc<Encoded>| {
        let Cells { text, times } = columns.cells(&object.tree().unwrap_or_default(), now);
        let mut text = String::from(text);
        for (key, value) in object.labels.iter() {
            text.extend([key.as_str(), "=", value.as_str(), " "]);
        }
        let cells = Cells { text: text.into(), times };
        Row { namespace: object.namespace.as_str().into(), name: object.name.as_str().into(), cells }
    };
    objects.iter().map(row).collect()
}

#[cfg(test)]
mod tests {
    use api::GroupVersionResource;

    use super::*;

    #[test]
    fn a_listing_resumes_until_it_is_evicted() {
        let scope = Scope { resource: GroupVersionResource::new("", "v1", "pods"), namespace: "a".into() };
        let (mut listings, all) = (Listings::default(), ListOptions::default());
        listings.open(1, &scope, &all).extend(Vec::new(), String::new(), None);
        assert_eq!(listings.open(1, &scope, &all).unread().pending, 0);
        let elsewhere = Scope { namespace: "b".into(), ..scope.clone() };
        assert_eq!(listings.open(1, &elsewhere, &all).unread().pending, 1);
        for revision in (2..).take(limits::PAST_TABLES_MAX) {
            listings.open(revision, &scope, &all);
        }
        assert_eq!(listings.open(1, &scope, &all).unread().pending, 1);
    }
}
