//! Scaling behavior.
//!
//! Applies stabilization windows, scaling policies and replica bounds. Performs no I/O.

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::autoscaling::v2::{HPAScalingPolicy, HPAScalingRules, HorizontalPodAutoscalerBehavior};

/// Recent recommendations and scaling events.
#[derive(Debug, Default)]
pub(super) struct History {
    recommended: Vec<(Timestamp, i32)>,
    added: Vec<(Timestamp, i32)>,
    removed: Vec<(Timestamp, i32)>,
}

/// The target's current, minimum and maximum replicas.
#[derive(Clone, Copy, Debug)]
pub(super) struct Bounds {
    pub(super) current: i32,
    pub(super) min: i32,
    pub(super) max: i32,
}

/// A status condition's reason and message.
type ConditionReason = (&'static str, &'static str);

/// The final replica count, with the reasons for any stabilization or limiting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct NormalizedReplicas {
    pub(super) replicas: i32,
    pub(super) stable: ConditionReason,
    pub(super) is_limited: bool,
    pub(super) limit: ConditionReason,
}

const READY: ConditionReason = ("ReadyForNewScale", "recommended size matches current size");
const UP_STABILIZED: ConditionReason = (
    "ScaleUpStabilized",
    "recent recommendations were lower than current one, applying the lowest recent recommendation",
);
const DOWN_STABILIZED: ConditionReason = (
    "ScaleDownStabilized",
    "recent recommendations were higher than current one, applying the highest recent recommendation",
);
const IN_RANGE: ConditionReason = ("DesiredWithinRange", "the desired count is within the acceptable range");
const TOO_MANY: ConditionReason =
    ("TooManyReplicas", "the desired replica count is more than the maximum replica count");
const TOO_FEW: ConditionReason =
    ("TooFewReplicas", "the desired replica count is less than the minimum replica count");
const TOO_FAST_UP: ConditionReason =
    ("ScaleUpLimit", "the desired replica count is increasing faster than the maximum scale rate");
const TOO_FAST_DOWN: ConditionReason =
    ("ScaleDownLimit", "the desired replica count is decreasing faster than the maximum scale rate");

impl History {
    /// Records the initial replica count as a recommendation, so that a newly started controller does not
    /// scale down immediately.
    pub(super) fn begin(&mut self, current: i32, now: Timestamp) {
        if self.recommended.is_empty() {
            self.recommended.push((now, current));
        }
    }

    /// Records a scaling event, unless the autoscaler has no `behavior` with policies that count it.
    pub(super) fn record_scale_event(
        &mut self,
        behavior: Option<&HorizontalPodAutoscalerBehavior>,
        from: i32,
        to: i32,
        now: Timestamp,
    ) {
        let Some(behavior) = behavior else { return };
        let (changes, rules) = if to > from {
            (&mut self.added, Rules::up(behavior))
        } else {
            (&mut self.removed, Rules::down(behavior, SignedDuration::ZERO))
        };
        let longest = rules.policies.iter().map(|policy| policy.period_seconds).max().unwrap_or(0);
        remember(changes, SignedDuration::from_secs(longest.into()), now, (to - from).abs());
    }

    fn since(&self, window: SignedDuration, now: Timestamp) -> impl Iterator<Item = i32> {
        let is_recent = move |(at, _): &&(Timestamp, i32)| now.duration_since(*at) < window;
        self.recommended.iter().filter(is_recent).map(|(_, replicas)| *replicas)
    }

    /// Returns the replica count `seconds` ago.
    fn size_before(&self, seconds: i32, current: i32, now: Timestamp) -> i32 {
        let period = SignedDuration::from_secs(i64::from(seconds));
        let sum = |changes: &[(Timestamp, i32)]| -> i32 {
            let recent = changes.iter().filter(|(at, _)| now.duration_since(*at) < period);
            recent.map(|(_, change)| *change).fold(0, i32::saturating_add)
        };
        current.saturating_add(sum(&self.removed) - sum(&self.added))
    }
}

