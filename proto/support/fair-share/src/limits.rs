//! Decides whether a tenant may take more of a budget. Pure.

/// The size of a budget and how it is divided.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Units for all tenants together.
    pub capacity: usize,
    /// How many of them one tenant may hold.
    pub share: Share,
    /// Additional units for administrators who are refused as tenants.
    pub reserve: usize,
}

/// How many units one tenant may hold.
#[derive(Clone, Copy, Debug)]
pub enum Share {
    /// At most this many.
    Fixed(usize),
    /// A share that shrinks as the budget fills, so each greedy tenant leaves a part of what it found.
    Fair {
        /// A tenant may hold this multiple of the free units: with 1 it takes half of what it finds, with 9 it takes nine tenths.
        factor: usize,
        /// Units that do not count as free. They back the guarantee.
        floor: usize,
        /// Units that a tenant may hold as long as any are left.
        guaranteed: usize,
    },
}

impl Limits {
    /// The usual division: one tenant gets up to three eighths, the last quarter is for tenants that hold little, and administrators
    /// have a quarter on top.
    pub const fn fair(capacity: usize) -> Self {
        let share = Share::Fair { factor: 1, floor: capacity / 4, guaranteed: capacity.div_ceil(128) };
        Self { capacity, share, reserve: capacity.div_ceil(4) }
    }

    /// Every tenant may hold up to `share` units. There is no reserve.
    pub const fn fixed(capacity: usize, share: usize) -> Self {
        Self { capacity, share: Share::Fixed(share), reserve: 0 }
    }

    /// Whether a tenant that holds `held` of the `used` units may take `amount` more.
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
