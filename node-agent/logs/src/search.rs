//! Paginated log search.

use std::{cmp::Reverse, io, sync::Arc};

use api::{
    log_search::{Line, Page, Search, SearchResponse},
    selector::LabelSelector,
};
use async_recursion::async_recursion as boxed;
use fair_share::Tenant;
use jiff::Timestamp;
use tokio_util::sync::CancellationToken;
use tracing::warn;

use crate::{Archive, Identity, limits, reader::Reader, segment::Name};

/// Why a search failed.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum SearchError {
    #[error(
        "log retention, search and forwarding are disabled: pod logs are not on the same mount as the log \
         archive"
    )]
    OtherMount,
    #[error("the search timed out: select fewer pods or a shorter time range")]
    Timeout,
    #[error("cannot read a log")]
    Read(#[source] io::Error),
    #[error(transparent)]
    Query(Box<dyn std::error::Error + Send + Sync>),
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
}

/// A file that may contain matching lines.
struct File {
    pod: String,
    name: Name,
    last: Timestamp,
    is_live: bool,
}

/// The state of a running search.
struct Scan<'a> {
    search: &'a Search,
    matches: &'a dyn Fn(&str) -> bool,
    horizon: Timestamp,
    stop: &'a CancellationToken,
    page: Page,
}

impl Archive {
    /// Returns one page of matching lines. Dropping the future cancels the search.
    #[boxed]
    pub async fn search(self: Arc<Self>, search: Search) -> Result<SearchResponse, SearchError> {
        let stop = CancellationToken::new();
        let _stop = stop.clone().drop_guard();
        // For fair sharing, count a search of all namespaces as an administrator's, because it requires
        // cluster-wide permissions.
        let tenant = match search.namespace.as_str() {
            "" => Tenant::Administrator("".into()),
            namespace => Tenant::Named(namespace.into()),
        };
        let in_turn = async {
            let _turn = self.searches.acquire(&tenant).await;
            let archive = Arc::clone(&self);
            tokio::task::spawn_blocking(move || archive.find(&search, Timestamp::now(), &stop)).await
        };
        match tokio::time::timeout(limits::SEARCH_TIMEOUT, in_turn).await {
            Ok(found) => found?,
            Err(_) => Err(SearchError::Timeout),
        }
    }

    pub(crate) fn find(
        &self,
        search: &Search,
        now: Timestamp,
        stop: &CancellationToken,
    ) -> Result<SearchResponse, SearchError> {
        let pattern = search.pattern().map_err(|why| SearchError::Query(why.into()))?;
        let selector =
            LabelSelector::parse(&search.selector).map_err(|why| SearchError::Query(why.into()))?;
        let horizon = if search.follow { now.checked_sub(limits::FOLLOW_DELAY).unwrap_or(now) } else { now };
        let horizon = search.until.map_or(horizon, |until| until.min(horizon));
        let (mut files, live) = self.files(search, &selector);
        self.check()?;
        if search.newest {
            files.sort_by_key(|file| Reverse(file.last));
        } else {
            files.sort_by_key(|file| file.name.first);
        }
        let page = Page::new(search.lines, search.newest);
        let matches = |text: &str| pattern.is_match(text);
        let mut scan = Scan { search, matches: &matches, horizon, stop, page };
        for file in &files {
            match scan.file(self, file).map_err(|error| (error.kind(), error)) {
                Ok(()) | Err((io::ErrorKind::NotFound, _)) => {}
                Err((io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof, error)) => {
                    warn!(pod = file.pod, name = %file.name, %error, "retained log is corrupted");
                }
                Err((_, error)) => return Err(SearchError::Read(error)),
            }
        }
        let more = scan.page.edge().is_some();
        Ok(SearchResponse { lines: scan.page.into_lines(), more, horizon, live })
    }

