//! The `upgrades.kontiki.io/cluster` object, and the per-machine instructions derived from it.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use api::{GroupVersionResource, objects};
use k8s_openapi::{
    Resource as _, apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition,
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use serde::{Deserialize, Serialize, Serializer};
use serde_json::{Value, json};

pub(super) const GROUP: &str = "kontiki.io";
pub(super) const RESOURCE: &str = "upgrades";
pub(super) const NAME: &str = "cluster";

/// The cluster's current or last upgrade.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Upgrade {
    /// Object metadata, needed for the resource version.
    pub metadata: ObjectMeta,
    /// Desired state, set by the administrator.
    pub spec: Spec,
    /// Observed progress.
    pub status: Progress,
}

/// The desired state of an upgrade.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Spec {
    /// Unique ID that distinguishes two upgrades to the same binary.
    pub id: String,
    /// Whether to upgrade, roll back or finalize.
    pub goal: Goal,
    /// Version reported by the new binary.
    pub version: String,
    /// SHA-256 of the new binary, in lowercase hexadecimal.
    pub sha256: String,
    /// Minisign signature of the new binary, which each machine verifies with its own pinned key.
    pub signature: String,
    /// SHA-256 of the binary being replaced. A machine that was offline infers the outcome of the previous
    /// upgrade from it.
    pub previous_sha256: String,
    /// Size of the new binary in bytes.
    pub size_bytes: u64,
    /// Timeout for the new binary to become healthy on each machine.
    pub timeout_seconds: u64,
    /// Path or URL of the pre-upgrade backup.
    pub backup: String,
    /// Participating machines.
    pub machines: BTreeSet<Machine>,
}

/// The desired outcome of an upgrade.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Goal {
    /// All machines run the new binary, and keep the old one.
    #[default]
    Upgrade,
    /// All machines run the old binary.
    Rollback,
    /// All machines have permanently replaced the old binary.
    Finalize,
}

/// The status of an upgrade.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Progress {
    /// Current phase.
    pub phase: Phase,
    /// Human-readable description of the current step.
    pub message: String,
    /// Reason for the rollback; empty if there is none.
    pub reason: String,
    /// Machines that should currently run the new binary.
    pub switched: BTreeSet<Machine>,
    /// Latest report from each machine.
    pub reports: BTreeMap<Machine, Report>,
}

/// The phases of an upgrade.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Phase {
    /// The machines fetch and check the binary. Nothing has changed yet.
    #[default]
    Preparing,
    /// Machines are switching to the new binary in order.
    Upgrading,
    /// All machines have switched. A rollback is still possible.
    Upgraded,
    /// Machines are returning to the old binary in order.
    RollingBack,
    /// The rollback is complete.
    RolledBack,
    /// Machines are replacing the old binary. A rollback is no longer possible.
    Finalizing,
    /// All machines have replaced the old binary, so new formats may be used.
    Finalized,
}

impl Phase {
    /// Whether the phase is terminal, so that another upgrade may start.
    pub fn is_over(self) -> bool {
        matches!(self, Self::RolledBack | Self::Finalized)
    }
}

/// A server or a node, written `server/NAME` or `node/NAME`. On a host that runs both, the server and the
/// node are upgraded separately, so that no node is ever newer than a server.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Machine(String);

impl Machine {
    /// The server with this name.
    pub fn server(name: &str) -> Self {
        Self(format!("server/{name}"))
    }

    /// The node with this name.
    pub fn node(name: &str) -> Self {
        Self(format!("node/{name}"))
    }

    /// Returns the server name, or `None` for a node.
    pub fn server_name(&self) -> Option<&str> {
        self.0.strip_prefix("server/")
    }
}

impl fmt::Display for Machine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

/// A machine's self-reported upgrade status.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// The machine's current state.
    pub state: State,
    /// Failure reason or download progress; empty otherwise.
    #[serde(default)]
    pub message: String,
}

/// The upgrade state of one machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum State {
    /// Downloading and verifying the new binary.
    Fetching,
    /// Has the new binary, but still runs the old one.
    Prepared,
    /// Runs the new binary, which is not confirmed healthy yet.
    Trying,
    /// Runs the new binary, which is healthy.
    Upgraded,
    /// Cannot run the new binary, and runs the old one.
    Failed,
    /// Rolled back as instructed.
    Returned,
    /// Has permanently replaced the old binary.
    Committed,
}

