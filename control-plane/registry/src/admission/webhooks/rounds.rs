//! Webhook reinvocation.
//!
//! Which webhooks are asked a second time, because others changed the object after them.
//!
//! Mutating admission runs once, and once more if a webhook changed something: in the second round the built-in plugins see everything, and of
//! the webhooks those whose `reinvocationPolicy` is `IfNeeded` and after whose first call the object changed. There is no third round. The rules
//! are those of k8s.io/apiserver `pkg/admission/plugin/webhook/mutating/reinvocationcontext.go`.

use std::collections::BTreeSet;

use serde_json::Value;

/// The rounds of one request. Webhooks are named by their place in the order of calls.
#[derive(Debug, Default)]
pub(crate) struct Rounds {
    is_second: bool,
    is_changed: bool,
    /// Called, willing to be called again, and nothing has changed since.
    called: BTreeSet<usize>,
    /// To be called again.
    due: BTreeSet<usize>,
    /// What the webhooks of the first round left behind.
    left: Option<Value>,
}

impl Rounds {
    /// A round of webhooks begins with `object`.
    pub(super) fn begin(&mut self, object: &Value) {
        if self.is_second && self.left.take().is_some_and(|left| left != *object) {
            self.due.append(&mut self.called);
        }
    }

    /// Whether a webhook is passed over. One that did not match in the first round is not called in the second.
    pub(super) fn skips(&self, webhook: usize) -> bool {
        self.is_second && !self.due.contains(&webhook)
    }

    /// Which call of a request this is, as keys of audit annotations say it.
    pub(super) fn call(&self, webhook: usize) -> String {
        format!("round_{}_index_{webhook}", u8::from(self.is_second))
    }

    /// A webhook was called.
    pub(super) fn called(&mut self, webhook: usize, has_changed: bool, again: bool) {
        if has_changed {
            self.due.append(&mut self.called);
            self.is_changed = true;
        }
        if again {
            self.called.insert(webhook);
        }
    }

    /// A round of webhooks ends with `object`.
    pub(super) fn end(&mut self, object: &Value) {
        if !self.is_second && !self.called.is_empty() {
            self.left = Some(object.clone());
        }
    }

    /// Whether there is a second round, which then begins.
    pub(crate) fn again(&mut self) -> bool {
        let again = self.is_changed && !self.is_second;
        self.is_second = true;
        again
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Runs two rounds of webhooks, each given as (changes something, wants to be called again). Says who is called in the second.
    fn second(webhooks: &[(bool, bool)], changed_between: bool) -> Option<Vec<usize>> {
        let mut rounds = Rounds::default();
        rounds.begin(&json!(0));
        for (at, (changes, again)) in webhooks.iter().enumerate() {
            assert!(!rounds.skips(at));
            rounds.called(at, *changes, *again);
        }
        rounds.end(&json!(1));
        if !rounds.again() {
            return None;
        }
        rounds.begin(&json!(if changed_between { 2 } else { 1 }));
        let called = (0..webhooks.len()).filter(|at| !rounds.skips(*at)).collect();
        assert!(!rounds.again(), "there is no third round");
        Some(called)
    }

    #[test]
    fn webhooks_are_called_again_only_if_something_changed_after_them() {
        for (webhooks, changed_between, expected) in [
            (vec![(false, true), (false, true)], false, None),
            // Whoever changed it last knows what it looks like.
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
