//! `GET /kontiki/v1/table`: one page of any resource with the API server's columns, searched and sorted.
//!
//! When a table is sorted by name, only the objects on the requested page are parsed. Sorting by another
//! column or searching requires the cells of all objects, which are cached in an index. To bound latency,
//! each request adds only some of the missing objects to the index, and reports how many remain.

mod columns;
mod index;
mod page;
mod past;

use std::{sync::Arc, time::Instant};

use api::{
    GroupVersionResource, Status,
    objects::{Scope, Target},
};
use apiserver::endpoint::{Access, Call, Service, ServiceResponse};
use async_trait::async_trait;
use registry::{Encoded, ListOptions, Resource};
use serde_json::{Value, json};
use tokio::sync::{Mutex, Notify};

use self::{
    columns::Columns,
    index::{Index, UnindexedCounts},
    page::{Page, PageQuery},
    past::Listings,
};
use crate::{
    limits,
    search_terms::{Subject, Words},
    threads::Threads,
    view::{self, View},
};

/// Serves table requests.
pub(crate) struct Tables {
    access: Access,
    threads: Threads,
    index: Arc<Mutex<Index>>,
    listings: Arc<Mutex<Listings>>,
    /// Notified when `index` or `listings` may be non-empty.
    used: Notify,
}

/// An authorized table request.
struct Request {
    view: View,
    scope: Scope,
    selectors: ListOptions,
    resource: Arc<Resource>,
    columns: Arc<Columns>,
    page_query: PageQuery,
}

/// The result of a table query.
struct Selected {
    revision: i64,
    total: usize,
    page: Page,
    unread: UnindexedCounts,
    /// The objects on this page.
    objects: Vec<registry::Json>,
}

#[async_trait]
impl Service for Tables {
    fn calls_max(&self) -> usize {
        limits::CALLS_MAX
    }

    async fn serve(&self, call: Call) -> Result<ServiceResponse, Status> {
        let request = Request::read(&self.access, &call).await?;
        let Selected { revision, total, page, unread, objects } = match request.view.past {
            Some(revision) => self.select_historical(&request, revision).await?,
            None => self.select_live(&request).await?,
        };
        let (columns, now) = (request.columns.clone(), request.view.now);
        let print = move || -> Vec<Value> {
            let parsed =
                objects.iter().filter_map(|json| api::json::trusted::from_slice::<Value>(&json.bytes()).ok());
            parsed.map(|object| columns.row(&object, now)).collect()
        };
        let rows = self.threads.run(print).await?;
        ServiceResponse::json(&json!({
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
        // Reject a cluster-scoped resource if the request names a namespace, because a permission in that
        // namespace must not grant access to it.
        let resource = view.registry.resource(&scope.resource).await;
        let resource = resource.filter(|row| row.namespaced || scope.namespace.is_empty());
        let resource = resource.ok_or_else(Status::no_such_resource)?;
        if !scope.namespace.is_empty() && !api::names::is_dns_label(&scope.namespace) {
            return Err(Status::bad_request("namespace: invalid namespace name"));
        }
        let columns = Arc::new(Columns::of(&resource));
        let page_query = PageQuery {
            words: Words::parse(&query.text("search"))?,
            sort: columns.sort(&query.text("sort"))?,
            is_descending: query.get("order") == Some("desc"),
            offset: view::count(query, "offset", 0)?,
            limit: view::count(query, "limit", limits::ROWS_DEFAULT)?.clamp(1, limits::ROWS_MAX),
        };
        let (label_selector, field_selector) = (query.text("labelSelector"), query.text("fieldSelector"));
        let selectors = ListOptions { label_selector, field_selector, ..ListOptions::default() };
        Ok(Self { view, scope, selectors, resource, columns, page_query })
    }
}

impl Tables {
    pub(crate) fn new(access: Access, threads: Threads) -> Self {
        let index = Arc::new(Mutex::new(Index::new(limits::INDEX_BYTES_MAX)));
        Self { access, threads, index, listings: Arc::default(), used: Notify::new() }
    }

    /// Periodically frees unused tables. Never returns, and stays idle while nothing is cached.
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

    async fn select_live(&self, request: &Request) -> Result<Selected, Status> {
        // List before locking the index, because a list may wait for a conversion webhook.
        let listed = request.view.registry.list(&request.scope, &request.selectors).await?;
        let mut index = None;
        if request.page_query.needs_cells() {
            index = Some(self.index.clone().lock_owned().await);
            self.used.notify_one();
        }
        let (resource, columns) = (request.resource.clone(), request.columns.clone());
        let (mut page_query, now) = (request.page_query.clone(), request.view.now);
        let select = move || {
            let (all, mut keys, mut unread) = (&listed.items, Vec::new(), UnindexedCounts::default());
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
                let started = Instant::now();
                let read = |at: usize| columns.cells(&all[at].tree().unwrap_or_default(), now);
                unread = index.fill(&keys, || started.elapsed() < limits::READ_TIME_MAX, read);
            }
            let cells = |at: usize| index.as_ref().and_then(|index| index.get(keys[at]));
            let page = page_query.select(all.iter().enumerate().map(|(at, one)| (subject(one), cells(at))));
            let objects = page.rows.iter().map(|at| all[*at].json.clone()).collect();
            Selected { revision: listed.revision, total: all.len(), page, unread, objects }
        };
        self.threads.run(select).await
    }

    async fn select_historical(&self, request: &Request, revision: i64) -> Result<Selected, Status> {
        let Request { view, scope, selectors, .. } = request;
        let mut listings = self.listings.clone().lock_owned().await;
        self.used.notify_one();
        let (listing, started) = (listings.open(revision, scope, selectors), Instant::now());
        while listing.unread().pending > 0 && started.elapsed() < limits::READ_TIME_MAX {
            let listed = view.registry.list(scope, &listing.options).await?;
            let (columns, objects, now) = (request.columns.clone(), listed.items, view.now);
            let rows = self.threads.run(move || past::rows(&columns, &objects, now)).await?;
            listing.extend(rows, listed.continue_token, listed.remaining);
        }
        let (mut page_query, scope, selectors) =
            (request.page_query.clone(), scope.clone(), selectors.clone());
        let select = move || {
            let listing = listings.open(revision, &scope, &selectors);
            let page = page_query.select(listing.candidates());
            let target = |row: &past::Row| Target::new(scope.resource.clone(), &row.namespace, &row.name);
            let targets: Vec<Target> = page.rows.iter().map(|at| target(&listing.rows[*at])).collect();
            let (total, unread) = (listing.rows.len(), listing.unread());
            (Selected { revision, total, page, unread, objects: Vec::new() }, targets)
        };
        let (mut selected, targets) = self.threads.run(select).await?;
        for target in targets {
            match view.registry.get(&target, "").await {
                Ok(json) => selected.objects.push(json.into()),
                // The history of this secret object was purged after the object was listed.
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
