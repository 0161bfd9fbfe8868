//! A pure model of link latency, loss and bandwidth. The caller supplies time and randomness.

use std::time::{Duration, Instant};

use rand::Rng;

/// The network conditions of a link.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct LinkConditions {
    /// The one-way latency.
    pub delay: Duration,
    /// The maximum deviation from `delay`.
    pub jitter: Duration,
    /// The probability that a chunk is lost. TCP retransmits it, which delays all later data.
    pub loss: f64,
    /// The probability that a chunk resets its connection.
    pub reset: f64,
    /// The bandwidth in bytes per second, or 0 for unlimited.
    pub rate: u64,
}

/// TCP's minimum retransmission timeout, doubled for each consecutive loss.
const RESEND: Duration = Duration::from_millis(200);
/// Maximum consecutive losses. More would amount to an outage, which the partition faults already test.
const LOSSES_MAX: u32 = 4;

impl LinkConditions {
    /// A link without faults.
    pub const HEALTHY: Self =
        Self { delay: Duration::ZERO, jitter: Duration::ZERO, loss: 0.0, reset: 0.0, rate: 0 };
}

/// The outcome of sending a chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Delivery {
    /// The chunk is delivered.
    Arrives {
        /// The delivery time.
        at: Instant,
        /// The number of retransmissions.
        lost: u32,
    },
    /// The connection is reset.
    Reset,
}

/// One direction of a connection, which delivers chunks in order.
#[derive(Clone, Copy, Debug, Default)]
pub struct LinkQueue {
    last: Option<Instant>,
}

impl LinkQueue {
    /// Decides the outcome for a chunk of `bytes` bytes.
    pub fn fate(
        &mut self,
        conditions: LinkConditions,
        now: Instant,
        bytes: usize,
        rng: &mut impl Rng,
    ) -> Delivery {
        if conditions.reset > 0.0 && rng.random_bool(conditions.reset) {
            return Delivery::Reset;
        }
        let mut lost = 0;
        while lost < LOSSES_MAX && conditions.loss > 0.0 && rng.random_bool(conditions.loss) {
            lost += 1;
        }
        let stalled = RESEND * ((1 << lost) - 1);
        let spread = rng.random_range(0.0..=2.0);
        let under_way =
            (conditions.delay + conditions.jitter.mul_f64(spread)).saturating_sub(conditions.jitter);
        let on_the_wire = match conditions.rate {
            0 => Duration::ZERO,
            rate => Duration::from_secs_f64(bytes as f64 / rate as f64),
        };
        let before = self.last.map_or(now, |last| last + on_the_wire);
        let at = before.max(now + under_way + stalled + on_the_wire);
        self.last = Some(at);
        Delivery::Arrives { at, lost }
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;
    use rand::rngs::StdRng;

    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// Sends a 1,000-byte chunk every millisecond, and returns the arrival times in milliseconds.
    fn arrivals(conditions: LinkConditions, pieces: u32) -> Vec<u128> {
        let (mut course, mut rng) = (LinkQueue::default(), StdRng::seed_from_u64(1));
        let start = Instant::now();
        let arrival = |number| match course.fate(conditions, start + MS * number, 1000, &mut rng) {
            Delivery::Arrives { at, .. } => Some((at - start).as_millis()),
            Delivery::Reset => None,
        };
        (0..pieces).map_while(arrival).collect()
    }

    #[test]
    fn a_healthy_link_adds_no_delay() {
        assert_eq!(arrivals(LinkConditions::HEALTHY, 4), [0, 1, 2, 3]);
    }

    #[test]
    fn pieces_arrive_in_order_within_delay_and_jitter() {
        let conditions = LinkConditions { delay: 75 * MS, jitter: 50 * MS, ..LinkConditions::HEALTHY };
        let arrivals = arrivals(conditions, 100);
        assert!(arrivals.is_sorted());
        assert!(
            arrivals.iter().zip(0..).all(|(at, sent)| (sent + 25..=99 + 125).contains(at)),
            "{arrivals:?}"
        );
        assert!(arrivals.iter().collect::<std::collections::BTreeSet<_>>().len() > 5, "it varies");
    }

    #[test]
    fn a_loss_delays_later_chunks() {
        let arrivals = arrivals(LinkConditions { loss: 0.1, ..LinkConditions::HEALTHY }, 200);
        assert!(arrivals.is_sorted());
        let stalls = arrivals.windows(2).filter(|pair| pair[1] > pair[0] + 50).count();
        assert!(stalls > 0 && arrivals[199] >= 200, "{arrivals:?}");
    }

    #[test]
    fn a_bandwidth_limit_delays_delivery() {
        // 1000 bytes at 8000 bytes a second take 125 ms.
        assert_eq!(arrivals(LinkConditions { rate: 8000, ..LinkConditions::HEALTHY }, 3), [125, 250, 375]);
    }

    #[test]
    fn a_reset_ends_the_connection() {
        assert_eq!(arrivals(LinkConditions { reset: 1.0, ..LinkConditions::HEALTHY }, 3), []);
    }
}
