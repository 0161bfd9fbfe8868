//! Pod annotations that control simulated containers. Durations are written as `500ms`, `10s` or `1m30s`.

use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use node_agent::{
    pod::ConfigError,
    spec::{self, Role},
};

use crate::limits;

/// How long each regular container runs, or `forever`. Defaults to one second for Job pods and `forever`
/// otherwise.
pub const RUN_FOR: &str = "simulated.kontiki.io/run-for";
/// The exit code after [`RUN_FOR`] has elapsed. Default: 0.
pub const EXIT_CODE: &str = "simulated.kontiki.io/exit-code";
/// Delay from container start until the readiness probe succeeds, or `never`. May be changed while the pod
/// runs. Default: 0.
pub const READY_AFTER: &str = "simulated.kontiki.io/ready-after";
/// Delay from the stop signal until a container exits, or `never`. The container is killed when its grace
/// period expires. Default: 0.
pub const STOP_AFTER: &str = "simulated.kontiki.io/stop-after";

/// The simulated behavior of a container. A duration of `None` means never.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Behavior {
    pub run_for: Option<Duration>,
    pub exit_code: i32,
    pub stop_after: Option<Duration>,
}

impl Behavior {
    /// Parses the pod's annotations. The error names the invalid annotation.
    pub(crate) fn of(pod: &Pod, role: Role) -> Result<Self, ConfigError> {
        let is_of_job = client::refs::controller_of(&pod.metadata).is_some_and(|owner| owner.kind == "Job");
        let run_for = duration(pod, RUN_FOR, is_of_job.then_some(limits::JOB_RUN))?;
        let exit_code = match spec::annotations(&pod.metadata).get(EXIT_CODE) {
            Some(text) => {
                text.parse().map_err(|_| ConfigError::Annotation { key: EXIT_CODE, expected: "a number" })?
            }
            None => 0,
        };
        let stop_after = duration(pod, STOP_AFTER, Some(Duration::ZERO))?;
        ready_after(pod)?;
        Ok(match role {
            Role::Regular => Self { run_for, exit_code, stop_after },
            Role::Init => Self { run_for: Some(Duration::ZERO), exit_code: 0, stop_after },
            Role::Sidecar | Role::Ephemeral => Self { run_for: None, exit_code: 0, stop_after },
        })
    }
}

pub(crate) fn ready_after(pod: &Pod) -> Result<Option<Duration>, ConfigError> {
    duration(pod, READY_AFTER, Some(Duration::ZERO))
}

fn duration(
    pod: &Pod,
    key: &'static str,
    default: Option<Duration>,
) -> Result<Option<Duration>, ConfigError> {
    match spec::annotations(&pod.metadata).get(key).map(String::as_str) {
        None => Ok(default),
        Some("forever" | "never") => Ok(None),
        Some(text) => {
            let parsed = go_duration::parse(text).ok();
            parsed.map(Some).ok_or(ConfigError::Annotation { key, expected: "a duration such as 10s" })
        }
    }
}
