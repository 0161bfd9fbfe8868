//! External cloud providers.
//!
//! Selects whether a cloud-controller-manager manages nodes and load balancers.

use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::InvalidSetting;

/// Equivalent of upstream's `--cloud-provider`, whose only remaining value is `external`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub enum CloudProvider {
    /// A cloud-controller-manager runs in the cluster.
    External,
}

impl FromStr for CloudProvider {
    type Err = InvalidSetting;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if text == "external" {
            Ok(Self::External)
        } else {
            Err(InvalidSetting("the only provider is \"external\"".to_owned()))
        }
    }
}