    /// Returns the files of the matching pods, and whether any of those pods is still on the node.
    fn files(&self, search: &Search, selector: &LabelSelector) -> (Vec<File>, bool) {
        let prefix =
            if search.namespace.is_empty() { String::new() } else { format!("{}_", search.namespace) };
        self.keep_all(&prefix);
        let since = search.after.as_ref().map_or(Timestamp::MIN, |after| after.time);
        let mut pods = Vec::new();
        self.with_index(|index| {
            for (pod, known) in index.iter().filter(|(pod, _)| pod.starts_with(&prefix)) {
                let wanted = known.segments.iter().filter(|(name, segment)| {
                    segment.last >= since
                        && (search.container.is_empty() || name.container == search.container)
                });
                let is_live = known.is_live;
                let files: Vec<File> = wanted
                    .map(|(name, segment)| File {
                        pod: pod.clone(),
                        name: name.clone(),
                        last: segment.last,
                        is_live,
                    })
                    .collect();
                if is_live || !files.is_empty() {
                    pods.push((pod.clone(), is_live, files));
                }
            }
        });
        pods.retain(|(pod, _, _)| {
            let named = Identity::of_directory(pod);
            let is_described = || {
                let identity = self.identity(pod);
                (search.workload.is_empty() || identity.belongs_to(&search.workload))
                    && selector.matches_with(|key| identity.labels.get(key).map(String::as_str))
            };
            (search.namespace.is_empty() || named.namespace == search.namespace)
                && (search.pod.is_empty() || named.name == search.pod)
                && ((search.workload.is_empty() && search.selector.is_empty()) || is_described())
        });
        let live = pods.iter().any(|(_, is_live, _)| *is_live);
        (pods.into_iter().flat_map(|(_, _, files)| files).collect(), live)
    }
}

impl Scan<'_> {
    fn file(&mut self, archive: &Archive, file: &File) -> io::Result<()> {
        let (mut from, mut to) =
            (self.search.after.as_ref().map_or(Timestamp::MIN, |after| after.time), self.horizon);
        match self.page.edge() {
            Some(edge) if self.search.newest => from = from.max(edge.time),
            Some(edge) => to = to.min(edge.time),
            None => {}
        }
        if file.last < from || file.name.first > to {
            return Ok(());
        }
        let mut reader = Reader::new(archive.source(&file.pod, &file.name)?, 0, true);
        let first = if from > file.name.first { reader.block_before(from)? } else { 0 };
        // To find the newest lines, read a growing suffix of the file until the page is full.
        let mut blocks = if self.search.newest { 1 } else { u64::MAX };
        loop {
            let start = reader.blocks().saturating_sub(blocks).max(first);
            reader.seek(start)?;
            let page = self.read(&mut reader, file, to)?;
            if start == first || page.edge().is_some() {
                if let Some(edge) = page.edge() {
                    self.page.cut(edge.clone());
                }
                page.into_lines().into_iter().for_each(|line| self.page.push(line));
                return Ok(());
            }
            blocks *= 4;
        }
    }

    /// Collects matching lines from the reader's position up to the time `to`.
    fn read(&self, reader: &mut Reader, file: &File, to: Timestamp) -> io::Result<Page> {
        let (identity, id) = (Identity::of_directory(&file.pod), file.name.id(&file.pod));
        let mut page = Page::new(self.search.lines, self.search.newest);
        while let Some(record) = reader.line()? {
            if self.stop.is_cancelled() {
                return Err(io::ErrorKind::Interrupted.into());
            }
            let is_full = !self.search.newest && page.edge().is_some();
            if is_full || record.time > to || record.time >= self.horizon {
                break;
            }
            let is_sent = self.search.after.as_ref().is_some_and(|after| {
                record.time < after.time || (record.time == after.time && record.id(&id) <= after.id)
            });
            let text = String::from_utf8_lossy(&record.text);
            if !is_sent && (self.matches)(&text) {
                page.push(Line {
                    time: record.time,
                    id: record.id(&id),
                    node: String::new(),
                    namespace: identity.namespace.clone(),
                    pod: identity.name.clone(),
                    container: file.name.container.clone(),
                    restart: file.name.restart,
                    stream: record.stream.to_owned(),
                    text: text.into_owned(),
                    deleted: !file.is_live,
                });
            }
        }
        Ok(page)
    }
}
