//! Watches that skip modifications irrelevant to the client.
//!
//! Every node watches the addresses of all other nodes. Delivering every heartbeat to these watches would
//! make the load quadratic in cluster size. An all-namespaces watch opts in to filtering with a special label
//! selector. The selector matches every object, so servers without this feature simply send all changes.
//! Changes from before the watch started are never filtered.
//!
//! | selector has | a modification is sent if it changes the labels, or |
//! |---|---|
//! | `!watch.kontiki.io/addresses-only` | addresses, pod CIDRs, WireGuard key or the agent's port of a Node; node, addresses or phase of a Pod; the deletion timestamp |
//! | `!watch.kontiki.io/addresses-and-readiness-only` | the same, or the status of the condition Ready |

use serde::Deserialize;
use serde_json::Value;

/// The set of fields whose modifications a watch receives.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Aspect {
    Addresses,
    AddressesAndReadiness,
}

impl Aspect {
    pub(crate) const ALL: [Self; 2] = [Self::Addresses, Self::AddressesAndReadiness];

    /// Parses a watch's label selector for the special term that restricts the watch to modifications of
    /// certain fields. Returns that set of fields, if any.
    pub(crate) fn of(selector: &str) -> Option<Self> {
        selector.split(',').find_map(|term| match term.trim() {
            "!watch.kontiki.io/addresses-only" => Some(Self::Addresses),
            "!watch.kontiki.io/addresses-and-readiness-only" => Some(Self::AddressesAndReadiness),
            _ => None,
        })
    }

    /// Whether two encoded objects differ in the fields that this `Aspect` covers. Unparsable objects always
    /// differ.
    pub(crate) fn differs(self, before: &[u8], after: &[u8]) -> bool {
        let read = |json: &[u8]| {
            let mut object: Object = api::json::trusted::from_slice(json).ok()?;
            object
                .status
                .conditions
                .retain(|one| self == Self::AddressesAndReadiness && one.r#type == "Ready");
            Some(object)
        };
        read(before).is_none_or(|before| Some(before) != read(after))
    }
}

#[derive(Default, Deserialize, PartialEq)]
#[serde(default)]
struct Object {
    metadata: Metadata,
    spec: Spec,
    status: Status,
}

#[derive(Default, Deserialize, PartialEq)]
#[serde(default, rename_all = "camelCase")]
struct Metadata {
    uid: Value,
    labels: Value,
    deletion_timestamp: Value,
    annotations: Annotations,
}

#[derive(Default, Deserialize, PartialEq)]
#[serde(default)]
struct Annotations {
    #[serde(rename = "kontiki.io/wireguard-public-key")]
    wireguard_public_key: Value,
}

#[derive(Default, Deserialize, PartialEq)]
#[serde(default, rename_all = "camelCase")]
struct Spec {
    node_name: Value,
    #[serde(rename = "podCIDR")]
    pod_cidr: Value,
    #[serde(rename = "podCIDRs")]
    pod_cidrs: Value,
}

#[derive(Default, Deserialize, PartialEq)]
#[serde(default, rename_all = "camelCase")]
struct Status {
    addresses: Value,
    daemon_endpoints: Value,
    phase: Value,
    #[serde(rename = "podIPs")]
    pod_ips: Value,
    conditions: Vec<Condition>,
}

#[derive(Default, Deserialize, PartialEq)]
#[serde(default)]
struct Condition {
    r#type: String,
    status: String,
}
