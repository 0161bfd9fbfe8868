//! Evaluates one autoscaler metric into a current value and a proposed replica count. Messages match
//! upstream.

use std::fmt::Display;

use api::quantity::Quantity;
use k8s_openapi::{
    api::autoscaling::v2::{
        ContainerResourceMetricStatus, ExternalMetricSource, ExternalMetricStatus, MetricSpec, MetricStatus,
        MetricTarget, MetricValueStatus, ObjectMetricSource, ObjectMetricStatus, PodsMetricSource,
        PodsMetricStatus, ResourceMetricStatus,
    },
    apimachinery::pkg::api::resource,
};

use super::{
    replicas::{Calculator, Goal},
    sources::Sources,
};

/// The replica count proposed by a metric.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Evaluation {
    pub(super) replicas: i32,
    /// A description of the metric for events and conditions.
    pub(super) name: String,
    pub(super) status: MetricStatus,
}

/// A failure to evaluate a metric.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct MetricError {
    /// The `reason` to report in the autoscaler's status condition and event.
    pub(super) reason: &'static str,
    /// The operation that failed.
    pub(super) doing: String,
    /// The cause.
    pub(super) message: String,
}

/// Fetches and evaluates metrics.
pub(super) struct Evaluator<'a> {
    pub(super) sources: Sources<'a>,
    pub(super) calculator: Calculator<'a>,
}

type Outcome = Result<Evaluation, String>;

