//! Checks the events that a watcher received against the complete change log.

use crate::check::log::{Change, ChangeLog};

/// A message received on a watch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Message {
    /// The watch was created, or resumed on another member.
    Begins {
        /// The start revision.
        from: i64,
    },
    /// One response with changes.
    Changes(Vec<Change>),
    /// A progress notification: all events up to this revision were delivered.
    Progress {
        /// The revision.
        revision: i64,
    },
    /// The watch was canceled because its revision was compacted.
    Compacted {
        /// The oldest available revision.
        oldest: i64,
    },
}

/// The filters and recorded messages of one watch.
#[derive(Clone, Debug)]
pub struct Watcher {
    /// The watched keys, or `None` for all keys.
    pub keys: Option<Vec<usize>>,
    /// The requested event types.
    pub kinds: Kinds,
    /// The received messages, in order.
    pub messages: Vec<Message>,
}

/// The event types that a watch requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kinds {
    /// Writes and deletions.
    Both,
    /// Writes.
    Writes,
    /// Deletions.
    Deletions,
}

/// A violation of the watch guarantees.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Fault {
    /// A change was delivered out of order or twice.
    #[error("revision {revision} came after {after}")]
    Order {
        /// The previously delivered revision.
        after: i64,
        /// The revision that was delivered out of order.
        revision: i64,
    },
    /// A change is older than the start revision or an earlier progress notification.
    #[error("revision {revision} was delivered, but the lowest expected revision is {from}")]
    Early {
        /// The lowest expected revision.
        from: i64,
        /// The delivered revision.
        revision: i64,
    },
    /// A delivered change does not match the log.
    #[error("{delivered:?} was delivered, but the log has {truth:?}")]
    Untrue {
        /// The delivered change.
        delivered: Change,
        /// The change that the log has at the delivered revision, if any.
        truth: Option<Change>,
    },
    /// A delivered change does not match the watch's filters.
    #[error("{delivered:?} does not match the watch's filters")]
    Unasked {
        /// The delivered change.
        delivered: Change,
    },
    /// A change was skipped.
    #[error("revision {revision} was skipped")]
    Missing {
        /// The skipped revision.
        revision: i64,
    },
    /// The watch continued after it was canceled, or resumed at the wrong revision.
    #[error("the watch resumed at revision {from}, but had received everything before {reached}")]
    Resumed {
        /// The revision at which the watch resumed.
        from: i64,
        /// The first revision not yet delivered.
        reached: i64,
    },
    /// The watch was canceled by a compaction, although its next revision was still available.
    #[error("the watch was canceled by a compaction at {oldest}, but its next revision was {next}")]
    NotGone {
        /// The reported compact revision.
        oldest: i64,
        /// The watch's next revision.
        next: i64,
    },
}

impl Watcher {
    fn wants(&self, change: &Change) -> bool {
        let key = self.keys.as_ref().is_none_or(|keys| keys.contains(&change.key));
        let kind = match self.kinds {
            Kinds::Both => true,
            Kinds::Writes => change.value.is_some(),
            Kinds::Deletions => change.value.is_none(),
        };
        key && kind
    }

    fn first_wanted(&self, log: &ChangeLog, from: i64, upto: i64) -> Option<i64> {
        log.between(from, upto).find(|change| self.wants(change)).map(|change| change.revision)
    }
}

/// Checks a watch's messages against the change log. If `complete` is set, the watch had time to catch up, so
/// it must have delivered every matching change to the end of the log (invariant S3).
pub fn check(watcher: &Watcher, log: &ChangeLog, complete: bool) -> Result<(), Fault> {
    // The lowest revision that may be delivered next, or `None` while the watch is not active.
    let mut next = None;
    let mut reached = i64::MIN;
    for message in &watcher.messages {
        match message {
            Message::Begins { from } => {
                // Resuming at a later revision is valid only if no matching change is skipped.
                if reached != i64::MIN
                    && (*from < reached || watcher.first_wanted(log, reached, from - 1).is_some())
                {
                    return Err(Fault::Resumed { from: *from, reached });
                }
                next = Some(*from);
            }
            Message::Changes(changes) => {
                for change in changes {
                    let from = next.ok_or(Fault::Resumed { from: change.revision, reached })?;
                    next = Some(delivered(watcher, log, from, reached, change)?);
                    reached = change.revision + 1;
                }
            }
            Message::Progress { revision } => {
                let from = next.ok_or(Fault::Resumed { from: *revision, reached })?;
                if let Some(revision) = watcher.first_wanted(log, from, *revision) {
                    return Err(Fault::Missing { revision });
                }
                next = Some(from.max(revision + 1));
                reached = reached.max(revision + 1);
            }
            Message::Compacted { oldest } => {
                let from = next.unwrap_or(reached);
                if from >= *oldest {
                    return Err(Fault::NotGone { oldest: *oldest, next: from });
                }
                // Compacted events cannot be delivered, so the watch may restart at any later revision.
                (next, reached) = (None, i64::MIN);
            }
        }
    }
    let missing = next.filter(|_| complete).and_then(|from| watcher.first_wanted(log, from, log.newest()));
    missing.map_or(Ok(()), |revision| Err(Fault::Missing { revision }))
}

/// Checks one delivered change, given the lowest expected revision `from`. Returns the next expected
/// revision.
fn delivered(
    watcher: &Watcher,
    log: &ChangeLog,
    from: i64,
    reached: i64,
    change: &Change,
) -> Result<i64, Fault> {
    let revision = change.revision;
    if revision < from {
        let order = revision < reached;
        return Err(match order {
            true => Fault::Order { after: reached - 1, revision },
            false => Fault::Early { from, revision },
        });
    }
    let truth = log.at(revision).copied();
    let same = truth.is_some_and(|truth| truth.key == change.key && truth.value == change.value);
    let previous = || log.held(change.key, revision - 1).map(|cell| cell.value);
    if !same || change.before.is_some_and(|before| before != previous()) {
        return Err(Fault::Untrue { delivered: *change, truth });
    }
    if !watcher.wants(change) {
        return Err(Fault::Unasked { delivered: *change });
    }
    match watcher.first_wanted(log, from, revision - 1) {
        Some(revision) => Err(Fault::Missing { revision }),
        None => Ok(revision + 1),
    }
}
