//! The subset of a node's `/stats/summary` used by the charts. The agent and the kubelet use the same format.

use api::Status;
use serde::{Deserialize, Serialize};

use super::limits;

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Summary {
    pub node: Stats,
    pub pods: Vec<Stats>,
}

/// Resource usage of a node or pod.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Stats {
    pub pod_ref: Reference,
    cpu: Option<Numbers>,
    memory: Option<Numbers>,
    network: Option<Numbers>,
    pub fs: Option<FilesystemUsage>,
    pub volume: Vec<Volume>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Reference {
    pub namespace: String,
    pub name: String,
}

#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Numbers {
    usage_core_nano_seconds: Option<f64>,
    working_set_bytes: Option<f64>,
    rx_bytes: Option<f64>,
    tx_bytes: Option<f64>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Volume {
    pub pvc_ref: Option<Reference>,
    #[serde(flatten)]
    pub fill: FilesystemUsage,
}

/// File system usage.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct FilesystemUsage {
    /// Total size in bytes.
    pub capacity_bytes: i64,
    /// Bytes available for writing.
    pub available_bytes: i64,
    /// Total inodes; 0 if the number is not fixed.
    pub inodes: i64,
    /// Free inodes.
    pub inodes_free: i64,
}

impl Summary {
    /// Parses a node's response. Fails if it is invalid or has too many objects and arrays.
    pub fn parse(json: &[u8]) -> Result<Self, Status> {
        if json.iter().filter(|byte| matches!(byte, b'{' | b'[')).count() > limits::SUMMARY_PARTS_MAX {
            return Err(Status::internal("the agent's response has too many objects and arrays"));
        }
        api::json::from_slice(json).map_err(Status::internal)
    }
}

impl FilesystemUsage {
    /// Returns the used fraction of bytes or inodes, whichever is larger, from 0 to 1.
    pub fn used(&self) -> f64 {
        let share = |free: i64, all: i64| if all > 0 { 1.0 - free as f64 / all as f64 } else { 0.0 };
        share(self.available_bytes, self.capacity_bytes)
            .max(share(self.inodes_free, self.inodes))
            .clamp(0.0, 1.0)
    }
}

impl Stats {
    /// Returns cumulative CPU seconds, bytes received and bytes sent.
    pub fn counters(&self) -> [Option<f64>; 3] {
        let cpu = self.cpu.and_then(|cpu| cpu.usage_core_nano_seconds).map(|nanos| nanos / 1e9);
        [
            cpu,
            self.network.and_then(|network| network.rx_bytes),
            self.network.and_then(|network| network.tx_bytes),
        ]
    }

    /// Returns the working set size in bytes.
    pub fn memory(&self) -> Option<f64> {
        self.memory?.working_set_bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_small_response_cannot_exhaust_memory() {
        let of = |pods: usize| {
            Summary::parse(format!(r#"{{"pods":[{}]}}"#, vec!["{}"; pods].join(",")).as_bytes())
        };
        assert_eq!(of(3).unwrap().pods.len(), 3);
        assert!(of(limits::SUMMARY_PARTS_MAX).is_err());
    }
}
