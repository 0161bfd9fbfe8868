//! `GET /kontiki/v1/search`: finds objects of all resources by name, namespace, kind and labels. It parses no object.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use api::{Status, objects::Scope};
use apiserver::endpoint::{Access, Answer, Call, Service, tenant};
use async_trait::async_trait;
use fair_share::RateLimit;
use registry::{Catalog, Encoded, ListOptions, Resource};
use serde::Serialize;
use serde_json::json;
use tokio::time::Instant;

use crate::{
    limits,
    threads::Threads,
    view::{self, View},
    words::{Subject, Words},
};

/// Answers searches.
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

/// One result. The order of the fields is that of the results.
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

/// One search under way.
struct Run<'a> {
    view: View,
    threads: &'a Threads,
    words: Words,
    limit: usize,
    items: Vec<Item>,
    authorizations: usize,
    began: Instant,
    /// Whether something that the caller may list was not searched.
    is_incomplete: bool,
}

#[async_trait]
impl Service for Search {
    fn calls_max(&self) -> usize {
        limits::CALLS_MAX
    }

    async fn serve(&self, call: Call) -> Result<Answer, Status> {
        if !self.rate.admit(&tenant(&call.caller), Instant::now()) {
            return Err(Status::too_many_requests("too many searches, please try again later", 1));
        }
        let words = Words::parse(&call.query.text("q"))?;
        let limit = view::count(&call.query, "limit", limits::RESULTS_DEFAULT)?.min(limits::ROWS_MAX);
        let view = View::of(&self.access, &call).await?;
        let resources = if words.is_empty() { Vec::new() } else { resources(&view.registry.catalog()) };
        let (threads, items, began) = (&self.threads, Vec::new(), Instant::now());
        let mut run =
            Run { view, threads, words, limit, items, authorizations: 0, began, is_incomplete: false };
        for resource in resources {
            run.search(&resource).await?;
        }
        let more = run.items.len() > limit || run.is_incomplete;
        run.items.truncate(limit);
        Answer::json(&json!({"items": run.items, "more": more}))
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
                // The past of this resource is not kept that long.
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
            if self.began.elapsed() > limits::PAST_SEARCH_TIME_MAX {
                break;
            }
        }
        self.is_incomplete |= everywhere;
        Ok(())
    }

    /// Keeps the best of what the caller may list. `namespaces` has the authorizer's answers, unless the caller may list all.
    async fn add(
        &mut self,
        resource: &Resource,
        found: Vec<Found>,
        mut namespaces: Option<&mut HashMap<String, bool>>,
    ) {
        let before = self.items.len();
        for (rank, object) in found {
            if let Some(known) = namespaces.as_deref_mut() {
                if !known.contains_key(&object.namespace) && self.authorizations < limits::AUTHORIZATIONS_MAX
                {
                    self.authorizations += 1;
                    let asked =
                        self.view.require_list(&resource.group, &resource.plural, &object.namespace).await;
                    known.insert(object.namespace.clone(), asked.is_ok());
                }
                if known.get(&object.namespace) != Some(&true) {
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

/// An object that matches, with its rank and the length of its name.
type Found = ((u8, usize), Arc<Encoded>);

fn matching(mut words: Words, kind: &str, objects: Vec<Arc<Encoded>>) -> Vec<Found> {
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

/// Each stored resource but Events once, in the version that needs no conversion if that is served.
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
