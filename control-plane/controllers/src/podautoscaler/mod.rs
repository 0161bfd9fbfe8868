//! The HorizontalPodAutoscaler controller. Scales workloads based on metrics.
//!
//! Owns the autoscaler's status and, through the `scale` subresource, its target's replica count. Each
//! reconcile runs these stages:
//!
//! ```text
//!   scale of the target --> metrics, unless the bounds decide --> replicas --> behavior: how far, how fast --> scale, status
//!        `target`              `sources`, `metric`                `replicas`       `behavior`                     `report`
//! ```
//!
//! As upstream, recommendations and scaling events are kept only in memory. A new leader starts from the
//! current replica count.

mod behavior;
mod metric;
mod plan;
mod replicas;
mod report;
mod sources;
pub(crate) mod target;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
    time::Duration,
};

use api::{discovery::Discovery, objects::Target, selector::LabelSelector};
use async_trait::async_trait;
use client::{
    Client, Context, Error, Informer, ObjectKey, Permissions, clock,
    driver::{After, Reconcile},
    events::Recorder,
};
use k8s_openapi::api::{apps::v1::Deployment, autoscaling::v2::HorizontalPodAutoscaler};
use parking_lot::Mutex;

use self::{
    behavior::History,
    metric::Evaluator,
    plan::{Decision, Settings, Step},
    replicas::Calculator,
    report::Report,
    sources::Sources,
    target::Size,
};
use crate::{
    Options,
    catalog::READ,
    discovery,
    packed::{self, Packed},
    pods::Pod,
};

struct Controller {
    client: Client,
    recorder: Recorder,
    kinds: discovery::DiscoveryCache,
    autoscalers: Informer<HorizontalPodAutoscaler>,
    pods: Informer<Pod>,
    deployments: Informer<Packed<Deployment>>,
    settings: Settings,
    period: Duration,
    histories: Mutex<HashMap<ObjectKey, History>>,
    /// Each autoscaler's pod selector, used to detect autoscalers that would compete over the same pods.
    selectors: Mutex<BTreeMap<ObjectKey, LabelSelector>>,
}

pub(crate) fn permissions() -> Permissions {
    Permissions::new()
        .allow(READ, "autoscaling", &["horizontalpodautoscalers"])
        .allow(READ, "", &["pods"])
        .allow(READ, "apps", &["deployments"])
        .allow(&["update"], "autoscaling", &["horizontalpodautoscalers/status"])
        .allow(&["get", "update"], "*", &["*/scale"])
        .allow(&["list"], "metrics.k8s.io", &["pods"])
        .allow(&["get", "list"], "custom.metrics.k8s.io", &["*"])
        .allow(&["get", "list"], "external.metrics.k8s.io", &["*"])
}

pub(crate) fn start(context: &Context, options: &Options) {
    let controller = Controller {
        client: context.client.clone(),
        recorder: context.recorder("horizontal-pod-autoscaler"),
        kinds: discovery::DiscoveryCache::default(),
        autoscalers: context.informers.get(),
        pods: context.informers.get(),
        deployments: packed::follow(&context.informers),
        settings: Settings::of(options),
        period: Duration::from_secs(options.autoscaler_period_seconds),
        histories: Mutex::default(),
        selectors: Mutex::default(),
    };
    context
        .controller("podautoscaler")
        // Ignore status updates, which this controller writes itself.
        .watches(&controller.autoscalers, |change| {
            let spec =
                |object: &Option<Arc<HorizontalPodAutoscaler>>| object.as_ref().map(|o| o.spec.clone());
            if spec(&change.old) == spec(&change.new) { Vec::new() } else { vec![change.key()] }
        })
        .run(controller);
}

#[async_trait]
impl Reconcile for Controller {
    type Key = ObjectKey;

    async fn reconcile(&self, key: &ObjectKey) -> Result<After, Error> {
        let Some(autoscaler) = self.autoscalers.get(key) else {
            self.histories.lock().remove(key);
            self.selectors.lock().remove(key);
            return Ok(After::Change);
        };
        let mut autoscaler = (*autoscaler).clone();
        let mut history = self.histories.lock().remove(key).unwrap_or_default();
        let mut report = Report::new(&autoscaler, clock::now());
        self.pass(key, &mut autoscaler, &mut history, &mut report).await;
        self.histories.lock().insert(key.clone(), history);
        let about = client::refs::object_reference(&autoscaler);
        for (kind, reason, message) in report.events {
            self.recorder.event(&about, kind, reason, message);
        }
        if autoscaler.status.as_ref() != Some(&report.status) {
            let changed = HorizontalPodAutoscaler { status: Some(report.status), ..autoscaler };
            // An earlier retry would evaluate the metrics again, and could scale twice within a period.
            if let Err(error) = self.client.update_status(&changed).await {
                self.recorder.warning(&changed, "FailedUpdateStatus", client::error::chain(&error));
            }
        }
        Ok(After::Delay(self.period))
    }
}

