//! `GET /kontiki/v1/table`: one page of any resource with the API server's columns, searched and sorted.
//!
//! A page in the order of names parses only its own objects. To sort by a cell or to search takes the cells of all objects. Each
//! request reads a part of those that are missing and says how many are left, so its answer comes in bounded time.

mod columns;
mod index;
mod page;
mod past;

use std::{sync::Arc, time::Instant};

use api::{
    GroupVersionResource, Status,
    objects::{Scope, Target},
};
use apiserver::endpoint::{Access, Answer, Call, Service};
use async_trait::async_trait;
use registry::{Encoded, ListOptions, Resource};
use serde_json::{Value, json};
use tokio::sync::{Mutex, Notify};

use self::{
    columns::Columns,
    index::{Index, Unread},
    page::{Page, Wanted},
    past::Listings,
};
use crate::{
    limits,
    threads::Threads,
    view::{self, View},
    words::{Subject, Words},
};

/// Answers requests for tables.
pub(crate) struct Tables {
    access: Access,
    threads: Threads,
    index: Arc<Mutex<Index>>,
    listings: Arc<Mutex<Listings>>,
    /// Told when one of the two may hold something.
    used: Notify,
}

/// One request, authorized.
struct Request {
    view: View,
    scope: Scope,
    selectors: ListOptions,
    resource: Arc<Resource>,
    columns: Arc<Columns>,
    wanted: Wanted,
}

/// What was found for it.
struct Selected {
    revision: i64,
    total: usize,
    page: Page,
    unread: Unread,
    /// The objects of the page.
    objects: Vec<registry::Json>,
}

#[async_trait]
impl Service for Tables {
    fn calls_max(&self) -> usize {
        limits::CALLS_MAX
    }

    async fn serve(&self, call: Call) -> Result<Answer, Status> {
        let request = Request::read(&self.access, &call).await?;
        let Selected { revision, total, page, unread, objects } = match request.view.past {
            Some(revision) => self.of_past(&request, revision).await?,
            None => self.of_present(&request).await?,
        };
        let (columns, now) = (request.columns.clone(), request.view.now);
        let print = move || -> Vec<Value> {
            let parsed =
                objects.iter().filter_map(|json| serde_json::from_slice::<Value>(&json.bytes()).ok());
            parsed.map(|object| columns.row(&object, now)).collect()
        };
        let rows = self.threads.run(print).await?;
        Answer::json(&json!({
            "kind": request.resource.kind,
            "namespaced": request.resource.namespaced,
            "revision": revision,
            "columns": request.columns.definitions,
            "rows": rows,
            "total": total,
            "matched": page.matched,
            "offset": page.offset,
            "pending": unread.pending,
            "skipped": unread.skipped,
        }))
    }
}

impl Request {
    async fn read(access: &Access, call: &Call) -> Result<Self, Status> {
        let (view, query) = (View::of(access, call).await?, &call.query);
        let name =
            GroupVersionResource::new(&query.text("group"), &query.text("version"), &query.text("resource"));
        let scope = Scope { resource: name, namespace: query.text("namespace") };
        view.require_list(&scope.resource.group, &scope.resource.resource, &scope.namespace).await?;
        // A right in one namespace must not open a resource that has none.
        let resource = view.registry.resource(&scope.resource).await;
        let resource = resource.filter(|row| row.namespaced || scope.namespace.is_empty());
        let resource = resource.ok_or_else(Status::no_such_resource)?;
        if !scope.namespace.is_empty() && !api::names::is_dns_label(&scope.namespace) {
            return Err(Status::bad_request("namespace: this is no name of a namespace"));
        }
        let columns = Arc::new(Columns::of(&resource));
        let wanted = Wanted {
            words: Words::parse(&query.text("search"))?,
            sort: columns.sort(&query.text("sort"))?,
            is_descending: query.get("order") == Some("desc"),
            offset: view::count(query, "offset", 0)?,
            limit: view::count(query, "limit", limits::ROWS_DEFAULT)?.clamp(1, limits::ROWS_MAX),
        };
        let (label_selector, field_selector) = (query.text("labelSelector"), query.text("fieldSelector"));
        let selectors = ListOptions { label_selector, field_selector, ..ListOptions::default() };
        Ok(Self { view, scope, selectors, resource, columns, wanted })
    }
}

