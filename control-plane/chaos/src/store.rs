//! Follows the changes of a cluster's store, with their authors.

use std::{collections::BTreeMap, convert::Infallible};

use futures::{StreamExt as _, future::BoxFuture};
use store_client::{KeyRange, KeyValue, Kv, Revision, Watch, WatchMessage, past::Changes};

use crate::{Author, Failure};

/// Passes all changes from revision `start` to `receive`, in order, with the revision up to which they are
/// complete. Returns only if the store fails or stops.
pub fn follow<'a>(
    store: &'a dyn Kv,
    start: Revision,
    receive: &'a mut (dyn FnMut(Revision, Vec<(KeyValue, Author)>) -> Result<(), Failure> + Send),
) -> BoxFuture<'a, Result<Infallible, Failure>> {
    Box::pin(async move {
        let mut messages = store.watch(Watch::new(everything(), start)).await.map_err(Failure::setup)?;
        while let Some(message) = messages.next().await {
            let WatchMessage::Changes { revision, changes } = message.map_err(Failure::setup)? else {
                continue;
            };
            let first = changes.first().map_or(revision, |change| change.kv.mod_revision);
            let authors = authors(store, first, revision).await?;
            let author = |kv: &KeyValue| authors.get(&kv.mod_revision).copied().unwrap_or(Author::Cluster);
            let changes = changes.into_iter().map(|change| (author(&change.kv), change.kv));
            receive(revision, changes.map(|(author, kv)| (kv, author)).collect())?;
        }
        Err(Failure::setup("the store's watch ended"))
    })
}

async fn authors(
    store: &dyn Kv,
    first: Revision,
    last: Revision,
) -> Result<BTreeMap<Revision, Author>, Failure> {
    let past = store.past().ok_or_else(|| Failure::setup("the store does not record authors"))?;
    let (mut authors, mut next) = (BTreeMap::new(), Some(last));
    while let Some(until) = next {
        let request = Changes { keys: everything(), after: Revision(first.0 - 1), until, limit: 0 };
        let page = past.changes(request).await.map_err(Failure::setup)?;
        for record in page.records {
            authors.extend(record.author.map(|author| (record.revision, Author::from_store(&author.name))));
        }
        next = page.next;
    }
    Ok(authors)
}

fn everything() -> KeyRange {
    KeyRange::From(Vec::new().into())
}
