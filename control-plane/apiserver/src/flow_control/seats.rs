//! Work estimation.
//!
//! How many seats a request takes: one, and more for a list, which keeps the server busy for longer.
//!
//! Writes take no further seats for the watchers that hear of them, as they do upstream: here an event is encoded once for all of them.

use api::selector::FieldSelector;
use registry::Registry;

use crate::{limits, request::Attributes};

/// The seats of a request, before the limit of its priority level.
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

/// For objects of these sizes. Only as many are looked at as can change the answer.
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
