//! The object `upgrades.kontiki.io/cluster`, and what a machine is told of it.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use api::{GroupVersionResource, objects};
use k8s_openapi::{
    ClusterResourceScope, Metadata, Resource,
    apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition,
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
    /// Kept for its resource version.
    pub metadata: ObjectMeta,
    /// What the administrator asks for.
    pub spec: Spec,
    /// How far it is.
    pub status: Progress,
}

/// What the administrator asks for.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Spec {
    /// Tells two upgrades to the same binary apart.
    pub id: String,
    /// Where to go from here.
    pub goal: Goal,
    /// What the binary calls its version.
    pub version: String,
    /// Its SHA-256, in lower-case hexadecimal.
    pub sha256: String,
    /// Its minisign signature, which each machine verifies with its own pinned key.
    pub signature: String,
    /// The SHA-256 of the binary that it replaces. From it, a machine that was away learns how the last upgrade ended.
    pub previous_sha256: String,
    /// Its size.
    pub size_bytes: u64,
    /// Seconds that it has on each machine to become healthy.
    pub timeout_seconds: u64,
    /// Where the backup is that was taken before.
    pub backup: String,
    /// The machines that take part.
    pub machines: BTreeSet<Machine>,
}

/// Where an upgrade is to go.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Goal {
    /// All machines run the new binary, and keep the old one.
    #[default]
    Upgrade,
    /// All run the old one.
    Rollback,
    /// All have replaced the old one.
    Finalize,
}

/// How far an upgrade is.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Progress {
    /// The phase.
    pub phase: Phase,
    /// What it is waiting for.
    pub message: String,
    /// Why it is rolled back; empty unless it is.
    pub reason: String,
    /// The machines that are to run the new binary now.
    pub switched: BTreeSet<Machine>,
    /// What each machine last said of itself.
    pub reports: BTreeMap<Machine, Report>,
}

/// The phases of an upgrade.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Phase {
    /// The machines fetch and check the binary. Nothing has changed yet.
    #[default]
    Preparing,
    /// They switch to it in turn.
    Upgrading,
    /// All have switched, and can still go back.
    Upgraded,
    /// They go back in turn.
    RollingBack,
    /// They have gone back.
    RolledBack,
    /// They replace the old binary. There is no way back from here on.
    Finalizing,
    /// All have replaced it, so new formats may be used.
    Finalized,
}

impl Phase {
    /// Whether nothing more will happen, and another upgrade may begin.
    pub fn is_over(self) -> bool {
        matches!(self, Self::RolledBack | Self::Finalized)
    }
}

/// A server or a node, written `server/NAME` or `node/NAME`. A host that is both is upgraded twice, so that no node is ever newer
/// than a server.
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

    /// Its name, if it is a server.
    pub fn server_name(&self) -> Option<&str> {
        self.0.strip_prefix("server/")
    }
}

impl fmt::Display for Machine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

/// What a machine says of itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// How far it is.
    pub state: State,
    /// Why it has failed, or how much it has downloaded; empty otherwise.
    #[serde(default)]
    pub message: String,
}

/// How far a machine is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum State {
    /// It downloads and checks the binary.
    Fetching,
    /// It has the binary, and still runs the old one.
    Prepared,
    /// It runs the new one, which has not proved healthy yet.
    Trying,
    /// The new one is healthy.
    Upgraded,
    /// It cannot run the new one, and runs the old one.
    Failed,
    /// It has gone back because it was told to.
    Returned,
    /// It has replaced the old one.
    Committed,
}

/// What a machine is told.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Instruction {
    /// As what the server knows it.
    pub machine: Machine,
    /// What it is to do.
    pub target: Target,
    /// The upgrade, without its machines.
    pub spec: Spec,
    /// Its report, as far as that has arrived.
    pub report: Option<Report>,
    /// The servers that are live, as `HOST:PORT`.
    pub servers: Vec<String>,
}

/// What a machine is to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Target {
    /// Have the new binary at hand.
    Prepare,
    /// Run it.
    New,
    /// Run the old one.
    Old,
    /// Replace the old one.
    Commit,
    /// The upgrade is over, and the new binary stays.
    Finalized,
    /// The upgrade is over, and the old binary stays.
    RolledBack,
}

impl Resource for Upgrade {
    const API_VERSION: &'static str = "kontiki.io/v1";
    const GROUP: &'static str = GROUP;
    const KIND: &'static str = "Upgrade";
    const VERSION: &'static str = "v1";
    const URL_PATH_SEGMENT: &'static str = RESOURCE;
    type Scope = ClusterResourceScope;
}

impl Metadata for Upgrade {
    type Ty = ObjectMeta;

    fn metadata(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn metadata_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}

impl Serialize for Upgrade {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self { metadata, spec, status } = self;
        json!({"apiVersion": Self::API_VERSION, "kind": Self::KIND, "metadata": metadata, "spec": spec, "status": status}).serialize(serializer)
    }
}

impl Upgrade {
    /// Reads the current or last upgrade.
    pub async fn find(client: &client::Client) -> Result<Option<Self>, client::Error> {
        client.find("", NAME).await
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
        serde_json::from_value(definition).expect("a constant that is valid")
    }

    /// The object that begins an upgrade. With the last one, it is a replacement that fails if that has changed since.
    pub fn manifest(spec: &Spec, last: Option<&Self>) -> Self {
        let resource_version = last.and_then(|last| last.metadata.resource_version.clone());
        let metadata = ObjectMeta { name: Some(NAME.to_owned()), resource_version, ..ObjectMeta::default() };
        Self { metadata, spec: spec.clone(), status: Progress::default() }
    }

    /// A merge patch of `spec` or `status` that fails if the object has changed since it was read.
    pub(super) fn patch(&self, part: &str, fields: &Value) -> Value {
        json!({"metadata": {"resourceVersion": self.metadata.resource_version}, part: fields})
    }

    /// What the machine last reported.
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
