//! The labels and taints that a node registers with. They are validated at startup, because a single invalid
//! one would make the API server reject the whole Node.

use api::names::{is_label_value, is_qualified_name};
use k8s_openapi::api::core::v1::Taint;

use crate::Error;

/// Rejects a label that is malformed or that a node may not set on itself.
pub(crate) fn check_label(key: &str, value: &str) -> Result<(), Error> {
    if !is_qualified_name(key) || !is_label_value(value) {
        return Err(Error::Options(format!("{key}={value} is not a valid label")));
    }
    if !registry::admission::is_node_settable_label(key) {
        return Err(Error::Options(format!(
            "a node may not self-assign the label {key}: set it with `kubectl label node`"
        )));
    }
    Ok(())
}

/// Reads `KEY[=VALUE]:EFFECT`.
pub(crate) fn taint(text: &str) -> Result<Taint, Error> {
    let (pair, effect) = text.rsplit_once(':').unwrap_or((text, ""));
    let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
    let is_effect = matches!(effect, "NoSchedule" | "PreferNoSchedule" | "NoExecute");
    if !is_effect || !is_qualified_name(key) || !is_label_value(value) {
        return Err(Error::Options(format!(
            "the taint {text} is not KEY[=VALUE]:EFFECT with NoSchedule, PreferNoSchedule or NoExecute"
        )));
    }
    let value = (!value.is_empty()).then(|| value.to_owned());
    Ok(Taint { key: key.to_owned(), value, effect: effect.to_owned(), ..Taint::default() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_labels_and_taints_are_rejected_at_startup() {
        let read = |text| taint(text).ok().map(|taint| (taint.key, taint.value, taint.effect));
        assert_eq!(
            read("a.io/gpu=yes:NoExecute"),
            Some(("a.io/gpu".into(), Some("yes".into()), "NoExecute".into()))
        );
        assert_eq!(read("gpu:NoSchedule"), Some(("gpu".into(), None, "NoSchedule".into())));
        for wrong in ["gpu", "gpu=yes:Never", ":NoSchedule", "gpu=a b:NoSchedule"] {
            assert_eq!(read(wrong), None, "{wrong}");
        }
        check_label("topology.kubernetes.io/zone", "a").unwrap();
        check_label("rack", "a b").unwrap_err();
        assert!(
            check_label("node-role.kubernetes.io/worker", "")
                .unwrap_err()
                .to_string()
                .contains("kubectl label")
        );
    }
}