/// A server's upgrade instruction for one machine.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Instruction {
    /// The machine's identity, as determined by the server.
    pub machine: Machine,
    /// The machine's desired state.
    pub target: Target,
    /// The upgrade spec, without the machine list.
    pub spec: Spec,
    /// The machine's last recorded report.
    pub report: Option<Report>,
    /// The servers that are live, as `HOST:PORT`.
    pub servers: Vec<String>,
}

/// The desired upgrade state of one machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Target {
    /// Download and verify the new binary.
    Prepare,
    /// Run the new binary.
    New,
    /// Run the old binary.
    Old,
    /// Permanently replace the old binary.
    Commit,
    /// The upgrade is over, and the new binary stays.
    Finalized,
    /// The upgrade is over, and the old binary stays.
    RolledBack,
}

client::kind!(Upgrade, "kontiki.io", "v1", "upgrades", ClusterResourceScope);

impl Serialize for Upgrade {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self { metadata, spec, status } = self;
        json!({"apiVersion": Self::API_VERSION, "kind": Self::KIND, "metadata": metadata, "spec": spec, "status": status}).serialize(serializer)
    }
}

impl Upgrade {
    /// Reads the current or last upgrade.
    pub async fn find(client: &client::Client) -> Result<Option<Self>, client::Error> {
        client.all().get_opt(NAME).await
    }

    /// The CustomResourceDefinition. It keeps unknown fields, which a later version may write.
    pub fn definition() -> CustomResourceDefinition {
        let open = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});
        let column = |name: &str, path: &str| json!({"name": name, "type": "string", "jsonPath": path});
        let definition = json!({
            "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
            "metadata": {"name": format!("{RESOURCE}.{GROUP}")},
            "spec": {
                "group": GROUP, "scope": "Cluster", "names": {"plural": RESOURCE, "kind": "Upgrade"},
                "versions": [{
                    "name": "v1", "served": true, "storage": true,
                    "schema": {"openAPIV3Schema": {"type": "object", "properties": {"spec": open, "status": open}}},
                    "additionalPrinterColumns": [
                        column("Version", ".spec.version"), column("Phase", ".status.phase"), column("Message", ".status.message"),
                    ],
                }],
            },
        });
        api::json::from_value(definition).expect("the constant definition is valid")
    }

    /// Builds the object that starts an upgrade. If `last` is set, the update is conditional on its resource
    /// version.
    pub fn manifest(spec: &Spec, last: Option<&Self>) -> Self {
        let resource_version = last.and_then(|last| last.metadata.resource_version.clone());
        let metadata = ObjectMeta { name: Some(NAME.to_owned()), resource_version, ..ObjectMeta::default() };
        Self { metadata, spec: spec.clone(), status: Progress::default() }
    }

    /// A merge patch of `spec` or `status` that fails if the object has changed since it was read.
    pub(super) fn patch(&self, part: &str, fields: &Value) -> Value {
        json!({"metadata": {"resourceVersion": self.metadata.resource_version}, part: fields})
    }

    /// Returns the last state reported by `machine`.
    pub fn state_of(&self, machine: &Machine) -> Option<State> {
        self.status.reports.get(machine).map(|report| report.state)
    }

    pub(super) fn location() -> objects::Target {
        objects::Target::new(GroupVersionResource::new(GROUP, "v1", RESOURCE), "", NAME)
    }

    pub(super) fn target_of(&self, machine: &Machine) -> Target {
        let takes_part = self.spec.machines.contains(machine);
        match self.status.phase {
            Phase::Finalized => Target::Finalized,
            Phase::RolledBack => Target::RolledBack,
            Phase::Finalizing if takes_part => Target::Commit,
            _ if self.status.switched.contains(machine) => Target::New,
            Phase::Preparing | Phase::Upgrading if takes_part => Target::Prepare,
            Phase::Preparing
            | Phase::Upgrading
            | Phase::Upgraded
            | Phase::RollingBack
            | Phase::Finalizing => Target::Old,
        }
    }
}
