//! Matches tolerations against node and device taints.
//!
//! ```
//! use k8s_openapi::api::core::v1::{Taint, Toleration};
//! use kontiki_client::taints::tolerates;
//!
//! let taint = Taint { key: "gpu".into(), effect: "NoSchedule".into(), ..Taint::default() };
//! assert!(tolerates(&[Toleration { key: Some("gpu".into()), ..Toleration::default() }], &taint));
//! ```

use k8s_openapi::api::{
    core::v1::{Taint, Toleration},
    resource::v1::{DeviceTaint, DeviceTaintRule, DeviceToleration},
};

/// Returns whether any toleration matches a node taint.
#[inline]
pub fn tolerates(tolerations: &[Toleration], taint: &Taint) -> bool {
    tolerations.iter().any(|toleration| matches(toleration, taint))
}

/// Returns whether a toleration matches a node taint.
#[inline]
pub fn matches(toleration: &Toleration, taint: &Taint) -> bool {
    let Toleration { key, operator, value, effect, .. } = toleration;
    fields_match([key, operator, value, effect], &taint.key, &taint.value, &taint.effect)
}

/// Returns whether a toleration matches a device taint.
#[inline]
pub fn matches_device(toleration: &DeviceToleration, taint: &DeviceTaint) -> bool {
    let DeviceToleration { key, operator, value, effect, .. } = toleration;
    fields_match([key, operator, value, effect], &taint.key, &taint.value, &taint.effect)
}

/// Returns whether a rule taints a device. An empty selector matches all devices; a missing selector matches
/// none.
#[inline]
pub fn selects_device(rule: &DeviceTaintRule, driver: &str, pool: &str, device: &str) -> bool {
    rule.spec.device_selector.as_ref().is_some_and(|selector| {
        let fields = [(&selector.driver, driver), (&selector.pool, pool), (&selector.device, device)];
        fields.iter().all(|(wanted, name)| wanted.as_deref().is_none_or(|wanted| wanted == *name))
    })
}

/// Matches a toleration's fields against a taint. An empty key or effect is a wildcard, and an empty operator
/// means `Equal`.
#[inline]
fn fields_match(toleration: [&Option<String>; 4], key: &str, value: &Option<String>, effect: &str) -> bool {
    let [wanted_key, operator, wanted_value, wanted_effect] =
        toleration.map(|field| field.as_deref().unwrap_or_default());
    (wanted_effect.is_empty() || wanted_effect == effect)
        && (wanted_key.is_empty() || wanted_key == key)
        && match operator {
            "" | "Equal" => wanted_value == value.as_deref().unwrap_or_default(),
            "Exists" => true,
            _ => false,
        }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn nodes_and_devices_are_tolerated_alike() {
        let taint = json!({"key": "k", "value": "v", "effect": "NoExecute"});
        let of_node: Taint = from_value(taint.clone()).unwrap();
        let of_device: DeviceTaint = from_value(taint).unwrap();
        for (toleration, expected) in [
            (json!({"key": "k", "value": "v"}), true),
            (json!({"value": "v"}), true),
            (json!({"operator": "Exists", "effect": "NoExecute"}), true),
            (json!({"key": "k"}), false),
            (json!({"key": "other", "operator": "Exists"}), false),
            (json!({"operator": "Exists", "effect": "NoSchedule"}), false),
            (json!({"key": "k", "operator": "Unknown", "value": "v"}), false),
        ] {
            let node = matches(&from_value(toleration.clone()).unwrap(), &of_node);
            let device = matches_device(&from_value(toleration.clone()).unwrap(), &of_device);
            assert_eq!((node, device), (expected, expected), "{toleration}");
        }
    }
}
