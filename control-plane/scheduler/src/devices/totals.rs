//! Counts a node's devices of one DeviceClass, to score the extended resource that the class provides.

use expressions::Budget;

use super::{Devices, allocator::pools_of};
use crate::cluster::Node;

impl Devices {
    /// Returns how many of the class's devices on the node are allocated, and how many there are. Returns
    /// `None` if the class is missing or one of its selectors fails.
    pub(crate) fn totals(&self, class: &str, node: &Node, budget: &mut Budget) -> Option<(i64, i64)> {
        let written = self.classes.get(class)?.spec.iter().flat_map(|spec| spec.selectors.iter().flatten());
        let mut selectors = Vec::new();
        for cel in written.filter_map(|selector| selector.cel.as_ref()) {
            selectors.push((&cel.expression, self.selectors.compile(&cel.expression).ok()?));
        }
        let (mut used, mut all) = (0, 0);
        for pool in pools_of(node, self) {
            let usage = self.usage.get(&pool.id);
            'devices: for at in (0..pool.len()).filter(|at| pool.reach(*at).includes(node)) {
                for (text, selector) in &selectors {
                    if !pool.matches(at, text, selector, budget).ok()? {
                        continue 'devices;
                    }
                }
                all += 1;
                used += i64::from(usage.is_some_and(|usage| usage.contains_key(&pool.device(at).name)));
            }
        }
        Some((used, all))
    }
}