impl Evaluator<'_> {
    pub(super) async fn evaluate(&self, metric: &MetricSpec) -> Result<Evaluation, MetricError> {
        let refused = |reason, doing: String| move |message| MetricError { reason, doing, message };
        let type_ = metric.type_.clone();
        if let Some(source) = &metric.resource {
            let doing = format!("failed to get {} resource metric value", source.name);
            let found = self.resource(&source.name, "", &source.target).await;
            let (replicas, name, current) = found.map_err(refused("FailedGetResourceMetric", doing))?;
            let resource = Some(ResourceMetricStatus { name: source.name.clone(), current });
            return Ok(Evaluation {
                replicas,
                name,
                status: MetricStatus { type_, resource, ..Default::default() },
            });
        }
        if let Some(source) = &metric.container_resource {
            let doing = format!("failed to get {} container metric value", source.container);
            let found = self.resource(&source.name, &source.container, &source.target).await;
            let (replicas, name, current) =
                found.map_err(refused("FailedGetContainerResourceMetric", doing))?;
            let (container, resource) = (source.container.clone(), source.name.clone());
            let status = Some(ContainerResourceMetricStatus { container, name: resource, current });
            let status = MetricStatus { type_, container_resource: status, ..Default::default() };
            return Ok(Evaluation { replicas, name, status });
        }
        if let Some(source) = &metric.pods {
            let doing = "failed to get pods metric value".to_owned();
            return self.pods(source).await.map_err(refused("FailedGetPodsMetric", doing));
        }
        if let Some(source) = &metric.object {
            let doing = "failed to get object metric value".to_owned();
            return self.object(source).await.map_err(refused("FailedGetObjectMetric", doing));
        }
        if let Some(source) = &metric.external {
            let doing = format!("failed to get {} external metric value", source.metric.name);
            return self.external(source).await.map_err(refused("FailedGetExternalMetric", doing));
        }
        let message = format!("unknown metric source type {type_:?}");
        Err(refused("InvalidMetricSourceType", "failed to read the metric".to_owned())(message))
    }

    /// Evaluates a Resource or ContainerResource metric.
    async fn resource(
        &self,
        name: &str,
        container: &str,
        target: &MetricTarget,
    ) -> Result<(i32, String, MetricValueStatus), String> {
        let (goal, what) = match (&target.average_value, target.average_utilization) {
            (Some(amount), _) => (Goal::Amount(millis(amount)), "usage"),
            (None, Some(percent)) => {
                (Goal::Utilization { percent, resource: name, container }, "utilization")
            }
            (None, None) => {
                return Err("invalid resource metric source: neither an average utilization target nor an average value (usage) target was set".into());
            }
        };
        let failed = |why: String| format!("failed to get {name} {what}: {why}");
        let readings = self.sources.resource(name, container).await;
        let readings =
            readings.map_err(|why| failed(format!("unable to get metrics for resource {name}: {why}")))?;
        let proposal = self.calculator.by_pods(&readings, goal, name == "cpu").map_err(failed)?;
        let current = MetricValueStatus {
            average_utilization: proposal.utilization,
            average_value: Some(amount_of(name, proposal.average)),
            value: None,
        };
        let name = match (goal, container) {
            (Goal::Amount(_), _) => format!("{name} resource"),
            (Goal::Utilization { .. }, "") => {
                format!("{name} resource utilization (percentage of request)")
            }
            (Goal::Utilization { .. }, _) => {
                format!("{name} container resource utilization (percentage of request)")
            }
        };
        Ok((proposal.replicas, name, current))
    }

    /// Evaluates a Pods metric.
    async fn pods(&self, source: &PodsMetricSource) -> Outcome {
        let metric = &source.metric;
        let readings = self.sources.pods(metric).await;
        let readings = readings.map_err(|why| fetch_error(&metric.name, why))?;
        let goal = source.target.average_value.as_ref().map_or(0, millis);
        let proposal = self.calculator.by_pods(&readings, Goal::Amount(goal), false)?;
        let current =
            MetricValueStatus { average_value: Some(amount(proposal.average)), ..Default::default() };
        let pods = Some(PodsMetricStatus { metric: metric.clone(), current });
        Ok(Evaluation {
            replicas: proposal.replicas,
            name: format!("pods metric {}", metric.name),
            status: MetricStatus { type_: "Pods".into(), pods, ..Default::default() },
        })
    }

    /// Evaluates an Object metric.
    async fn object(&self, source: &ObjectMetricSource) -> Outcome {
        let (object, metric) = (&source.described_object, &source.metric);
        let value = self.sources.object(object, metric).await.map_err(|why| {
            let place = format!("{} {}/{}", object.kind, self.sources.namespace, object.name);
            format!("{} on {place}", fetch_error(&metric.name, why))
        })?;
        // Unlike for External metrics, the type selects the field that applies.
        let mut target = source.target.clone();
        target.value = target.value.filter(|_| source.target.type_ == "Value");
        target.average_value = target.average_value.filter(|_| source.target.type_ == "AverageValue");
        let (replicas, current) = self.total(value, &target, "object")?;
        let (metric, described_object) = (metric.clone(), object.clone());
        let name = format!("{} metric {}", object.kind, metric.name);
        let object = Some(ObjectMetricStatus { current, described_object, metric });
        Ok(Evaluation {
            replicas,
            name,
            status: MetricStatus { type_: "Object".into(), object, ..Default::default() },
        })
    }

    /// Evaluates an External metric.
    async fn external(&self, source: &ExternalMetricSource) -> Outcome {
        let metric = &source.metric;
        let selector = api::selector::selector_text(&metric.selector);
        let value = self.sources.external(metric).await.map_err(|why| {
            let place = format!("{}/{}/{selector}", self.sources.namespace, metric.name);
            format!("unable to get external metric {place}: {why}")
        })?;
        let (replicas, current) = self.total(value, &source.target, "external")?;
        let name = format!("external metric {}({selector})", metric.name);
        let external = Some(ExternalMetricStatus { current, metric: metric.clone() });
        let status = MetricStatus { type_: "External".into(), external, ..Default::default() };
        Ok(Evaluation { replicas, name, status })
    }

    /// Computes the replica count for an aggregate value, as opposed to per-pod values.
    fn total(
        &self,
        value: i64,
        target: &MetricTarget,
        source: &str,
    ) -> Result<(i32, MetricValueStatus), String> {
        match (&target.average_value, &target.value) {
            (Some(goal), _) => {
                let (replicas, share) = self.calculator.by_share(value, millis(goal));
                Ok((replicas, MetricValueStatus { average_value: Some(amount(share)), ..Default::default() }))
            }
            (None, Some(goal)) => {
                let replicas = self.calculator.by_value(value, millis(goal))?;
                Ok((replicas, MetricValueStatus { value: Some(amount(value)), ..Default::default() }))
            }
            (None, None) => Err(format!(
                "invalid {source} metric source: neither a value target nor an average value target was set"
            )),
        }
    }
}

fn fetch_error(metric: &str, why: impl Display) -> String {
    format!("unable to get metric {metric}: {why}")
}

fn millis(quantity: &resource::Quantity) -> i64 {
    quantity.0.parse::<Quantity>().map_or(0, Quantity::millis)
}

fn amount(millis: i64) -> resource::Quantity {
    resource::Quantity(Quantity::from_millis(millis).to_string())
}

/// Converts milli-units to a quantity, formatting memory in bytes.
fn amount_of(name: &str, millis: i64) -> resource::Quantity {
    match name {
        "memory" if millis % 1000 == 0 => resource::Quantity(Quantity::from_bytes(millis / 1000).to_string()),
        _ => amount(millis),
    }
}
