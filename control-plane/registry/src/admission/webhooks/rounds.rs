//! Webhook reinvocation.
//!
//! Tracks which webhooks must be called again because the object changed after their first call.
//!
//! Mutating admission runs a second round if a webhook changed the object. That round runs all built-in
//! plugins, and each webhook with `reinvocationPolicy: IfNeeded` if the object changed after its first call.
//! There is no third round. Follows k8s.io/apiserver
//! `pkg/admission/plugin/webhook/mutating/reinvocationcontext.go`.

use std::collections::BTreeSet;

use serde_json::Value;

/// The reinvocation state of one request. Webhooks are identified by their index in call order.
#[derive(Debug, Default)]
pub(crate) struct Rounds {
    is_second: bool,
    is_changed: bool,
    /// Reinvocable webhooks that were called since the object last changed.
    called: BTreeSet<usize>,
    /// Webhooks to call again in the second round.
    due: BTreeSet<usize>,
    /// The object at the end of the first round.
    left: Option<Value>,
}

impl Rounds {
    /// Starts a round of mutating webhook calls, with `object` as its input.
    pub(super) fn begin(&mut self, object: &Value) {
        if self.is_second && self.left.take().is_some_and(|left| left != *object) {
            self.due.append(&mut self.called);
        }
    }

    /// Whether to skip a webhook. A webhook that did not match in the first round is not called in the
    /// second.
    pub(super) fn skips(&self, webhook: usize) -> bool {
        self.is_second && !self.due.contains(&webhook)
    }

    /// Returns the call's identifier for audit annotation keys.
    pub(super) fn call(&self, webhook: usize) -> String {
        format!("round_{}_index_{webhook}", u8::from(self.is_second))
    }

    /// Records a webhook call.
    pub(super) fn record_call(&mut self, webhook: usize, has_changed: bool, again: bool) {
        if has_changed {
            self.due.append(&mut self.called);
            self.is_changed = true;
        }
        if again {
            self.called.insert(webhook);
        }
    }

    /// Finishes a round of mutating webhook calls, with `object` as its output.
    pub(super) fn end(&mut self, object: &Value) {
        if !self.is_second && !self.called.is_empty() {
            self.left = Some(object.clone());
        }
    }

    /// Advances to the second round, and returns whether it is needed.
    pub(crate) fn begin_second_round(&mut self) -> bool {
        let again = self.is_changed && !self.is_second;
        self.is_second = true;
        again
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Simulates two rounds of webhooks, each given as (mutates, is reinvocable). Returns those called in the
    /// second round.
    fn second(webhooks: &[(bool, bool)], changed_between: bool) -> Option<Vec<usize>> {
        let mut rounds = Rounds::default();
        rounds.begin(&json!(0));
        for (at, (changes, again)) in webhooks.iter().enumerate() {
            assert!(!rounds.skips(at));
            rounds.record_call(at, *changes, *again);
        }
        rounds.end(&json!(1));
        if !rounds.begin_second_round() {
            return None;
        }
        rounds.begin(&json!(if changed_between { 2 } else { 1 }));
        let called = (0..webhooks.len()).filter(|at| !rounds.skips(*at)).collect();
        assert!(!rounds.begin_second_round(), "there is no third round");
        Some(called)
    }

    #[test]
    fn webhooks_are_reinvoked_only_after_later_mutations() {
        for (webhooks, changed_between, expected) in [
            (vec![(false, true), (false, true)], false, None),
            // A webhook is not reinvoked for its own change.
            (vec![(true, true)], false, Some(vec![])),
            (vec![(true, true)], true, Some(vec![0])),
            (vec![(false, true), (true, true)], false, Some(vec![0])),
            (vec![(false, false), (true, false)], false, Some(vec![])),
            (vec![(true, true), (true, true), (false, true)], false, Some(vec![0])),
            (vec![(true, true), (true, true), (false, true)], true, Some(vec![0, 1, 2])),
        ] {
            assert_eq!(second(&webhooks, changed_between), expected, "{webhooks:?} {changed_between}");
        }
    }
}
