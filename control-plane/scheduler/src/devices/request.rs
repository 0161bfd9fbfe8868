//! Device requests, resolved once per scheduling cycle with their DeviceClasses and compiled selectors.

use std::{cell::RefCell, collections::HashMap, sync::Arc};

use client::ObjectKey;
use expressions::devices::Selector;
use k8s_openapi::api::resource::v1::{
    CapacityRequirements, Device, DeviceClass, DeviceConstraint, DeviceSelector, DeviceToleration,
    ResourceClaim,
};

use super::{
    Devices,
    capacity::{self, Amounts},
};
pub(crate) use crate::framework::CycleError;
use crate::limits::{POD_PATTERNS_COST_MAX, POD_SELECTORS_MAX, SELECTORS_MAX};

/// Compiled selectors, keyed by source text.
#[derive(Debug, Default)]
pub(super) struct Selectors(RefCell<HashMap<String, Arc<Selector>>>);

impl Selectors {
    pub(super) fn compile(&self, text: &str) -> Result<Arc<Selector>, String> {
        let mut compiled = self.0.borrow_mut();
        if let Some(known) = compiled.get(text) {
            return Ok(Arc::clone(known));
        }
        let selector = Arc::new(Selector::compile(text).map_err(|why| why.to_string())?);
        if compiled.len() >= SELECTORS_MAX {
            compiled.clear();
        }
        compiled.insert(text.to_owned(), Arc::clone(&selector));
        Ok(selector)
    }
}

/// The requests of a pod's unallocated claims, in allocation order.
pub(crate) struct Requests<'a> {
    pub(super) claims: Vec<&'a ResourceClaim>,
    pub(super) requests: Vec<Request<'a>>,
}

pub(super) struct Request<'a> {
    /// The index of the claim that contains this request.
    pub(super) claim: usize,
    pub(super) name: &'a str,
    /// The alternatives, in order of preference. A request without `firstAvailable` has exactly one.
    pub(super) alternatives: Vec<Alternative<'a>>,
}

pub(super) struct Alternative<'a> {
    /// `request` or `request/subrequest`.
    pub(super) name: String,
    pub(super) class: &'a DeviceClass,
    /// The number of devices, or `None` for all matching devices.
    pub(super) count: Option<usize>,
    /// The class's selectors followed by the request's, as `(origin, source, compiled)`.
    pub(super) selectors: Vec<(String, &'a str, Arc<Selector>)>,
    pub(super) has_admin_access: bool,
    pub(super) tolerations: &'a [DeviceToleration],
    pub(super) capacity: Amounts,
}

/// The fields that `exactly` and an entry of `firstAvailable` have in common.
struct RequestFields<'a> {
    class: &'a str,
    mode: Option<&'a str>,
    count: Option<i64>,
    selectors: Option<&'a [DeviceSelector]>,
    tolerations: Option<&'a [DeviceToleration]>,
    capacity: Option<&'a CapacityRequirements>,
}

macro_rules! written {
    ($request:expr) => {
        RequestFields {
            class: &$request.device_class_name,
            mode: $request.allocation_mode.as_deref(),
            count: $request.count,
            selectors: $request.selectors.as_deref(),
            tolerations: $request.tolerations.as_deref(),
            capacity: $request.capacity.as_ref(),
        }
    };
}

impl<'a> Requests<'a> {
    pub(crate) fn read(claims: Vec<&'a ResourceClaim>, devices: &'a Devices) -> Result<Self, CycleError> {
        let (mut requests, mut size, mut pattern_cost) = (Vec::new(), 0, 0);
        for (at, claim) in claims.iter().copied().enumerate() {
            let requested = claim.spec.as_ref().and_then(|spec| spec.devices.as_ref());
            for request in requested.into_iter().flat_map(|requested| requested.requests.iter().flatten()) {
                let mut alternatives = Vec::new();
                if let Some(exactly) = &request.exactly {
                    let only = Alternative::read(request.name.clone(), &written!(exactly), claim, devices)?;
                    alternatives
                        .push(Alternative { has_admin_access: exactly.admin_access == Some(true), ..only });
                }
                for one in request.first_available.iter().flatten() {
                    let name = format!("{}/{}", request.name, one.name);
                    alternatives.push(Alternative::read(name, &written!(one), claim, devices)?);
                }
                size += alternatives.iter().map(|one| 1 + one.selectors.len()).sum::<usize>();
                if size > POD_SELECTORS_MAX {
                    let why = format!(
                        "the claims of a pod may have at most {POD_SELECTORS_MAX} requests and \
                         selectors in total"
                    );
                    return Err(CycleError::Unschedulable(why));
                }
                let selectors = alternatives.iter().flat_map(|one| &one.selectors);
                pattern_cost += selectors.map(|(.., selector)| selector.pattern_cost()).sum::<usize>();
                if pattern_cost > POD_PATTERNS_COST_MAX {
                    let why = "the regular expressions in the claims of the pod are too large in total";
                    return Err(CycleError::Unschedulable(why.into()));
                }
                requests.push(Request { claim: at, name: &request.name, alternatives });
            }
        }
        Ok(Self { claims, requests })
    }

