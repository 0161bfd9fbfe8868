//! Whether a toleration matches a taint, of a node or of a device.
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

/// Whether one of the tolerations matches the taint of a node.
#[inline]
pub fn tolerates(tolerations: &[Toleration], taint: &Taint) -> bool {
    tolerations.iter().any(|toleration| matches(toleration, taint))
}

/// Whether a toleration matches the taint of a node.
#[inline]
pub fn matches(toleration: &Toleration, taint: &Taint) -> bool {
    let Toleration { key, operator, value, effect, .. } = toleration;
    fields_match([key, operator, value, effect], &taint.key, &taint.value, &taint.effect)
}

/// Whether a toleration matches the taint of a device.
#[inline]
pub fn matches_device(toleration: &DeviceToleration, taint: &DeviceTaint) -> bool {
    let DeviceToleration { key, operator, value, effect, .. } = toleration;
    fields_match([key, operator, value, effect], &taint.key, &taint.value, &taint.effect)
}

/// Whether a rule puts its taint on a device. An empty selector selects all devices, and a rule without one selects none.
#[inline]
pub fn selects_device(rule: &DeviceTaintRule, driver: &str, pool: &str, device: &str) -> bool {
    rule.spec.device_selector.as_ref().is_some_and(|selector| {
        let fields = [(&selector.driver, driver), (&selector.pool, pool), (&selector.device, device)];
        fields.iter().all(|(wanted, name)| wanted.as_deref().is_none_or(|wanted| wanted == *name))
    })
}

/// An empty key or effect of the toleration matches any, and an empty operator is `Equal`.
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