/// Adds an entry in place of one that is older than `retention`, if any. As in Kubernetes, a policy with a long
/// period therefore counts only some of the earlier scaling in the opposite direction.
fn remember(list: &mut Vec<(Timestamp, i32)>, retention: SignedDuration, now: Timestamp, number: i32) {
    match list.iter().rposition(|(at, _)| now.duration_since(*at) > retention) {
        Some(outdated) => list[outdated] = (now, number),
        None => list.push((now, number)),
    }
}

/// The scaling rules for one direction, with defaults applied.
struct Rules {
    window: SignedDuration,
    select: String,
    policies: Vec<HPAScalingPolicy>,
}

impl Rules {
    fn up(behavior: &HorizontalPodAutoscalerBehavior) -> Self {
        Self::new(behavior.scale_up.as_ref(), SignedDuration::ZERO, &[("Pods", 4), ("Percent", 100)])
    }

    fn down(behavior: &HorizontalPodAutoscalerBehavior, window: SignedDuration) -> Self {
        Self::new(behavior.scale_down.as_ref(), window, &[("Percent", 100)])
    }

    /// Fills unset fields with the API defaults. `policies` lists the type and value of each default policy.
    fn new(rules: Option<&HPAScalingRules>, window: SignedDuration, policies: &[(&str, i32)]) -> Self {
        let seconds = rules.and_then(|rules| rules.stabilization_window_seconds);
        let select = rules.and_then(|rules| rules.select_policy.clone());
        let own = rules.and_then(|rules| rules.policies.clone()).filter(|policies| !policies.is_empty());
        let usual = |(kind, value): &(&str, i32)| HPAScalingPolicy {
            type_: (*kind).to_owned(),
            value: *value,
            period_seconds: 15,
        };
        Self {
            window: seconds.map_or(window, |seconds| SignedDuration::from_secs(i64::from(seconds))),
            select: select.unwrap_or_else(|| "Max".to_owned()),
            policies: own.unwrap_or_else(|| policies.iter().map(usual).collect()),
        }
    }

    /// Returns the replica limit that the policies impose. `sign` is 1 for scaling up and -1 for scaling
    /// down.
    fn limit(&self, sign: i32, current: i32, history: &History, now: Timestamp) -> i32 {
        let limits = self.policies.iter().map(|policy| {
            let before = history.size_before(policy.period_seconds, current, now);
            if policy.type_ == "Pods" {
                return before.saturating_add(sign * policy.value);
            }
            let scaled = f64::from(before) * (1.0 + f64::from(sign * policy.value) / 100.0);
            // Round in the direction of scaling, so that the count can always change.
            if sign > 0 { (scaled.ceil() as i32).max(1) } else { scaled as i32 }
        });
        let farthest = match self.select.as_str() {
            "Disabled" => None,
            "Min" => limits.min_by_key(|limit| limit.saturating_mul(sign)),
            _ => limits.max_by_key(|limit| limit.saturating_mul(sign)),
        };
        // Recent scaling may already exceed the policy limit.
        let limit = farthest.unwrap_or(current);
        if sign > 0 { limit.max(current) } else { limit.min(current) }
    }
}

/// Stabilizes and limits a recommendation, and adds it to the history. `downscale` is the default scale-down
/// stabilization window.
pub(super) fn settle(
    behavior: Option<&HorizontalPodAutoscalerBehavior>,
    bounds: Bounds,
    wanted: i32,
    history: &mut History,
    downscale: SignedDuration,
    now: Timestamp,
) -> NormalizedReplicas {
    let settled = match behavior {
        None => normalize_default(bounds, wanted, history, downscale, now),
        Some(behavior) => normalize_with_behavior(behavior, bounds, wanted, history, downscale, now),
    };
    let longest =
        behavior.map_or(downscale, |own| Rules::up(own).window.max(Rules::down(own, downscale).window));
    remember(&mut history.recommended, longest, now, wanted);
    settled
}

fn settled(
    stable: i32,
    wanted: i32,
    held: ConditionReason,
    replicas: i32,
    limit: ConditionReason,
) -> NormalizedReplicas {
    let is_limited = replicas != stable;
    let (stable, limit) =
        (if stable == wanted { READY } else { held }, if is_limited { limit } else { IN_RANGE });
    NormalizedReplicas { replicas, stable, is_limited, limit }
}

