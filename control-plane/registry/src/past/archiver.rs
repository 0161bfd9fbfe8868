//! Copies changes from the store's recent revisions into the archive.
//!
//! Versions are written first, and the log and the new position last. Readers believe nothing behind the position, and writing a version
//! twice does no harm, so the work may be cut off anywhere.

use std::collections::{HashMap, HashSet};

use api::{Reason, Status};
use futures::StreamExt as _;
use jiff::Timestamp;
use store_client::{
    Change, ChangeKind, Compare, Error, KeyRange, KeyValue, Op, Revision, Txn, Watch, WatchMessage,
};

use super::{
    Action, Point,
    layout::{self, Author, Entry, JOURNAL, OBJECTS, STATE, State, VERSIONS, Version},
    read, timeline,
};
use crate::{clock, limits, past_state::Passed, verbs::Core};

/// Archives all that was written through the API before the call. It writes nothing if no archived resource has changed.
/// Fails with `Conflict` if other servers were faster again and again.
pub(super) async fn catch_up(core: &Core) -> Result<State, Status> {
    let mut passed = core.past.archiving.lock().await;
    let (journal, newest) = read::one(core, JOURNAL, 0).await?;
    let (first, until) = journal.map_or((newest, 0), |kv| (kv.create_revision.0 - 1, kv.mod_revision.0));
    let mut attempts = 0;
    loop {
        attempts += 1;
        match Box::pin(attempt(core, first, until, &mut passed)).await {
            Err(status) if status.is(Reason::Conflict) && attempts < limits::ARCHIVE_ATTEMPTS_MAX => {}
            outcome => return outcome,
        }
    }
}

async fn attempt(core: &Core, first: i64, until: i64, passed: &mut Passed) -> Result<State, Status> {
    let mut state = timeline::stored_state(core).await?.unwrap_or_default();
    if passed.state_modified == state.modified {
        state.position = Point { revision: passed.revision, time: passed.time };
    }
    if state.modified == 0 {
        bridge(core, &mut state, first).await?;
    } else if state.not_archived != core.options.history.not_archived() {
        let next = state.position.revision + 1;
        bridge(core, &mut state, next).await?;
    }
    while state.position.revision < until {
        let next = state.position.revision + 1;
        match collect(core, &state, until).await {
            Ok(batch) if batch.versions.is_empty() => {
                state.position = batch.position;
                let Point { revision, time } = batch.position;
                *passed = Passed { state_modified: state.modified, revision, time };
            }
            Ok(batch) => {
                put_versions(core, &state, &batch.versions).await?;
                let entries: Vec<Entry> = batch.versions.iter().map(entry).collect();
                state.position = batch.position;
                save(core, &mut state, entries).await?;
            }
            Err(status) if status.is(Reason::Expired) && timeline::uncompacted(core, next).await? > next => {
                tracing::debug!(from = next, "the store compacted revisions that were not archived");
                bridge(core, &mut state, next).await?;
            }
            Err(status) => return Err(status),
        }
    }
    Ok(state)
}

/// Changes that are archived together.
struct Batch {
    position: Point,
    versions: Vec<Version>,
    bytes: usize,
    /// By the name of the object.
    bursts: HashMap<String, Burst>,
}

/// The versions of one object in a batch that were written within [`limits::ARCHIVE_INTERVAL`].
struct Burst {
    /// Microseconds since 1970.
    began: i64,
    count: usize,
    /// Where the newest is in the batch.
    newest: usize,
}

impl Batch {
    /// Adds the changes of one revision.
    fn add(&mut self, state: &State, changes: &[Change], now: Timestamp) {
        let journal = changes.iter().find(|change| change.kv.key == JOURNAL);
        let mut author: Author =
            journal.and_then(|change| layout::decode(&change.kv.value).ok()).unwrap_or_default();
        // The clocks of servers differ. One that is far behind must not make everything before its write expire.
        self.position.time = layout::time(author.time).max(self.position.time).min(now);
        author.time = self.position.time.as_microsecond();
        for change in changes {
            self.position.revision = change.kv.mod_revision.0;
            let Some(mut version) = version(state, &change.kv, &author) else { continue };
            if change.kind == ChangeKind::Delete {
                version.action = Action::Deleted;
            }
            self.push(version);
        }
    }