impl Tables {
    pub(crate) fn new(access: Access, threads: Threads) -> Self {
        let index = Arc::new(Mutex::new(Index::new(limits::INDEX_BYTES_MAX)));
        Self { access, threads, index, listings: Arc::default(), used: Notify::new() }
    }

    /// Gives back the memory of tables that nobody looks at, and never ends. It sleeps while there are none.
    pub(crate) async fn sweep(&self) {
        loop {
            self.used.notified().await;
            let mut holds_any = true;
            while holds_any {
                tokio::time::sleep(limits::INDEX_IDLE).await;
                holds_any = self.index.lock().await.sweep();
                holds_any |= self.listings.lock().await.sweep();
            }
        }
    }

    async fn of_present(&self, request: &Request) -> Result<Selected, Status> {
        // Before the index is locked: a list may wait for a conversion webhook.
        let listed = request.view.registry.list(&request.scope, &request.selectors).await?;
        let mut index = None;
        if request.wanted.needs_cells() {
            index = Some(self.index.clone().lock_owned().await);
            self.used.notify_one();
        }
        let (resource, columns) = (request.resource.clone(), request.columns.clone());
        let (mut wanted, now) = (request.wanted.clone(), request.view.now);
        let select = move || {
            let (all, mut keys, mut unread) = (&listed.items, Vec::new(), Unread::default());
            if let Some(index) = &mut index {
                let table = index.key((
                    resource.api_version(),
                    &resource.plural,
                    json!(resource.columns).to_string(),
                ));
                keys = all
                    .iter()
                    .map(|one| index.key((table, &one.namespace, &one.name, one.revision)))
                    .collect();
                let began = Instant::now();
                let read = |at: usize| columns.cells(&all[at].tree().unwrap_or_default(), now);
                unread = index.fill(&keys, || began.elapsed() < limits::READ_TIME_MAX, read);
            }
            let cells = |at: usize| index.as_ref().and_then(|index| index.get(keys[at]));
            let page = wanted.select(all.iter().enumerate().map(|(at, one)| (subject(one), cells(at))));
            let objects = page.rows.iter().map(|at| all[*at].json.clone()).collect();
            Selected { revision: listed.revision, total: all.len(), page, unread, objects }
        };
        self.threads.run(select).await
    }

    async fn of_past(&self, request: &Request, revision: i64) -> Result<Selected, Status> {
        let Request { view, scope, selectors, .. } = request;
        let mut listings = self.listings.clone().lock_owned().await;
        self.used.notify_one();
        let (listing, began) = (listings.open(revision, scope, selectors), Instant::now());
        while listing.unread().pending > 0 && began.elapsed() < limits::READ_TIME_MAX {
            let listed = view.registry.list(scope, &listing.options).await?;
            let (columns, objects, now) = (request.columns.clone(), listed.items, view.now);
            let rows = self.threads.run(move || past::rows(&columns, &objects, now)).await?;
            listing.extend(rows, listed.continue_token, listed.remaining);
        }
        let (mut wanted, scope, selectors) = (request.wanted.clone(), scope.clone(), selectors.clone());
        let select = move || {
            let listing = listings.open(revision, &scope, &selectors);
            let page = wanted.select(listing.candidates());
            let target = |row: &past::Row| Target::new(scope.resource.clone(), &row.namespace, &row.name);
            let targets: Vec<Target> = page.rows.iter().map(|at| target(&listing.rows[*at])).collect();
            let (total, unread) = (listing.rows.len(), listing.unread());
            (Selected { revision, total, page, unread, objects: Vec::new() }, targets)
        };
        let (mut selected, targets) = self.threads.run(select).await?;
        for target in targets {
            match view.registry.get(&target, "").await {
                Ok(json) => selected.objects.push(json.into()),
                // It was purged after it was listed.
                Err(status)
                    if status.code == 410
                        && api::protected::is_secret(&request.resource.group, &request.resource.plural) => {}
                Err(status) => return Err(status),
            }
        }
        Ok(selected)
    }
}

fn subject(object: &Encoded) -> Subject<'_> {
    Subject { namespace: &object.namespace, name: &object.name, labels: &object.labels, text: "" }
}
