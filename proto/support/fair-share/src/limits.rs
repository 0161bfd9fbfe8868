//! Pure logic that decides whether a tenant may acquire more units from a budget.

/// The size of a budget and how it is divided.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// The total number of units shared by all tenants.
    pub capacity: usize,
    /// The limit for a single tenant.
    pub share: Share,
    /// Additional units for administrators whose regular share is exhausted.
    pub reserve: usize,
}

/// How many units one tenant may hold.
#[derive(Clone, Copy, Debug)]
pub enum Share {
    /// A fixed maximum number of units.
    Fixed(usize),
    /// A share that shrinks as the budget fills, so a greedy tenant always leaves some capacity for others.
    Fair {
        /// A tenant may hold up to this many times the units that remain free. With 1 it can take half of the
        /// available units, and with 9 it can take 90%.
        factor: usize,
        /// Units excluded from the free capacity when computing shares, so that `guaranteed` can be honored.
        floor: usize,
        /// The minimum share for each tenant, as long as capacity remains.
        guaranteed: usize,
    },
}

impl Limits {
    /// Returns the default limits. A single tenant may use up to 3/8 of the capacity, the last quarter is
    /// kept for tenants with low usage, and administrators have an extra quarter in reserve.
    pub const fn fair(capacity: usize) -> Self {
        let share = Share::Fair { factor: 1, floor: capacity / 4, guaranteed: capacity.div_ceil(128) };
        Self { capacity, share, reserve: capacity.div_ceil(4) }
    }

    /// Every tenant may hold up to `share` units. There is no reserve.
    pub const fn fixed(capacity: usize, share: usize) -> Self {
        Self { capacity, share: Share::Fixed(share), reserve: 0 }
    }

    /// Whether a tenant may acquire `amount` more units, given its own usage `held` and the total usage
    /// `used`.
    pub(crate) fn admits(&self, used: usize, held: usize, amount: usize) -> bool {
        let free = self.capacity - used;
        let share = match self.share {
            Share::Fixed(share) => share,
            Share::Fair { factor, floor, guaranteed } => {
                free.saturating_sub(floor).saturating_mul(factor).max(guaranteed)
            }
        };
        amount <= free && held + amount <= share
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_greedy_tenant_leaves_room_for_the_next() {
        let generous = Share::Fair { factor: 9, floor: 10, guaranteed: 4 };
        for (limits, expected) in [
            (Limits::fair(64), [24, 12, 6, 3, 2, 1, 1]),
            (Limits::fair(4), [2, 1, 1, 0, 0, 0, 0]),
            (Limits::fixed(10, 4), [4, 4, 2, 0, 0, 0, 0]),
            (Limits { capacity: 110, share: generous, reserve: 0 }, [90, 9, 4, 4, 3, 0, 0]),
        ] {
            let mut used = 0;
            let taken = expected.map(|_| {
                let count = (0..1000).take_while(|held| limits.admits(used + held, *held, 1)).count();
                used += count;
                count
            });
            assert_eq!(taken, expected, "{limits:?}");
        }
    }
}
