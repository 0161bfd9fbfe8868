//! The past as the layers above the store read it: [`Past`].

use async_trait::async_trait;
use store_client::past::{ChangePage, Changes, Oldest, Past};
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
        let (machine, caller) = (self.machine().clone(), self.caller().clone());
        if range.count_only {
            return self.run_large_read(move |taken| machine.past_range(&caller, &range, taken)).await;
        }
        self.run_read(move || machine.past_page(&caller, &range)).await
    }

    async fn oldest(&self, keys: KeyRange) -> Result<Oldest, Error> {
        Ok(self.machine().oldest_of(&keys))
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

    async fn changes(&self, asked: Changes) -> Result<ChangePage, Error> {
        validate::keys(&asked.keys)?;
        self.catch_up_to(asked.until).await?;
        let (machine, caller) = (self.machine().clone(), self.caller().clone());
        self.run_read(move || machine.past_changes(&caller, &asked)).await
    }
}

impl Handle {
    /// Waits until this member has a revision if the cluster has it; 0 stands for the newest.
    async fn catch_up_to(&self, revision: Revision) -> Result<(), Error> {
        if (1..=self.revision().0).contains(&revision.0) { Ok(()) } else { self.read_index().await }
    }
}
