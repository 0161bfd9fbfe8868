//! Limits what all objects of a namespace together add to a routing plan.

use std::collections::HashMap;

use crate::limits;

/// The copies of rules that each namespace has made for additional hosts and listeners.
pub(crate) type Copies = Quota<{ limits::NAMESPACE_COPIES_MAX }>;

/// How much of `MAX` each namespace has spent.
#[derive(Debug, Default)]
pub(crate) struct Quota<const MAX: usize>(HashMap<String, usize>);

impl<const MAX: usize> Quota<MAX> {
    /// Spends `amount` and returns true if the namespace has that much left.
    pub fn spend(&mut self, namespace: &str, amount: usize) -> bool {
        let spent = self.0.entry(namespace.to_owned()).or_default();
        let fits = amount <= MAX - *spent;
        if fits {
            *spent += amount;
        }
        fits
    }
}
