//! The list verb, which returns one page from a consistent snapshot.

use std::sync::Arc;

use api::{Status, objects::Scope, status::Cause};
use store_client::{Error, KeyRange, Range, Revision};

use super::{Core, convert::is_selected_converted, core::check_scope, withheld};
use crate::{
    Resource, Snapshot,
    contract::{Encoded, ListOptions, Listed},
    limits,
    storage::{Cache, selection::Selection, store_status, token::Token, without_effect},
};

/// See [`crate::Registry::list`].
pub(crate) async fn list(core: &Core, scope: &Scope, options: &ListOptions) -> Result<Listed, Status> {
    list_of(core, core.row(scope)?, scope, options).await
}

/// Like [`list`], for a resource that need not be in the catalog.
pub(super) async fn list_of(
    core: &Core,
    row: Arc<Resource>,
    scope: &Scope,
    options: &ListOptions,
) -> Result<Listed, Status> {
    row.require_verb("list")?;
    check_scope(&row, &scope.namespace, false)?;
    let selection =
        Selection::parse(&row, &scope.namespace, &options.label_selector, &options.field_selector)?;
    if is_selected_converted(&row, &selection) {
        let mut listed = list_stored(core, &row, &selection.without_fields(), options).await?;
        listed.items = core.served_to_select(&row, listed.items).await?;
        // Filtering after conversion can shorten the page, and makes the remaining count unknown.
        listed.items.retain(|object| selection.matches(object));
        listed.remaining = None;
        return Ok(listed);
    }
    let mut listed = list_stored(core, &row, &selection, options).await?;
    listed.items = core.served(&row, listed.items).await?;
    Ok(listed)
}

/// Lists objects in their storage version.
async fn list_stored(
    core: &Core,
    row: &Resource,
    selection: &Selection,
    options: &ListOptions,
) -> Result<Listed, Status> {
    let position = Position::parse(options)?;
    let listed = read(core, row, selection, &position, options).await?;
    if matches!(position.at, ListRevision::Exactly(_))
        && Box::pin(withheld::in_list(core, row, selection, &listed)).await?
    {
        return Err(match position.start.as_str() {
            "" => Status::expired("The resourceVersion for the provided list is too old."),
            start => expired(start),
        });
    }
    Ok(listed)
}

async fn read(
    core: &Core,
    row: &Resource,
    selection: &Selection,
    position: &Position,
    options: &ListOptions,
) -> Result<Listed, Status> {
    if let Some(listed) = list_uncached(core, row, selection, position, options.limit).await? {
        return Ok(listed);
    }
    let cache = core.cache(row)?;
    cache.wait_filled(limits::CACHE_FILL_MAX).await?;
    let past = match options.limit > 0 || !position.start.is_empty() {
        true => core.storage.horizon.record_revision(core.storage.applied_revision()),
        false => 0,
    };
    let snapshot = match position.at {
        ListRevision::Exactly(revision) if !position.start.is_empty() && revision < past => {
            return Err(expired(&position.start));
        }
        ListRevision::Newest => core.storage.current(&cache).await?,
        ListRevision::NotOlderThan(revision) => {
            core.storage.wait_not_older(&cache, Some(revision)).await?;
            cache.checked(cache.snapshot(core.storage.applied_revision()))?
        }
        ListRevision::Exactly(revision) => {
            core.storage.wait_not_older(&cache, Some(revision)).await?;
            match cache.checked(cache.pinned(revision, core.storage.applied_revision()))? {
                Some(snapshot) => snapshot,
                None => {
                    let scan = Scan { revision, limit: options.limit, bytes_max: usize::MAX };
                    let listed = from_store(core, &cache, selection, position, scan).await?;
                    return Ok(listed.expect("no scan reads usize::MAX bytes"));
                }
            }
        }
    };
    let listed = page(&snapshot.narrowed(selection), selection, position, options.limit);
    if !listed.continue_token.is_empty() {
        cache.pin(&snapshot);
    }
    Ok(listed)
}

