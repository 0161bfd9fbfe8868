//! `GET /kontiki/v1/search`: searches all resources by name, namespace, kind and labels, without parsing
//! objects.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use api::{Status, objects::Scope};
use apiserver::endpoint::{Access, Call, Service, ServiceResponse, tenant};
use async_trait::async_trait;
use fair_share::RateLimit;
use registry::{Catalog, Encoded, ListOptions, Resource};
use serde::Serialize;
use serde_json::json;
use tokio::time::Instant;

use crate::{
    limits,
    search_terms::{Subject, Words},
    threads::Threads,
    view::{self, View},
};

/// Serves search requests.
pub(crate) struct Search {
    access: Access,
    threads: Threads,
    rate: RateLimit,
}

impl Search {
    pub(crate) fn new(access: Access, threads: Threads) -> Self {
        Self { access, threads, rate: RateLimit::new(limits::SEARCH_INTERVAL, limits::SEARCH_BURST) }
    }
}

/// A search result. The field order defines the sort order.
#[derive(PartialEq, Eq, PartialOrd, Ord, Serialize)]
struct Item {
    #[serde(skip)]
    rank: (u8, usize),
    name: String,
    namespace: String,
    kind: String,
    group: String,
    version: String,
    resource: String,
}

/// The state of a search in progress.
struct Run<'a> {
    view: View,
    threads: &'a Threads,
    words: Words,
    limit: usize,
    items: Vec<Item>,
    authorizations: usize,
    started: Instant,
    /// Whether the search skipped any objects that the user may list.
    is_incomplete: bool,
}

#[async_trait]
impl Service for Search {
    fn calls_max(&self) -> usize {
        limits::CALLS_MAX
    }

    async fn serve(&self, call: Call) -> Result<ServiceResponse, Status> {
        if !self.rate.admit(&tenant(&call.caller), Instant::now()) {
            return Err(Status::too_many_requests("too many searches, please try again later", 1));
        }
        let words = Words::parse(&call.query.text("q"))?;
        let limit = view::count(&call.query, "limit", limits::RESULTS_DEFAULT)?.min(limits::ROWS_MAX);
        let view = View::of(&self.access, &call).await?;
        let resources = if words.is_empty() { Vec::new() } else { resources(&view.registry.catalog()) };
        let (threads, items, started) = (&self.threads, Vec::new(), Instant::now());
        let mut run =
            Run { view, threads, words, limit, items, authorizations: 0, started, is_incomplete: false };
        for resource in resources {
            run.search(&resource).await?;
        }
        let more = run.items.len() > limit || run.is_incomplete;
        run.items.truncate(limit);
        ServiceResponse::json(&json!({"items": run.items, "more": more}))
    }
}

impl Run<'_> {
    async fn search(&mut self, resource: &Resource) -> Result<(), Status> {
        let everywhere = self.view.require_list(&resource.group, &resource.plural, "").await.is_ok();
        if !everywhere && !resource.namespaced {
            return Ok(());
        }
        let scope = Scope { resource: resource.gvr(), namespace: String::new() };
        let limit = if self.view.past.is_some() { limits::PAST_PAGE } else { 0 };
        let mut options = ListOptions { limit, ..ListOptions::default() };
        let mut namespaces = (!everywhere).then(HashMap::new);
        loop {
            let listed = match self.view.registry.list(&scope, &options).await {
                Ok(listed) => listed,
                // This resource's history is not retained that far back.
                Err(status) if status.code == 410 => return Ok(()),
                Err(_) => break,
            };
            options.continue_token = listed.continue_token;
            if !listed.items.is_empty() {
                let (words, kind, objects) = (self.words.clone(), resource.kind.clone(), listed.items);
                let found = self.threads.run(move || matching(words, &kind, objects)).await?;
                self.add(resource, found, namespaces.as_mut()).await;
            }
            if options.continue_token.is_empty() {
                return Ok(());
            }
            if self.started.elapsed() > limits::PAST_SEARCH_TIME_MAX {
                break;
            }
        }
        self.is_incomplete |= everywhere;
        Ok(())
    }

    /// Keeps the best-ranked matches that the user may list. `namespaces` caches authorization decisions, and
    /// is `None` if the user may list cluster-wide.
    async fn add(
        &mut self,
        resource: &Resource,
        found: Vec<RankedMatch>,
        mut namespaces: Option<&mut HashMap<String, bool>>,
    ) {
        let before = self.items.len();
        for (rank, object) in found {
            if let Some(decisions) = namespaces.as_deref_mut() {
                if !decisions.contains_key(&object.namespace)
                    && self.authorizations < limits::AUTHORIZATIONS_MAX
                {
                    self.authorizations += 1;
                    let decision =
                        self.view.require_list(&resource.group, &resource.plural, &object.namespace).await;
                    decisions.insert(object.namespace.clone(), decision.is_ok());
                }
                if decisions.get(&object.namespace) != Some(&true) {
                    continue;
                }
            }
            self.items.push(Item {
                rank,
                name: object.name.clone(),
                namespace: object.namespace.clone(),
                kind: resource.kind.clone(),
                group: resource.group.clone(),
                version: resource.version.clone(),
                resource: resource.plural.clone(),
            });
            if self.items.len() - before > self.limit {
                break;
            }
        }
        self.items.sort();
        self.items.truncate(self.limit + 1);
    }
}

/// A matching object, with its rank and name length.
type RankedMatch = ((u8, usize), Arc<Encoded>);

fn matching(mut words: Words, kind: &str, objects: Vec<Arc<Encoded>>) -> Vec<RankedMatch> {
    let mut found = Vec::new();
    for object in objects {
        let subject =
            Subject { namespace: &object.namespace, name: &object.name, labels: &object.labels, text: kind };
        if words.match_all(subject) {
            found.push(((words.rank(&object.name), object.name.len()), object));
        }
    }
    found.sort_by_key(|(rank, _)| *rank);
    found
}

/// Returns one version of each stored resource except Events, preferring the storage version to avoid
/// conversion.
fn resources(catalog: &Catalog) -> Vec<Arc<Resource>> {
    let mut chosen = BTreeMap::new();
    for row in catalog.rows() {
        let Some(location) = &row.location else { continue };
        let is_event = row.plural == "events" && !row.is_custom();
        let key = (row.group.as_str(), row.plural.as_str());
        if row.serves("list") && !is_event && (location.kind == row.gvk() || !chosen.contains_key(&key)) {
            chosen.insert(key, row.clone());
        }
    }
    chosen.into_values().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_resource_is_searched_once_and_events_never() {
        let all = resources(&Catalog::builtin());
        let count = |plural: &str| all.iter().filter(|row| row.plural == plural).count();
        assert_eq!(["pods", "horizontalpodautoscalers", "events", "tokenreviews"].map(count), [1, 1, 0, 0]);
    }
}
