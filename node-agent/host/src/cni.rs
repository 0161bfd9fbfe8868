//! Detects a node that waits for a CNI plugin, which can be installed only once the cluster exists.

use std::{path::Path, time::Duration};

use network::pod::cni::NOT_READY_REASON;
use node_agent::cri::{Remote, Runtime as _, v1::RuntimeStatus};

/// Timeout for the runtime's status. It leaves time for the rest of a health probe.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// Asks a node's runtime whether it lacks only a CNI plugin. The Node reports this only as free text.
pub(crate) async fn is_awaited(data_dir: &Path, external_runtime: Option<&Path>) -> bool {
    let built_in = runtime::Options::in_dir(data_dir, "", Vec::new()).socket;
    let Ok(runtime) = Remote::new(external_runtime.unwrap_or(&built_in)) else { return false };
    let status = tokio::time::timeout(STATUS_TIMEOUT, runtime.status()).await;
    matches!(status, Ok(Ok(status)) if lacks_only_a_plugin(&status))
}

fn lacks_only_a_plugin(status: &RuntimeStatus) -> bool {
    let find = |name| status.conditions.iter().find(|condition| condition.r#type == name);
    find("RuntimeReady").is_some_and(|runtime| runtime.status)
        && find("NetworkReady").is_some_and(|network| !network.status && network.reason == NOT_READY_REASON)
}

#[cfg(test)]
mod tests {
    use node_agent::cri::v1::RuntimeCondition;

    use super::*;

    #[test]
    fn a_missing_plugin_is_recognized_by_its_reason() {
        let check = |runtime, network| {
            let condition = |name: &str, reason: &str| RuntimeCondition {
                r#type: name.into(),
                status: reason.is_empty(),
                reason: reason.into(),
                message: String::new(),
            };
            let conditions = vec![condition("RuntimeReady", runtime), condition("NetworkReady", network)];
            lacks_only_a_plugin(&RuntimeStatus { conditions })
        };
        assert!(check("", "NetworkPluginNotReady"));
        assert!(!check("Broken", "NetworkPluginNotReady"));
        assert!(!check("", "NoPodCIDR"));
        assert!(!check("", ""));
    }
}
