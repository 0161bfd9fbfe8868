//! How many requests of one sort run at once. Anybody can ask for a long scan, so one user gets at most half of the turns.

use std::{
    collections::HashMap,
    sync::{Arc, Weak},
};

use tokio::sync::{AcquireError, Mutex, OwnedSemaphorePermit, Semaphore, SemaphorePermit};

pub struct Turns {
    all: Semaphore,
    share: usize,
    /// Of the users who have a request under way.
    by_user: Mutex<HashMap<String, Weak<Semaphore>>>,
}

impl Turns {
    pub fn new(at_once: usize) -> Self {
        Self { all: Semaphore::new(at_once), share: at_once.div_ceil(2), by_user: Mutex::default() }
    }

    /// Waits for a turn, which lasts until the result is dropped.
    pub async fn take(
        &self,
        user: &str,
    ) -> Result<(OwnedSemaphorePermit, SemaphorePermit<'_>), AcquireError> {
        let own = {
            let mut by_user = self.by_user.lock().await;
            by_user.retain(|_, own| own.strong_count() > 0);
            let own = by_user.get(user).and_then(Weak::upgrade);
            let own = own.unwrap_or_else(|| Arc::new(Semaphore::new(self.share)));
            by_user.insert(user.to_owned(), Arc::downgrade(&own));
            own
        };
        let own = own.acquire_owned().await?;
        Ok((own, self.all.acquire().await?))
    }
}

#[cfg(test)]
mod tests {
    use std::{
        pin::pin,
        task::{Context, Poll, Waker},
    };

    use super::*;

    #[test]
    fn one_user_leaves_turns_for_others() {
        let turns = Turns::new(2);
        let take =
            |user: &'static str| match pin!(turns.take(user)).poll(&mut Context::from_waker(Waker::noop())) {
                Poll::Ready(turn) => turn.ok(),
                Poll::Pending => None,
            };
        let first = take("greedy");
        assert!(first.is_some() && take("greedy").is_none());
        let second = take("other");
        assert!(second.is_some() && take("third").is_none());
        drop(first);
        assert!(take("greedy").is_some());
    }
}