impl Controller {
    async fn pass(
        &self,
        key: &ObjectKey,
        autoscaler: &mut HorizontalPodAutoscaler,
        history: &mut History,
        report: &mut Report,
    ) {
        let reference = &autoscaler.spec.scale_target_ref;
        let group = discovery::group_of(reference.api_version.as_deref().unwrap_or_default());
        let kinds = match self.kinds.with_kind(&self.client, group, &reference.kind).await {
            Ok(kinds) => kinds,
            Err(error) => return report.no_scale(&client::error::chain(&error)),
        };
        let found = match target::find(&kinds, &key.namespace, reference) {
            Ok(target) => target::size(&self.client, &target).await.map(|size| (target, size)),
            Err(why) => Err(why),
        };
        let (target, size) = match found {
            Ok(found) => found,
            Err(why) => return report.no_scale(&client::error::chain(&why)),
        };
        report.has_scale();
        history.begin(size.wanted, report.now);
        if size.wanted > 0 && report.is_scaled_to_zero() {
            report.set_scaled_to_zero(false);
        }
        let decision = match plan::step(&autoscaler.spec, size.wanted, report.is_scaled_to_zero()) {
            Step::Disabled => {
                report.disabled();
                Decision::Stay
            }
            Step::Scale(to, reason) => Decision::Scale(to, reason),
            Step::Measure => match self.select(key, &size, report) {
                None => Decision::Unknown,
                Some(pods) => {
                    let evaluated = self.evaluate(&kinds, key, autoscaler, &size, &pods, report).await;
                    plan::decide(&autoscaler.spec, size.wanted, evaluated, history, &self.settings, report)
                }
            },
        };
        let outcome = match &decision {
            Decision::Scale(0, _) => self.scale_to_zero(autoscaler, &target, report).await,
            Decision::Scale(to, _) => target::resize(&self.client, &target, *to).await,
            Decision::Stay | Decision::Unknown => Ok(()),
        };
        if let (Decision::Scale(to, _), Ok(())) = (&decision, &outcome) {
            history.record_scale_event(autoscaler.spec.behavior.as_ref(), size.wanted, *to, report.now);
        }
        report.settle(size.wanted, &decision, outcome);
    }

    /// Stores the `ScaledToZero` condition, and then removes all replicas. In the other order, a failure
    /// between the two writes would leave the target at zero with autoscaling disabled.
    async fn scale_to_zero(
        &self,
        autoscaler: &mut HorizontalPodAutoscaler,
        target: &Target,
        report: &mut Report,
    ) -> Result<(), target::Error> {
        report.set_scaled_to_zero(true);
        let marked = HorizontalPodAutoscaler { status: Some(report.status.clone()), ..autoscaler.clone() };
        *autoscaler = self.client.update_status(&marked).await?;
        target::resize(&self.client, target, 0).await
    }

    /// Returns the target's pods, or `None` if the selector is invalid or another autoscaler also selects
    /// them.
    fn select(&self, key: &ObjectKey, size: &Size, report: &mut Report) -> Option<Vec<Arc<Pod>>> {
        if size.selector.is_empty() {
            let why = "the HPA target's scale is missing a selector";
            report.bad_selector("SelectorRequired", "selector is required", "InvalidSelector", why);
            return None;
        }
        let selector = match LabelSelector::parse(&size.selector) {
            Ok(selector) => selector,
            Err(why) => {
                let why =
                    format!("couldn't convert selector into a corresponding internal selector object: {why}");
                report.bad_selector("InvalidSelector", &why, "InvalidSelector", &why);
                return None;
            }
        };
        let selects = |selector: &LabelSelector, pod: &Pod| {
            let labels = pod.labels();
            selector.matches_with(|key| labels.and_then(|labels| labels.get(key)).map(String::as_str))
        };
        let mut pods = self.pods.in_namespace(&key.namespace);
        pods.retain(|pod| selects(&selector, pod));
        let mut selectors = self.selectors.lock();
        selectors.insert(key.clone(), selector);
        let others = selectors.iter().filter(|(other, selector)| {
            other.namespace == key.namespace && pods.iter().any(|pod| selects(selector, pod))
        });
        let names: Vec<String> =
            others.map(|(other, _)| format!("{{{} {}}}", other.name, other.namespace)).collect();
        if names.len() > 1 {
            let (selector, names) = (&size.selector, names.join(" "));
            let why = format!("pods by selector {selector} are controlled by multiple HPAs: [{names}]");
            report.bad_selector("AmbiguousSelector", &why, "AmbiguousSelector", &why);
            return None;
        }
        Some(pods)
    }

    /// Returns how many replicas each pod in this cluster represents. A Deployment can be spread across a
    /// cluster set, but only this cluster's pods are measured.
    fn weight(&self, key: &ObjectKey, autoscaler: &HorizontalPodAutoscaler, size: &Size) -> f64 {
        let target = &autoscaler.spec.scale_target_ref;
        let deployment =
            self.deployments.find(&key.namespace, &target.name).filter(|_| target.kind == "Deployment");
        let share = deployment.and_then(|one| client::placement::local_replicas(&one.unpack().ok()?));
        share.filter(|share| *share > 0).map_or(1.0, |share| f64::from(size.wanted) / f64::from(share))
    }

    /// Evaluates all of the autoscaler's metrics.
    async fn evaluate(
        &self,
        kinds: &Discovery,
        key: &ObjectKey,
        autoscaler: &HorizontalPodAutoscaler,
        size: &Size,
        pods: &[Arc<Pod>],
        report: &Report,
    ) -> Vec<Result<metric::Evaluation, metric::MetricError>> {
        let judge = Evaluator {
            sources: Sources {
                objects: &**self.client.objects(),
                kinds,
                namespace: &key.namespace,
                selector: &size.selector,
            },
            calculator: Calculator {
                pods,
                wanted: size.wanted,
                running: size.running,
                weight: self.weight(key, autoscaler, size),
                tolerances: self.settings.tolerances(&autoscaler.spec),
                cpu_initialization: self.settings.cpu_initialization,
                readiness_delay: self.settings.readiness_delay,
                now: report.now,
            },
        };
        let mut evaluated = Vec::new();
        for metric in autoscaler.spec.metrics.iter().flatten() {
            evaluated.push(judge.evaluate(metric).await);
        }
        evaluated
    }
}
