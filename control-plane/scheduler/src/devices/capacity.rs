//! Computes the device capacity that a request consumes.

use std::collections::BTreeMap;

use api::quantity::Quantity;
use k8s_openapi::{
    api::resource::v1::{Device, DeviceCapacity},
    apimachinery::pkg::api::resource::Quantity as KubeQuantity,
};

/// Quantities keyed by capacity name.
pub(super) type Amounts = BTreeMap<String, Quantity>;

/// Parses a quantity. The API server has validated it, so a parse error simply yields zero.
pub(super) fn read(written: &KubeQuantity) -> Quantity {
    written.0.parse().unwrap_or_default()
}

/// Returns the amount of each capacity that a request consumes, or `None` if even an unused device cannot
/// satisfy it.
pub(super) fn consumption(device: &Device, requested: &Amounts) -> Option<Amounts> {
    let has = |name: &String| device.capacity.as_ref().is_some_and(|all| all.contains_key(name));
    if !requested.keys().all(has) {
        return None;
    }
    let taken = |(name, capacity): (&String, &DeviceCapacity)| {
        let amount = round_up_request(requested.get(name).copied(), capacity)?;
        (amount <= read(&capacity.value)).then(|| (name.clone(), amount))
    };
    device.capacity.iter().flatten().map(taken).collect()
}

/// Rounds a request up according to the device's policy. An unspecified request gets the default, or else the
/// full capacity.
fn round_up_request(requested: Option<Quantity>, capacity: &DeviceCapacity) -> Option<Quantity> {
    let policy = capacity.request_policy.as_ref();
    let Some(requested) = requested else {
        return Some(read(policy.and_then(|policy| policy.default.as_ref()).unwrap_or(&capacity.value)));
    };
    if let Some(values) = policy.and_then(|policy| policy.valid_values.as_ref()).filter(|all| !all.is_empty())
    {
        return values.iter().map(read).filter(|value| *value >= requested).min();
    }
    let Some(range) = policy.and_then(|policy| policy.valid_range.as_ref()) else { return Some(requested) };
    let (min, step, max) = (read(&range.min), range.step.as_ref().map(read), range.max.as_ref().map(read));
    // A range with a fraction counts in thousandths, and any other in whole units.
    let is_fractional = [Some(min), step, max].into_iter().flatten().any(|one| one.rounded_up() != one);
    let count = |amount: Quantity| if is_fractional { amount.millis() } else { amount.units() };
    let amount = match step.map(count) {
        Some(step @ 1..) if requested > min => {
            let steps = (count(requested.minus(min)) - 1) / step + 1;
            let added = steps.checked_mul(step)?;
            min.plus(if is_fractional { Quantity::from_millis(added) } else { Quantity::from_bytes(added) })
        }
        Some(_) | None => requested.max(min),
    };
    max.is_none_or(|max| amount <= max).then_some(amount)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn requests_are_rounded_up_per_policy() {
        let range = json!({"default": "2Gi", "validRange": {"min": "2Gi", "step": "2Gi", "max": "6Gi"}});
        let values = json!({"default": "1Gi", "validValues": ["1Gi", "4Gi"]});
        let tenths = json!({"default": "100m", "validRange": {"min": "100m", "step": "100m"}});
        for (policy, requested, expect) in [
            (&json!(null), None, Some("8Gi")),
            (&json!(null), Some("3Gi"), Some("3Gi")),
            (&range, None, Some("2Gi")),
            (&range, Some("1Gi"), Some("2Gi")),
            (&range, Some("3Gi"), Some("4Gi")),
            (&range, Some("4Gi"), Some("4Gi")),
            (&range, Some("7Gi"), None),
            (&tenths, Some("200m"), Some("200m")),
            (&tenths, Some("250m"), Some("300m")),
            (&values, Some("2Gi"), Some("4Gi")),
            (&values, Some("5Gi"), None),
        ] {
            let capacity = serde_json::from_value(json!({"value": "8Gi", "requestPolicy": policy})).unwrap();
            let amount = |text: Option<&str>| text.map(|text| text.parse::<Quantity>().unwrap());
            assert_eq!(
                round_up_request(amount(requested), &capacity),
                amount(expect),
                "{policy} {requested:?}"
            );
        }
    }
}
