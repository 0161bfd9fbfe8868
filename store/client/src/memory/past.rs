//! The memory store's history. It has no time or size limits and never purges, so retained history stays
//! until a test discards it.

use async_trait::async_trait;

use super::MemoryKv;
use crate::past::{ChangePage, Changes, Oldest, Past, Retention};
use crate::{Error, KeyRange, Range, RangeResult, Revision, validate};

impl MemoryKv {
    /// Creates an empty store whose compactions retain the [history](Past) of keys with a nonzero retention
    /// rule.
    pub fn with_retention(retention: &Retention) -> Self {
        let kv = Self::new();
        {
            let mut state = kv.shared.state.lock();
            retention.rules.iter().for_each(|rule| state.floors.split(rule.prefix.as_bytes()));
            state.retention = retention.clone();
        }
        kv
    }

    /// Discards the history before `revision` for keys with `prefix`, simulating a time or size limit.
    pub fn forget(&self, prefix: &str, revision: Revision) {
        let floors = &mut self.shared.state.lock().floors;
        floors.split(prefix.as_bytes());
        floors.raise(|group| if group.starts_with(prefix.as_bytes()) { revision.0 } else { 0 });
    }

    /// Returns the timestamp of each revision that has a recorded author.
    fn times(&self) -> Vec<(Revision, u64)> {
        let state = self.shared.state.lock();
        state
            .log
            .iter()
            .filter_map(|record| Some((record.revision, record.author.as_ref()?.unix_us)))
            .collect()
    }
}

#[async_trait]
impl Past for MemoryKv {
    async fn page_at(&self, range: Range) -> Result<RangeResult, Error> {
        validate::range(&range)?;
        self.shared.state.lock().past_range(&range)
    }

    async fn oldest(&self, keys: KeyRange) -> Result<Oldest, Error> {
        Ok(self.shared.state.lock().floors.of_range(&keys))
    }

    async fn revision_at(&self, unix_us: u64) -> Result<Option<Revision>, Error> {
        // Unlike the real store, this does not skip timestamps from a clock that was ahead.
        let earlier = self.times().into_iter().take_while(|(_, time)| *time <= unix_us);
        Ok(earlier.last().map(|(revision, _)| revision))
    }

    async fn time_of(&self, revision: Revision) -> Result<u64, Error> {
        let times = self.times();
        Ok(times.iter().find(|(made, _)| *made >= revision).or(times.last()).map_or(0, |(_, time)| *time))
    }

    async fn changes(&self, request: Changes) -> Result<ChangePage, Error> {
        validate::keys(&request.keys)?;
        let state = self.shared.state.lock();
        let records = state.log.iter().rev().filter(|record| {
            request.keys.contains(&record.key)
                && record.revision.0 > request.after.0.max(state.floors.group_of(&record.key).1)
                && (request.until.0 <= 0 || record.revision <= request.until)
        });
        let mut page = ChangePage { records: records.cloned().collect(), next: None };
        page.truncate(request.page_limit());
        Ok(page)
    }
}
