//! Builds an autoscaler's status and events. Reasons and messages match upstream.

use client::{clock::whole_seconds, events::EventType};
use jiff::Timestamp;
use k8s_openapi::api::autoscaling::v2::{
    HorizontalPodAutoscaler, HorizontalPodAutoscalerCondition, HorizontalPodAutoscalerStatus, MetricStatus,
};

use super::{plan::Decision, target};

/// The condition that distinguishes an idle target from one that a user scaled to zero.
const SCALED_TO_ZERO: &str = "ScaledToZero";

/// The status and events produced by one reconcile.
pub(super) struct Report {
    pub(super) now: Timestamp,
    pub(super) status: HorizontalPodAutoscalerStatus,
    pub(super) events: Vec<(EventType, &'static str, String)>,
    /// One entry per metric. Unavailable metrics get an empty entry, because `kubectl get` matches them by
    /// position.
    pub(super) metrics: Vec<MetricStatus>,
}

impl Report {
    /// Creates a report that is initialized with the autoscaler's current status.
    pub(super) fn new(autoscaler: &HorizontalPodAutoscaler, now: Timestamp) -> Self {
        let mut status = autoscaler.status.clone().unwrap_or_default();
        status.observed_generation = autoscaler.metadata.generation;
        Self { now, status, events: Vec::new(), metrics: Vec::new() }
    }

    /// Adds a warning event.
    pub(super) fn warning(&mut self, reason: &'static str, message: impl Into<String>) {
        self.events.push((EventType::Warning, reason, message.into()));
    }

    /// Sets a condition. The transition time is updated only if the status changes.
    pub(super) fn condition(&mut self, kind: &str, holds: bool, reason: &str, message: impl Into<String>) {
        let status = if holds { "True" } else { "False" };
        let conditions = self.status.conditions.get_or_insert_default();
        let at = conditions.iter().position(|condition| condition.type_ == kind).unwrap_or_else(|| {
            let new = HorizontalPodAutoscalerCondition { type_: kind.to_owned(), ..Default::default() };
            conditions.push(new);
            conditions.len() - 1
        });
        let condition = &mut conditions[at];
        if condition.status != status {
            condition.last_transition_time = Some(whole_seconds(self.now));
        }
        condition.status = status.to_owned();
        condition.reason = Some(reason.to_owned());
        condition.message = Some(message.into());
    }

    /// Reports a failure to read the target's scale.
    pub(super) fn no_scale(&mut self, why: &str) {
        self.warning("FailedGetScale", why);
        let message = format!("the HPA controller was unable to get the target's current scale: {why}");
        self.condition("AbleToScale", false, "FailedGetScale", message);
    }

    /// Reports that the target's scale was read.
    pub(super) fn has_scale(&mut self) {
        let message = "the HPA controller was able to get the target's current scale";
        self.condition("AbleToScale", true, "SucceededGetScale", message);
    }

    /// Reports that autoscaling is disabled because the target was scaled to zero.
    pub(super) fn disabled(&mut self) {
        let message = "scaling is disabled since the replica count of the target is zero";
        self.condition("ScalingActive", false, "ScalingDisabled", message);
    }

    /// Returns whether the autoscaler scaled its target to zero.
    pub(super) fn is_scaled_to_zero(&self) -> bool {
        let mut conditions = self.status.conditions.iter().flatten();
        conditions.any(|condition| condition.type_ == SCALED_TO_ZERO && condition.status == "True")
    }

    /// Records whether the autoscaler scaled its target to zero.
    pub(super) fn set_scaled_to_zero(&mut self, holds: bool) {
        let (reason, message) = match holds {
            true => (SCALED_TO_ZERO, "the HPA controller scaled the workload to zero"),
            false => ("NotScaledToZero", "the HPA controller did not scale the workload to zero"),
        };
        self.condition(SCALED_TO_ZERO, holds, reason, message);
    }

    /// Reports a missing, invalid or ambiguous pod selector.
    pub(super) fn bad_selector(&mut self, event: &'static str, why: &str, reason: &str, message: &str) {
        self.warning(event, why);
        self.condition("ScalingActive", false, reason, message);
        self.warning("FailedComputeMetricsReplicas", why);
    }

    /// Reports the outcome of a scaling decision.
    pub(super) fn settle(&mut self, current: i32, decision: &Decision, outcome: Result<(), target::Error>) {
        self.status.current_replicas = Some(current);
        self.status.current_metrics = Some(std::mem::take(&mut self.metrics)).filter(|all| !all.is_empty());
        match (decision, outcome) {
            (Decision::Unknown, _) => {}
            (Decision::Stay, _) => self.status.desired_replicas = current,
            (Decision::Scale(to, reason), Ok(())) => {
                self.status.desired_replicas = *to;
                self.set_scaled_to_zero(*to == 0);
                self.status.last_scale_time = Some(whole_seconds(self.now));
                let message = format!("the HPA controller was able to update the target scale to {to}");
                self.condition("AbleToScale", true, "SucceededRescale", message);
                let message = format!("New size: {to}; reason: {reason}");
                self.events.push((EventType::Normal, "SuccessfulRescale", message));
            }
            (Decision::Scale(to, reason), Err(why)) => {
                let why = client::error::chain(&why);
                self.warning("FailedRescale", format!("New size: {to}; reason: {reason}; error: {why}"));
                let message = format!("the HPA controller was unable to update the target scale: {why}");
                self.condition("AbleToScale", false, "FailedUpdateScale", message);
            }
        }
    }
}