/// Applies the rules for an autoscaler without `behavior`: scale up to at most double the replicas or 4,
/// whichever is larger.
fn normalize_default(
    bounds: Bounds,
    wanted: i32,
    history: &History,
    downscale: SignedDuration,
    now: Timestamp,
) -> NormalizedReplicas {
    let stable = history.since(downscale, now).fold(wanted, i32::max);
    let fastest = bounds.current.saturating_mul(2).max(4);
    let (max, why) = if bounds.max > fastest { (fastest, TOO_FAST_UP) } else { (bounds.max, TOO_MANY) };
    let (replicas, limit) = if stable < bounds.min { (bounds.min, TOO_FEW) } else { (stable.min(max), why) };
    settled(stable, wanted, DOWN_STABILIZED, replicas, limit)
}

fn normalize_with_behavior(
    behavior: &HorizontalPodAutoscalerBehavior,
    bounds: Bounds,
    wanted: i32,
    history: &History,
    downscale: SignedDuration,
    now: Timestamp,
) -> NormalizedReplicas {
    let Bounds { current, min, max } = bounds;
    let (up, down) = (Rules::up(behavior), Rules::down(behavior, downscale));
    let lowest = history.since(up.window, now).fold(wanted, i32::min);
    let highest = history.since(down.window, now).fold(wanted, i32::max);
    let stable = current.max(lowest).min(highest);
    let held = if wanted >= current { UP_STABILIZED } else { DOWN_STABILIZED };
    let (replicas, limit) = if stable > current {
        let fastest = up.limit(1, current, history, now);
        if max > fastest { (stable.min(fastest), TOO_FAST_UP) } else { (stable.min(max), TOO_MANY) }
    } else if stable < current {
        let fastest = down.limit(-1, current, history, now);
        if min < fastest { (stable.max(fastest), TOO_FAST_DOWN) } else { (stable.max(min), TOO_FEW) }
    } else {
        (stable, IN_RANGE)
    };
    settled(stable, wanted, held, replicas, limit)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    const DOWNSCALE: SignedDuration = SignedDuration::from_mins(5);

    fn at(seconds: i64) -> Timestamp {
        Timestamp::from_second(1_000_000 + seconds).unwrap()
    }

    /// Applies the timed recommendations in order, and asserts the final replica count and reasons.
    fn check(behavior: Value, from: i32, steps: &[(i64, i32)], expect: (i32, &str, &str)) {
        let behavior: Option<HorizontalPodAutoscalerBehavior> = serde_json::from_value(behavior).unwrap();
        let (mut history, mut current, mut reasons) = (History::default(), from, ("", ""));
        history.begin(current, at(0));
        for (seconds, wanted) in steps {
            let bounds = Bounds { current, min: 2, max: 20 };
            let got = settle(behavior.as_ref(), bounds, *wanted, &mut history, DOWNSCALE, at(*seconds));
            reasons = (got.stable.0, got.limit.0);
            if got.replicas != current {
                history.record_scale_event(behavior.as_ref(), current, got.replicas, at(*seconds));
                current = got.replicas;
            }
        }
        assert_eq!((current, reasons.0, reasons.1), expect, "{steps:?} {behavior:?}");
    }

    #[test]
    fn without_rules_a_target_doubles_and_shrinks_after_a_while() {
        check(Value::Null, 5, &[(1, 7)], (7, "ReadyForNewScale", "DesiredWithinRange"));
        check(Value::Null, 5, &[(1, 15)], (10, "ReadyForNewScale", "ScaleUpLimit"));
        check(Value::Null, 15, &[(1, 25)], (20, "ReadyForNewScale", "TooManyReplicas"));
        check(Value::Null, 5, &[(1, 3), (200, 3)], (5, "ScaleDownStabilized", "DesiredWithinRange"));
        check(Value::Null, 5, &[(1, 3), (300, 1)], (3, "ScaleDownStabilized", "DesiredWithinRange"));
        check(Value::Null, 5, &[(400, 1)], (2, "ReadyForNewScale", "TooFewReplicas"));
    }

    #[test]
    fn extreme_policies_and_sizes_do_not_overflow() {
        let policy = json!({"type": "Percent", "value": i32::MAX, "periodSeconds": 60});
        let down = json!({"scaleDown": {"stabilizationWindowSeconds": 0, "policies": [policy]}});
        check(down, 200, &[(1, 3)], (3, "ReadyForNewScale", "DesiredWithinRange"));
        let mut history = History::default();
        (0..2).for_each(|_| history.record_scale_event(Some(&Default::default()), i32::MAX, 1, at(0)));
        assert_eq!(history.size_before(60, 1, at(1)), i32::MAX);
    }

    #[test]
    fn policies_limit_the_scaling_rate() {
        let pods = |period: i32| json!({"type": "Pods", "value": 2, "periodSeconds": period});
        let percent = json!({"type": "Percent", "value": 50, "periodSeconds": 60});
        let up = |select: &str| json!({"scaleUp": {"selectPolicy": select, "policies": [pods(60), percent]}});
        check(up("Max"), 10, &[(1, 20)], (15, "ReadyForNewScale", "ScaleUpLimit"));
        check(up("Min"), 10, &[(1, 20)], (12, "ReadyForNewScale", "ScaleUpLimit"));
        check(up("Min"), 10, &[(1, 20), (30, 20)], (12, "ReadyForNewScale", "ScaleUpLimit"));
        check(up("Min"), 10, &[(1, 20), (61, 20)], (14, "ReadyForNewScale", "ScaleUpLimit"));
        check(up("Disabled"), 10, &[(1, 20)], (10, "ReadyForNewScale", "ScaleUpLimit"));
        let down = |select: &str| {
            let policies = json!([pods(60), percent]);
            json!({"scaleDown": {"stabilizationWindowSeconds": 0, "selectPolicy": select, "policies": policies}})
        };
        check(down("Max"), 10, &[(1, 2)], (5, "ReadyForNewScale", "ScaleDownLimit"));
        check(down("Min"), 10, &[(1, 2)], (8, "ReadyForNewScale", "ScaleDownLimit"));
        check(down("Disabled"), 10, &[(1, 2)], (10, "ReadyForNewScale", "ScaleDownLimit"));
        check(json!({}), 3, &[(1, 20)], (7, "ReadyForNewScale", "ScaleUpLimit"));
    }

    #[test]
    fn history_is_kept_only_for_the_rules_in_effect() {
        let policy = json!({"type": "Pods", "value": 2, "periodSeconds": 600});
        let down = json!({"scaleDown": {"stabilizationWindowSeconds": 0, "policies": [policy]}});
        check(down, 2, &[(1, 20), (17, 20), (33, 2)], (4, "ReadyForNewScale", "ScaleDownLimit"));
        let mut history = History::default();
        history.record_scale_event(None, 2, 4, at(0));
        assert_eq!(history.size_before(60, 4, at(1)), 4);
        for (seconds, wanted) in [(0, 9), (400, 4)] {
            settle(
                None,
                Bounds { current: 4, min: 2, max: 20 },
                wanted,
                &mut history,
                DOWNSCALE,
                at(seconds),
            );
        }
        assert_eq!(history.recommended, [(at(400), 4)]);
    }

    #[test]
    fn stabilization_windows_delay_scaling() {
        let up = json!({"scaleUp": {"stabilizationWindowSeconds": 60}});
        check(up.clone(), 5, &[(1, 8)], (5, "ScaleUpStabilized", "DesiredWithinRange"));
        check(up, 5, &[(1, 8), (60, 9)], (8, "ScaleUpStabilized", "DesiredWithinRange"));
        let down = json!({"scaleDown": {"stabilizationWindowSeconds": 30}});
        check(down.clone(), 5, &[(1, 3), (15, 2)], (5, "ScaleDownStabilized", "DesiredWithinRange"));
        check(down, 5, &[(1, 3), (31, 3)], (3, "ReadyForNewScale", "DesiredWithinRange"));
    }
}
