//! Work estimation.
//!
//! Most requests take one priority and fairness seat. A list can take more, because it keeps the server busy
//! for longer.
//!
//! Unlike in Kubernetes, a write takes no extra priority and fairness seats for the watchers that it
//! notifies, because each event is encoded only once.

use api::selector::FieldSelector;
use registry::Registry;

use crate::{limits, request::Attributes};

/// Estimates the seats of a request, before the priority level's per-request limit is applied.
pub(super) fn estimate(registry: &Registry, what: &Attributes) -> usize {
    if what.verb != "list" || !what.name.is_empty() {
        return 1;
    }
    let Some(cached) = registry.cached(&what.gvr()) else { return 1 };
    let selector = FieldSelector::parse(&what.field_selector).unwrap_or_default();
    let cached = match selector.required("spec.nodeName") {
        Some(node) => cached.on_node(node),
        None => cached,
    };
    of_list(cached.in_namespace(&what.namespace).map(|object| object.json.len()))
}

/// Returns the seats for a list of objects with these sizes in bytes. Stops iterating at the maximum.
fn of_list(sizes: impl Iterator<Item = usize>) -> usize {
    let mut bytes = 0;
    for size in sizes {
        bytes += size;
        if bytes >= limits::LIST_SEATS_MAX * limits::LIST_BYTES_PER_SEAT {
            break;
        }
    }
    bytes.div_ceil(limits::LIST_BYTES_PER_SEAT).clamp(1, limits::LIST_SEATS_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_takes_seats_by_its_bytes() {
        let seats = |objects: usize| of_list(std::iter::repeat_n(1000, objects));
        assert_eq!([seats(0), seats(100), seats(101), seats(usize::MAX)], [1, 1, 2, limits::LIST_SEATS_MAX]);
    }
}
