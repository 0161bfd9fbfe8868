//! External cloud providers.
//!
//! Whether the controller of a cloud looks after nodes and load balancers.

use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// As upstream's `--cloud-provider`, which has one value left.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum CloudProvider {
    /// A cloud-controller-manager runs in the cluster.
    External,
}

impl FromStr for CloudProvider {
    type Err = crate::Error;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if text == "external" {
            Ok(Self::External)
        } else {
            Err(crate::Error::options("the only provider is \"external\""))
        }
    }
}