    pub(super) fn constraints(&self, claim: usize) -> &'a [DeviceConstraint] {
        self.claims[claim]
            .spec
            .as_ref()
            .and_then(|spec| spec.devices.as_ref())
            .and_then(|requested| requested.constraints.as_deref())
            .unwrap_or_default()
    }

    /// Returns the message prefix `claim namespace/name`.
    pub(super) fn describe(&self, claim: usize) -> String {
        format!("claim {}", ObjectKey::of(&self.claims[claim].metadata))
    }
}

impl Request<'_> {
    /// Whether a constraint or configuration that lists `names` applies to this request. An empty list
    /// applies to all.
    pub(super) fn is_among(&self, alternative: usize, names: Option<&[String]>) -> bool {
        let is_meant = |name: &String| name == self.name || *name == self.alternatives[alternative].name;
        names.is_none_or(|names| names.is_empty() || names.iter().any(is_meant))
    }
}

impl<'a> Alternative<'a> {
    fn read(
        name: String,
        written: &RequestFields<'a>,
        claim: &ResourceClaim,
        devices: &'a Devices,
    ) -> Result<Self, CycleError> {
        let class = devices.classes.get(written.class).ok_or_else(|| {
            CycleError::Unschedulable(format!(
                "request {name}: device class {} does not exist",
                written.class
            ))
        })?;
        let owners = [
            (
                format!("class {}", written.class),
                class.spec.as_ref().and_then(|spec| spec.selectors.as_deref()),
            ),
            (format!("claim {}", ObjectKey::of(&claim.metadata)), written.selectors),
        ];
        let mut selectors = Vec::new();
        for (owner, stated) in owners {
            for (at, selector) in stated.unwrap_or_default().iter().enumerate() {
                let origin = format!("{owner}: selector #{at}");
                let text = selector.cel.as_ref().map_or("", |cel| cel.expression.as_str());
                let compiled = devices.selectors.compile(text);
                let compiled = compiled
                    .map_err(|why| CycleError::Error(format!("{origin}: CEL compile error: {why}")))?;
                selectors.push((origin, text, compiled));
            }
        }
        let capacity = written.capacity.into_iter().flat_map(|requested| requested.requests.iter().flatten());
        Ok(Self {
            name,
            class,
            count: (written.mode != Some("All"))
                .then(|| usize::try_from(written.count.unwrap_or(1)).unwrap_or(0)),
            selectors,
            has_admin_access: false,
            tolerations: written.tolerations.unwrap_or_default(),
            capacity: capacity.map(|(name, amount)| (name.clone(), capacity::read(amount))).collect(),
        })
    }

    /// Whether the request tolerates all `NoSchedule` and `NoExecute` taints of the device.
    pub(super) fn tolerates(&self, devices: &super::Devices, pool: &super::PoolId, device: &Device) -> bool {
        let rules = devices.taint_rules.iter();
        let rules =
            rules.filter(|rule| client::taints::selects_device(rule, &pool.driver, &pool.name, &device.name));
        let mut taints = device.taints.iter().flatten().chain(rules.map(|rule| &rule.spec.taint));
        taints.all(|taint| {
            !matches!(taint.effect.as_str(), "NoSchedule" | "NoExecute")
                || self.tolerations.iter().any(|toleration| client::taints::matches_device(toleration, taint))
        })
    }
}
