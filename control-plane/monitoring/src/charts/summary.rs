//! The part of a node's `/stats/summary` that the charts read. Our agent and a kubelet send the same.

use api::Status;
use serde::{Deserialize, Serialize};

use super::limits;

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Summary {
    pub node: Stats,
    pub pods: Vec<Stats>,
}

/// What a node or a pod has used.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Stats {
    pub pod_ref: Reference,
    cpu: Option<Numbers>,
    memory: Option<Numbers>,
    network: Option<Numbers>,
    pub fs: Option<Fill>,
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
    pub fill: Fill,
}

/// How full a file system is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Fill {
    /// Its size.
    pub capacity_bytes: i64,
    /// What can still be written.
    pub available_bytes: i64,
    /// Its inodes; 0 if it has no fixed number.
    pub inodes: i64,
    /// Those that are free.
    pub inodes_free: i64,
}

impl Summary {
    /// From a node's answer.
    pub fn parse(json: &[u8]) -> Result<Self, Status> {
        if json.iter().filter(|byte| matches!(byte, b'{' | b'[')).count() > limits::SUMMARY_PARTS_MAX {
            return Err(Status::internal("the agent's answer has too many parts"));
        }
        serde_json::from_slice(json).map_err(Status::internal)
    }
}

impl Fill {
    /// The share of the bytes or of the inodes that is in use, whichever is larger: from 0 to 1.
    pub fn used(&self) -> f64 {
        let share = |free: i64, all: i64| if all > 0 { 1.0 - free as f64 / all as f64 } else { 0.0 };
        share(self.available_bytes, self.capacity_bytes)
            .max(share(self.inodes_free, self.inodes))
            .clamp(0.0, 1.0)
    }
}

impl Stats {
    /// Seconds of CPU, bytes received and bytes sent, since it started.
    pub fn counters(&self) -> [Option<f64>; 3] {
        let cpu = self.cpu.and_then(|cpu| cpu.usage_core_nano_seconds).map(|nanos| nanos / 1e9);
        [
            cpu,
            self.network.and_then(|network| network.rx_bytes),
            self.network.and_then(|network| network.tx_bytes),
        ]
    }

    /// Bytes of its working set.
    pub fn memory(&self) -> Option<f64> {
        self.memory?.working_set_bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_short_answer_cannot_take_much_memory() {
        let of = |pods: usize| {
            Summary::parse(format!(r#"{{"pods":[{}]}}"#, vec!["{}"; pods].join(",")).as_bytes())
        };
        assert_eq!(of(3).unwrap().pods.len(), 3);
        assert!(of(limits::SUMMARY_PARTS_MAX).is_err());
    }
}
