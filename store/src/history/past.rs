//! Implements [`Past`], the history interface for the layers above the store.

use async_trait::async_trait;
use bytes::Bytes;
use store_client::past::{ChangePage, Changes, Floors, Oldest, Past};
use store_client::{Error, KeyRange, Range, RangeResult, Revision, validate};

use crate::member::Handle;

#[async_trait]
impl Past for Handle {
    async fn page_at(&self, mut range: Range) -> Result<RangeResult, Error> {
        validate::range(&range)?;
        if range.limit == 0 {
            range.limit = usize::MAX;
        }
        self.catch_up_to(range.revision).await?;
        let oldest = self.oldest_readable(&range.keys).all;
        if (1..oldest.0).contains(&range.revision.0) {
            return Err(Error::Compacted { oldest });
        }
        let (machine, caller) = (self.machine().clone(), self.caller().clone());
        if range.count_only {
            return self.run_large_read(move |taken| machine.past_range(&caller, &range, taken)).await;
        }
        self.run_read(move || machine.past_page(&caller, &range)).await
    }

    async fn oldest(&self, keys: KeyRange) -> Result<Oldest, Error> {
        self.check_running()?;
        self.require_ready().await?;
        Ok(self.oldest_readable(&keys))
    }

    async fn revision_at(&self, unix_us: u64) -> Result<Option<Revision>, Error> {
        self.read_index().await?;
        let (machine, now_ms) = (self.machine().clone(), self.unix_ms());
        self.run_read(move || {
            if unix_us / 1000 > now_ms && !machine.is_clock_behind(now_ms)? {
                return Ok(Some(Revision(machine.revisions().current)));
            }
            Ok(machine.exact_revision_at(unix_us)?)
        })
        .await
    }

    async fn time_of(&self, revision: Revision) -> Result<u64, Error> {
        self.catch_up_to(revision).await?;
        let machine = self.machine().clone();
        let time = self.run_read(move || machine.time_of(revision)).await?;
        Ok(time.unwrap_or_else(|| self.unix_ms().saturating_mul(1000)))
    }

    async fn changes(&self, requested: Changes) -> Result<ChangePage, Error> {
        validate::keys(&requested.keys)?;
        self.catch_up_to(requested.until).await?;
        let (machine, caller) = (self.machine().clone(), self.caller().clone());
        self.run_read(move || machine.past_changes(&caller, &requested)).await
    }
}

impl Handle {
    /// Returns the oldest readable revisions for a key range.
    ///
    /// The history of keys with zero retention ends at the compacted revision. That revision is replicated,
    /// so all members agree on what is readable. Each member deletes the expired versions later, based on its
    /// local [revision ages](crate::mvcc::ages), which do not advance while the member is down.
    fn oldest_readable(&self, keys: &KeyRange) -> Oldest {
        let compacted = self.compacted_revision().0;
        let rules = self.options().history_retention.rules.iter();
        let floors: Floors = rules
            .map(|rule| (Bytes::from(rule.prefix.clone()), if rule.seconds == 0 { compacted } else { 0 }))
            .collect();
        let (replicated, stored) = (floors.of_range(keys), self.machine().oldest_of(keys));
        Oldest { all: replicated.all.max(stored.all), any: replicated.any.max(stored.any) }
    }

    /// Waits until this member has applied `revision`, if the cluster has reached it. 0 means the newest
    /// revision.
    async fn catch_up_to(&self, revision: Revision) -> Result<(), Error> {
        self.prepare_read((1..=self.revision().0).contains(&revision.0)).await
    }
}
