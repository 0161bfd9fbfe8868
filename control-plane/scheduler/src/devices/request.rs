//! What claims ask for, read once for all nodes: with their classes looked up and their selectors compiled.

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
pub(crate) use crate::framework::Obstacle;
use crate::limits::{POD_SELECTORS_MAX, SELECTORS_MAX};

/// Compiled selectors by their text.
#[derive(Debug, Default)]
pub(super) struct Selectors(RefCell<HashMap<String, Arc<Selector>>>);

impl Selectors {
    fn compile(&self, text: &str) -> Result<Arc<Selector>, String> {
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

/// The requests of all claims that one pod needs allocated, in the order in which they are served.
pub(crate) struct Requests<'a> {
    pub(super) claims: Vec<&'a ResourceClaim>,
    pub(super) requests: Vec<Request<'a>>,
}

pub(super) struct Request<'a> {
    /// Index of its claim.
    pub(super) claim: usize,
    pub(super) name: &'a str,
    /// The most wanted first. A request without `firstAvailable` has one.
    pub(super) alternatives: Vec<Alternative<'a>>,
}

pub(super) struct Alternative<'a> {
    /// `request` or `request/subrequest`.
    pub(super) name: String,
    pub(super) class: &'a DeviceClass,
    /// `None` asks for all devices that match.
    pub(super) count: Option<usize>,
    /// Those of the class, then its own: who states it, its text, and what that compiles to.
    pub(super) selectors: Vec<(String, &'a str, Arc<Selector>)>,
    pub(super) has_admin_access: bool,
    pub(super) tolerations: &'a [DeviceToleration],
    pub(super) capacity: Amounts,
}

/// The fields that `exactly` and an entry of `firstAvailable` have in common.
struct Written<'a> {
    class: &'a str,
    mode: Option<&'a str>,
    count: Option<i64>,
    selectors: Option<&'a [DeviceSelector]>,
    tolerations: Option<&'a [DeviceToleration]>,
    capacity: Option<&'a CapacityRequirements>,
}

macro_rules! written {
    ($request:expr) => {
        Written {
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
    pub(crate) fn read(claims: Vec<&'a ResourceClaim>, devices: &'a Devices) -> Result<Self, Obstacle> {
        let (mut requests, mut size) = (Vec::new(), 0);
        for (at, claim) in claims.iter().copied().enumerate() {
            let asked = claim.spec.as_ref().and_then(|spec| spec.devices.as_ref());
            for request in asked.into_iter().flat_map(|asked| asked.requests.iter().flatten()) {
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
                        "the claims of a pod may have {POD_SELECTORS_MAX} requests and selectors together"
                    );
                    return Err(Obstacle::Unschedulable(why));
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
            .and_then(|asked| asked.constraints.as_deref())
            .unwrap_or_default()
    }

    /// `claim namespace/name`, as messages begin.
    pub(super) fn describe(&self, claim: usize) -> String {
        format!("claim {}", ObjectKey::of(&self.claims[claim].metadata))
    }
}

impl Request<'_> {
    /// Whether a constraint or a configuration that lists these requests is about this one. An empty list means all.
    pub(super) fn is_among(&self, alternative: usize, names: Option<&[String]>) -> bool {
        let is_meant = |name: &String| name == self.name || *name == self.alternatives[alternative].name;
        names.is_none_or(|names| names.is_empty() || names.iter().any(is_meant))
    }
}

impl<'a> Alternative<'a> {
    fn read(
        name: String,
        written: &Written<'a>,
        claim: &ResourceClaim,
        devices: &'a Devices,
    ) -> Result<Self, Obstacle> {
        let class = devices.classes.get(written.class).ok_or_else(|| {
            Obstacle::Unschedulable(format!("request {name}: device class {} does not exist", written.class))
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
                let compiled =
                    compiled.map_err(|why| Obstacle::Error(format!("{origin}: CEL compile error: {why}")))?;
                selectors.push((origin, text, compiled));
            }
        }
        let capacity = written.capacity.into_iter().flat_map(|asked| asked.requests.iter().flatten());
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

    /// Whether no taint of the device keeps the request away.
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