    /// In a long burst an update takes the place of the one before, if that has the same author. A controller in a loop would otherwise
    /// double its load on the store, and push the past of all other objects out of the budget.
    fn push(&mut self, version: Version) {
        let (began, newest) = (version.author.time, self.versions.len());
        self.bytes += version.stored.len();
        let is_recent = |burst: &&mut Burst| {
            u128::from(began.abs_diff(burst.began)) < limits::ARCHIVE_INTERVAL.as_micros()
        };
        if let Some(burst) = self.bursts.get_mut(&version.name).filter(is_recent) {
            let before = &mut self.versions[burst.newest];
            if burst.count >= limits::ARCHIVE_BURST_VERSIONS
                && (before.action, version.action) == (Action::Updated, Action::Updated)
                && before.author.user == version.author.user
                && before.author.impersonator == version.author.impersonator
            {
                self.bytes -= before.stored.len();
                *before = version;
                return;
            }
            (burst.count, burst.newest) = (burst.count + 1, newest);
        } else {
            self.bursts.insert(version.name.clone(), Burst { began, count: 1, newest });
        }
        self.versions.push(version);
    }
}

/// A stored object as a version, if its resource is archived.
fn version(state: &State, kv: &KeyValue, author: &Author) -> Option<Version> {
    let name =
        layout::name_of(&kv.key).filter(|name| !state.not_archived.contains(&layout::resource_of(name)))?;
    Some(Version {
        name: name.to_owned(),
        revision: kv.mod_revision.0,
        action: if kv.create_revision == kv.mod_revision { Action::Created } else { Action::Updated },
        author: author.clone(),
        stored: kv.value.clone(),
    })
}

fn entry(version: &Version) -> Entry {
    let bytes = (version.name.len() + version.stored.len()) as u64 + limits::ARCHIVE_RECORD_BYTES;
    Entry { revision: version.revision, time: version.author.time, name: version.name.clone(), bytes }
}

/// The next batch behind the position. `until` is a revision of the journal, so the watch gets there.
async fn collect(core: &Core, state: &State, until: i64) -> Result<Batch, Status> {
    let keys = layout::interval(JOURNAL.to_owned(), layout::end_of(OBJECTS));
    let watch = Watch { keys, start: Revision(state.position.revision + 1), prev_kv: false, progress: false };
    let mut messages = core.storage.request(core.storage.encrypted.raw().watch(watch)).await?;
    let mut batch =
        Batch { position: state.position, versions: Vec::new(), bytes: 0, bursts: HashMap::new() };
    while batch.position.revision < until
        && batch.versions.len() < limits::ARCHIVE_BATCH_CHANGES
        && batch.bytes < limits::ARCHIVE_BATCH_BYTES
    {
        let next = async {
            messages.next().await.unwrap_or_else(|| Err(Error::Unavailable("the watch ended".into())))
        };
        if let WatchMessage::Changes { changes, .. } = core.storage.request(next).await? {
            let now = clock::timestamp();
            for of_revision in changes.chunk_by(|a, b| a.kv.mod_revision == b.kv.mod_revision) {
                batch.add(state, of_revision, now);
            }
        }
        tokio::task::consume_budget().await;
    }
    batch.versions.sort_by_key(|version| version.revision);
    Ok(batch)
}

/// Moves the position to the first revision from `from` on that the store still has, without knowing the steps in between.
async fn bridge(core: &Core, state: &mut State, from: i64) -> Result<(), Status> {
    let oldest = timeline::uncompacted(core, from).await?;
    *state = match Box::pin(copy_state(core, state, oldest)).await {
        // The store goes on compacting. The newest revision lasts for its whole window.
        Err(status) if status.is(Reason::Expired) => {
            let newest = timeline::newest(core).await?;
            Box::pin(copy_state(core, state, newest)).await?
        }
        copied => copied?,
    };
    Ok(())
}