/// Reads a page of one namespace directly from the store if the resource has no cache yet. Namespace deletion
/// and `kubectl describe` list a namespace's Events, and must not trigger loading all Events in the cluster.
async fn list_uncached(
    core: &Core,
    row: &Resource,
    selection: &Selection,
    position: &Position,
    limit: usize,
) -> Result<Option<Listed>, Status> {
    let cache = core.cache_on_demand(row)?;
    if cache.is_wanted() || selection.namespace.is_empty() {
        return Ok(None);
    }
    let newest = async || core.storage.query(core.storage.kv.read_revision()).await;
    let revision = match position.at {
        ListRevision::Newest => newest().await?.0,
        ListRevision::NotOlderThan(revision) => newest().await?.0.max(revision),
        ListRevision::Exactly(revision) => revision,
    };
    let scan = Scan { revision, limit, bytes_max: limits::UNCACHED_LIST_BYTES_MAX };
    Box::pin(from_store(core, &cache, selection, position, scan)).await
}

/// The revision at which to list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ListRevision {
    Newest,
    NotOlderThan(i64),
    Exactly(i64),
}

struct Position {
    at: ListRevision,
    start: String,
    /// The number of objects from `start` on, as counted by the previous page.
    remaining: Option<usize>,
}

impl Position {
    fn parse(options: &ListOptions) -> Result<Self, Status> {
        let invalid = |field: &str, value: &str, why: &str| {
            let cause = Cause::invalid(field, &value.into(), why);
            Err(Status::invalid("meta.k8s.io", "ListOptions", "", vec![cause]))
        };
        if !options.continue_token.is_empty() {
            let token = Token::parse(&options.continue_token)?;
            if !matches!(options.resource_version.as_str(), "" | "0") {
                return Err(Status::bad_request(
                    "specifying resource version is not allowed when using continue",
                ));
            }
            let at = if token.rv < 0 { ListRevision::Newest } else { ListRevision::Exactly(token.rv) };
            return Ok(Self { at, start: token.start, remaining: token.remaining.filter(|_| token.rv > 0) });
        }
        let at = match (options.resource_version_match.as_str(), parse_version(&options.resource_version)?) {
            ("", None) => ListRevision::Newest,
            ("", Some(0)) => ListRevision::NotOlderThan(0),
            // As upstream, a resource version means "exact" with a limit, and "not older than" without one.
            ("", Some(revision)) if options.limit > 0 => ListRevision::Exactly(revision),
            ("" | "NotOlderThan", Some(revision)) => ListRevision::NotOlderThan(revision),
            ("Exact", Some(0)) => {
                return invalid(
                    "resourceVersionMatch",
                    "Exact",
                    "resourceVersionMatch \"exact\" is forbidden for resourceVersion \"0\"",
                );
            }
            ("Exact", Some(revision)) => ListRevision::Exactly(revision),
            (_, None) => {
                let why = "resourceVersionMatch is forbidden unless resourceVersion is provided";
                return invalid("resourceVersionMatch", &options.resource_version_match, why);
            }
            (other, _) => {
                return invalid(
                    "resourceVersionMatch",
                    other,
                    "supported values: \"Exact\", \"NotOlderThan\"",
                );
            }
        };
        Ok(Self { at, start: String::new(), remaining: None })
    }

    /// Returns the number of objects after a full page, if the previous page has counted them.
    fn remaining_after(&self, limit: usize) -> Option<usize> {
        self.remaining.filter(|before| *before > limit).map(|before| before - limit)
    }
}

/// Parses a request's resource version. Returns `None` if it is empty.
pub(crate) fn parse_version(text: &str) -> Result<Option<i64>, Status> {
    if text.is_empty() {
        return Ok(None);
    }
    match text.parse::<i64>() {
        Ok(revision) if revision >= 0 => Ok(Some(revision)),
        _ => {
            let cause = Cause::invalid("resourceVersion", &text.into(), "strconv.ParseUint: invalid syntax");
            Err(Status::invalid("meta.k8s.io", "ListOptions", "", vec![cause]))
        }
    }
}

