//! Combines an autoscaler's metrics into a scaling decision. Performs no I/O.

use api::quantity::Quantity;
use jiff::SignedDuration;
use k8s_openapi::api::autoscaling::v2::{HPAScalingRules, HorizontalPodAutoscalerSpec};

use super::{
    behavior::{self, Bounds, History},
    metric::{Evaluation, MetricError},
    replicas::Tolerances,
    report::Report,
};
use crate::Options;

/// The cluster-wide autoscaler settings.
#[derive(Clone, Copy, Debug)]
pub(super) struct Settings {
    pub(super) cpu_initialization: SignedDuration,
    pub(super) readiness_delay: SignedDuration,
    pub(super) downscale_window: SignedDuration,
    pub(super) tolerance: f64,
}

/// The result of checking the replica bounds, before any metric is read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// A user scaled the target to zero, which disables autoscaling.
    Disabled,
    /// The replica count is out of bounds. Scale to this count, for the given reason.
    Scale(i32, String),
    /// Evaluate the metrics.
    Measure,
}

/// The scaling decision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Decision {
    /// Do not scale, because metrics are missing.
    Unknown,
    /// Keep the current replica count.
    Stay,
    /// Scale to this count, for the given reason.
    Scale(i32, String),
}

impl Settings {
    pub(super) fn of(options: &Options) -> Self {
        let seconds = |n: u64| SignedDuration::from_secs(i64::try_from(n).unwrap_or(i64::MAX));
        Self {
            cpu_initialization: seconds(options.autoscaler_cpu_initialization_seconds),
            readiness_delay: seconds(options.autoscaler_readiness_delay_seconds),
            downscale_window: seconds(options.autoscaler_downscale_seconds),
            tolerance: options.autoscaler_tolerance,
        }
    }

    /// Returns the tolerance for each direction, which the autoscaler can override.
    pub(super) fn tolerances(&self, spec: &HorizontalPodAutoscalerSpec) -> Tolerances {
        let own = |rules: Option<&HPAScalingRules>| {
            let tolerance = rules.and_then(|rules| rules.tolerance.as_ref());
            let tolerance = tolerance.and_then(|quantity| quantity.0.parse::<Quantity>().ok());
            tolerance.map_or(self.tolerance, Quantity::approximate)
        };
        let behavior = spec.behavior.as_ref();
        Tolerances {
            up: own(behavior.and_then(|behavior| behavior.scale_up.as_ref())),
            down: own(behavior.and_then(|behavior| behavior.scale_down.as_ref())),
        }
    }
}

fn replicas_min(spec: &HorizontalPodAutoscalerSpec) -> i32 {
    spec.min_replicas.unwrap_or(1)
}

/// Checks the current replica count against the bounds. `is_scaled_to_zero` is whether the autoscaler itself
/// removed the last replica.
pub(super) fn step(spec: &HorizontalPodAutoscalerSpec, current: i32, is_scaled_to_zero: bool) -> Step {
    if current == 0 && !is_scaled_to_zero {
        Step::Disabled
    } else if current > spec.max_replicas {
        Step::Scale(spec.max_replicas, "Current number of replicas above Spec.MaxReplicas".into())
    } else if current < replicas_min(spec) {
        Step::Scale(replicas_min(spec), "Current number of replicas below Spec.MinReplicas".into())
    } else {
        Step::Measure
    }
}

/// Takes the highest proposal of all metrics and applies the scaling behavior. Never scales down while a
/// metric is unavailable.
pub(super) fn decide(
    spec: &HorizontalPodAutoscalerSpec,
    current: i32,
    evaluated: Vec<Result<Evaluation, MetricError>>,
    history: &mut History,
    settings: &Settings,
    report: &mut Report,
) -> Decision {
    let (all, mut refused, mut highest) = (evaluated.len(), Vec::new(), None::<(i32, String)>);
    for one in evaluated {
        match one {
            Ok(evaluated) => {
                report.metrics.push(evaluated.status);
                if highest.as_ref().is_none_or(|(replicas, _)| evaluated.replicas > *replicas) {
                    highest = Some((evaluated.replicas, evaluated.name));
                }
            }
            Err(why) => {
                report.metrics.push(Default::default());
                report.warning(why.reason, why.message.clone());
                refused.push(why);
            }
        }
    }
    let highest = highest.filter(|(replicas, _)| refused.is_empty() || *replicas >= current);
    let Some((wanted, name)) = highest else {
        if let Some(first) = refused.first() {
            let message = format!("the HPA was unable to compute the replica count: {}", first.message);
            report.condition("ScalingActive", false, first.reason, message);
            let (invalid, first) = (refused.len(), format!("{}: {}", first.doing, first.message));
            let message =
                format!("invalid metrics ({invalid} invalid out of {all}), first error is: {first}");
            report.warning("FailedComputeMetricsReplicas", message);
        }
        return Decision::Unknown;
    };
    let message = format!("the HPA was able to successfully calculate a replica count from {name}");
    report.condition("ScalingActive", true, "ValidMetricFound", message);
    let bounds = Bounds { current, min: replicas_min(spec), max: spec.max_replicas };
    let window = settings.downscale_window;
    let settled = behavior::settle(spec.behavior.as_ref(), bounds, wanted, history, window, report.now);
    report.condition("AbleToScale", true, settled.stable.0, settled.stable.1);
    report.condition("ScalingLimited", settled.is_limited, settled.limit.0, settled.limit.1);
    if settled.replicas == current {
        return Decision::Stay;
    }
    let reason = match wanted.cmp(&current) {
        std::cmp::Ordering::Greater => format!("{name} above target"),
        std::cmp::Ordering::Less => "All metrics below target".to_owned(),
        std::cmp::Ordering::Equal => String::new(),
    };
    Decision::Scale(settled.replicas, reason)
}