/// Archives what differs between the position and a revision.
async fn copy_state(core: &Core, before: &State, revision: i64) -> Result<State, Status> {
    let written = match timeline::journal(core, revision).await? {
        Some(point) => Some(point),
        // The journal begins with the next revision, or has not begun.
        None => timeline::journal(core, revision + 1).await.ok().flatten(),
    };
    let position = Point { revision, time: written.map_or_else(clock::timestamp, |point| point.time) };
    let author = Author { time: position.time.as_microsecond(), ..Author::default() };
    let mut state = State { position, not_archived: core.options.history.not_archived(), ..before.clone() };
    if before.modified == 0 {
        state.floor = position;
    }
    for resource in before.not_archived.difference(&state.not_archived) {
        state.floors.insert(resource.clone(), position);
    }
    let mut present = HashSet::new();
    let mut rest = Some(KeyRange::prefix(OBJECTS));
    while let Some(keys) = rest {
        let (kvs, next) = read::page(core, keys, revision, limits::PAST_CHUNK, false).await?;
        let mut versions: Vec<Version> = kvs.iter().filter_map(|kv| version(&state, kv, &author)).collect();
        present.extend(versions.iter().map(|version| version.name.clone()));
        versions.retain(|version| {
            version.revision > before.position.revision
                || before.not_archived.contains(&layout::resource_of(&version.name))
        });
        put_versions(core, &state, &versions).await?;
        rest = next;
    }
    let (mut rest, mut last) = (Some(KeyRange::prefix(VERSIONS)), String::new());
    while let Some(keys) = rest {
        let (kvs, next) = read::page(core, keys, 0, limits::RANGE_CHUNK, true).await?;
        let mut gone = Vec::new();
        for version in kvs.iter().filter_map(Version::decode) {
            if version.name == last || version.revision > revision {
                continue;
            }
            last.clone_from(&version.name);
            if version.action != Action::Deleted && !present.contains(&version.name) {
                gone.push(Version { revision, action: Action::Deleted, author: author.clone(), ..version });
            }
        }
        put_versions(core, &state, &gone).await?;
        rest = next;
    }
    save(core, &mut state, vec![Entry { revision, time: author.time, name: String::new(), bytes: 0 }])
        .await?;
    Ok(state)
}

async fn put_versions(core: &Core, state: &State, mut versions: &[Version]) -> Result<(), Status> {
    while !versions.is_empty() {
        let (part, rest) = versions.split_at(fitting(versions));
        match guarded(core, state, part.iter().map(Version::put).collect()).await {
            // An object just below the limit of etcd must not stop all others (invariant C5).
            Err(status) if status.is(Reason::RequestEntityTooLarge) => {
                let emptied =
                    part.iter().map(|version| version.emptied("it was too large to be archived").put());
                let emptied: Vec<Op> = emptied.collect();
                guarded(core, state, emptied).await?
            }
            written => written?,
        };
        versions = rest;
    }
    Ok(())
}

/// How many of the first versions go into one transaction; at least one.
fn fitting(versions: &[Version]) -> usize {
    let mut bytes = 0;
    let fits = |version: &&Version| {
        bytes += version.stored.len();
        bytes <= limits::ARCHIVE_TXN_BYTES
    };
    versions.iter().take(limits::ARCHIVE_TXN_OPS).take_while(fits).count().max(1)
}

/// Writes the state, together with further entries of the log.
pub(super) async fn save(core: &Core, state: &mut State, entries: Vec<Entry>) -> Result<(), Status> {
    state.added_bytes += entries.iter().map(|entry| entry.bytes).sum::<u64>();
    let mut ops = vec![Op::put(STATE, layout::encode(&*state))];
    ops.extend(
        entries.first().map(|first| Op::put(layout::log_key(first.revision), layout::encode(&entries))),
    );
    let revision = guarded(core, state, ops).await?;
    (state.modified, state.read_at) = (revision, revision);
    Ok(())
}

/// Writes unless another server has changed the state, and answers the revision.
async fn guarded(core: &Core, state: &State, success: Vec<Op>) -> Result<i64, Status> {
    let compare = vec![Compare::mod_revision(STATE, Revision(state.modified))];
    write(core, compare, success).await
}

/// One transaction, and its revision. Fails with `Conflict` unless the comparisons hold.
pub(super) async fn write(core: &Core, compare: Vec<Compare>, success: Vec<Op>) -> Result<i64, Status> {
    let txn = Txn { compare, success, failure: Vec::new() };
    let answer = core.storage.request(core.storage.encrypted.raw().txn(txn)).await?;
    if !answer.succeeded {
        return Err(Status::failure(Reason::Conflict, "the archive was changed at the same time; try again"));
    }
    Ok(answer.revision.0)
}
