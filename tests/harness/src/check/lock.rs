//! Checks a lock for mutual exclusion, increasing fencing tokens (invariant S10), and leases that do not
//! expire early (invariant S9).
//!
//! There are two checks. One uses the intervals in which clients held the lock by their own clocks. The other
//! uses revisions from a watch: the lifetimes of lock keys, and the writes that they protected.

/// An interval in which a client was guaranteed to hold the lock: from the lock response until the unlock
/// request, or until the earliest possible lease expiry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HoldInterval {
    /// The fencing token: the revision that created the holder's key.
    pub token: i64,
    /// The start time.
    pub from: u64,
    /// The end time.
    pub until: u64,
}

/// A key in the lock's wait queue. The oldest existing key holds the lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LockKey {
    /// The key's create revision.
    pub token: i64,
    /// The revision at which the key was deleted, if any.
    pub gone: Option<i64>,
}

/// A committed write that was conditional on a lock key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Guarded {
    /// The revision that created the key.
    pub token: i64,
    /// The revision of the write.
    pub revision: i64,
}

/// A lease as observed by its holder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lease {
    /// The earliest valid expiry: the send time of the last acknowledged renewal plus the TTL.
    pub promised: u64,
    /// When the holder learned that the lease or its key was gone, unless the holder revoked it.
    pub lost: Option<u64>,
}

/// A violation of the lock's guarantees.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Fault {
    /// Two clients held the lock at the same time.
    #[error("{first:?} and {second:?} overlap")]
    Both {
        /// The earlier holder.
        first: HoldInterval,
        /// The later holder.
        second: HoldInterval,
    },
    /// The fencing token did not increase.
    #[error("{second:?} comes after {first:?}")]
    Token {
        /// The earlier holder.
        first: HoldInterval,
        /// The later holder.
        second: HoldInterval,
    },
    /// A write was committed although its key did not hold the lock.
    #[error("{write:?} was made while {holder:?} held the lock")]
    Unguarded {
        /// The write.
        write: Guarded,
        /// The lock's holder at the revision of the write, if any.
        holder: Option<LockKey>,
    },
    /// A lease expired before its TTL.
    #[error("{lease:?} expired too early")]
    Early {
        /// The lease.
        lease: Lease,
    },
}

/// Checks the hold intervals of one lock, which may be passed in any order.
pub fn check(holders: &[HoldInterval]) -> Result<(), Fault> {
    let mut holders = holders.to_vec();
    holders.sort_unstable_by_key(|held| (held.from, held.until));
    for pair in holders.windows(2) {
        let (first, second) = (pair[0], pair[1]);
        if second.from < first.until {
            return Err(Fault::Both { first, second });
        }
        if second.token <= first.token {
            return Err(Fault::Token { first, second });
        }
    }
    Ok(())
}

/// Checks that each write came from the lock's holder at that revision.
pub fn check_writes(places: &[LockKey], writes: &[Guarded]) -> Result<(), Fault> {
    for write in writes {
        let lives = |place: &&LockKey| {
            place.token < write.revision && place.gone.is_none_or(|gone| gone > write.revision)
        };
        let holder = places.iter().filter(lives).min_by_key(|place| place.token).copied();
        if holder.is_none_or(|holder| holder.token != write.token) {
            return Err(Fault::Unguarded { write: *write, holder });
        }
    }
    Ok(())
}

/// Checks that no lease expired early.
pub fn check_leases(leases: &[Lease]) -> Result<(), Fault> {
    let early = |lease: &&Lease| lease.lost.is_some_and(|lost| lost < lease.promised);
    leases.iter().find(early).map_or(Ok(()), |lease| Err(Fault::Early { lease: *lease }))
}

/// Runs all checks on a lock's history.
pub fn check_all(lock_history: &LockHistory) -> Result<(), Fault> {
    check(&lock_history.holders)?;
    check_writes(&lock_history.places, &lock_history.writes)?;
    check_leases(&lock_history.leases)
}

/// The recorded history of one lock.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LockHistory {
    /// The intervals in which clients held the lock.
    pub holders: Vec<HoldInterval>,
    /// The keys in the wait queue.
    pub places: Vec<LockKey>,
    /// The writes that the lock protected.
    pub writes: Vec<Guarded>,
    /// The leases of the lock keys.
    pub leases: Vec<Lease>,
}