fn page(snapshot: &Snapshot, selection: &Selection, position: &Position, limit: usize) -> Listed {
    let mut objects = snapshot.after(&selection.namespace, &position.start);
    let (revision, limit) = (snapshot.revision(), if limit == 0 { usize::MAX } else { limit });
    let mut matching = objects.by_ref().filter(|(_, object)| selection.matches(object));
    let items: Vec<Arc<Encoded>> =
        matching.by_ref().take(limit).map(|(_, object)| Arc::clone(object)).collect();
    let next = matching.next().map(|(key, _)| Arc::clone(key));
    let Some(next) = next else {
        return Listed { revision, continue_token: String::new(), remaining: None, items };
    };
    let known = position.remaining_after(limit);
    let remaining = selection.is_everything().then(|| known.unwrap_or_else(|| objects.count() + 1));
    let continue_token = Token::new(revision, &next).with_remaining(remaining).encode();
    Listed { revision, continue_token, remaining, items }
}

/// Returns the error for an expired continue token. It includes a new token that continues at the latest
/// revision.
fn expired(start: &str) -> Status {
    let message = "The provided continue parameter is too old to display a consistent list result. You can start a new list without the continue parameter, or use the continue token in this response to retrieve the remainder of the results. Continuing with the provided token results in an inconsistent list - objects that were created, modified, or deleted between the time the first chunk was returned and now may show up in the list.";
    Status::expired(message).with_continue(&Token::new(-1, start).encode())
}

/// The parameters of a store scan.
struct Scan {
    revision: i64,
    /// The page size, or 0 for no limit.
    limit: usize,
    bytes_max: usize,
}

/// Reads a page directly from the store. Returns `None` if that would read more than `bytes_max`.
async fn from_store(
    core: &Core,
    cache: &Cache,
    selection: &Selection,
    position: &Position,
    Scan { revision, limit, bytes_max }: Scan,
) -> Result<Option<Listed>, Status> {
    let namespace = match selection.namespace.as_str() {
        "" => String::new(),
        namespace => format!("{namespace}/"),
    };
    let prefix = format!("{}{namespace}", cache.location.prefix);
    let start = position.start.strip_prefix(&namespace).unwrap_or_default();
    let mut items = Vec::new();
    let (mut next, mut bytes) = (None, 0);
    let read = core.storage.scan(&prefix, start, Revision(revision), |kv| {
        bytes += kv.value.len();
        if bytes > bytes_max {
            return false;
        }
        let Some(object) = cache.object(kv).filter(|object| selection.matches(object)) else { return true };
        if limit > 0 && items.len() == limit {
            next = Some(cache.name_of(&kv.key));
            return false;
        }
        items.push(object);
        true
    });
    match tokio::time::timeout(limits::STORE_REQUEST_MAX, read).await {
        Ok(Ok(_)) => {}
        Ok(Err(Error::Compacted { .. })) if !position.start.is_empty() => {
            return Err(expired(&position.start));
        }
        Ok(Err(why)) => return Err(without_effect(store_status(&why))),
        Err(_) => return Err(without_effect(Status::timeout("the store did not respond in time"))),
    }
    let remaining =
        match (next.as_ref().filter(|_| selection.is_everything()), position.remaining_after(limit)) {
            (Some(next), None) => {
                count(core, &prefix, format!("{}{next}", cache.location.prefix), revision).await
            }
            (next, known) => next.and(known),
        };
    let token = next.map(|next| Token::new(revision, &next).with_remaining(remaining).encode());
    let continue_token = token.unwrap_or_default();
    Ok((bytes <= bytes_max).then_some(Listed { revision, continue_token, remaining, items }))
}

/// Counts the keys under `prefix` from `start` on. The count is optional, so a failure does not fail the list.
async fn count(core: &Core, prefix: &str, start: String, revision: i64) -> Option<usize> {
    let KeyRange::Interval { end, .. } = KeyRange::prefix(prefix.to_owned()) else { return None };
    let keys = KeyRange::Interval { start: start.into(), end };
    let read = Range::new(keys).configure(|it| {
        it.revision = Revision(revision);
        it.count_only = true;
    });
    core.storage.query(core.storage.kv.range(read)).await.ok()?.count.try_into().ok()
}
