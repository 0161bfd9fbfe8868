//! Generates the file for a `clusterTrustBundle` source. Performs no I/O.

use std::{collections::BTreeSet, sync::Arc};

use k8s_openapi::api::{certificates::v1::ClusterTrustBundle, core::v1::ClusterTrustBundleProjection};

use super::Error;
use crate::{budget::Budget, env};

/// Returns the sorted, deduplicated certificates of the selected bundles. `bundles` are those that match the
/// source's name or signer. A source that names a signer but has no label selector selects no bundles.
pub(super) fn file(
    source: &ClusterTrustBundleProjection,
    bundles: &[Arc<ClusterTrustBundle>],
    budget: &Budget,
) -> Result<String, Error> {
    let is_selected = |bundle: &ClusterTrustBundle| {
        let labels = bundle.metadata.labels.as_ref();
        source.name.is_some()
            || source
                .label_selector
                .as_ref()
                .is_some_and(|selector| client::labels::matches(selector, labels))
    };
    let mut anchors = BTreeSet::new();
    for bundle in bundles.iter().filter(|bundle| is_selected(bundle)) {
        budget.spend(bundle.spec.trust_bundle.len())?;
        anchors.extend(api::pem::certificate_blocks(&bundle.spec.trust_bundle));
    }
    if anchors.is_empty() && source.optional != Some(true) {
        return Err(match &source.name {
            Some(name) => env::Error::NotFound("clustertrustbundle", name.clone()).into(),
            None => Error::NoTrustBundle,
        });
    }
    Ok(anchors.into_iter().collect())
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn selected_bundles_are_merged_without_duplicates_and_comments() {
        let pem = |bodies: &[&str]| {
            let block =
                |body: &&str| format!("-----BEGIN CERTIFICATE-----\n{body}\n-----END CERTIFICATE-----\n");
            bodies.iter().map(block).collect::<Vec<_>>().concat()
        };
        let bundles: Vec<Arc<ClusterTrustBundle>> = from_value(json!([
            {"metadata": {"labels": {"live": "yes"}}, "spec": {"trustBundle": format!("ours\n{}", pem(&["CCCC", "AAAA"]))}},
            {"metadata": {}, "spec": {"trustBundle": pem(&["BBBB", "AAAA"])}},
        ]))
        .unwrap();
        for (source, expect) in [
            (json!({"labelSelector": {}}), Some(pem(&["AAAA", "BBBB", "CCCC"]))),
            (json!({"labelSelector": {"matchLabels": {"live": "yes"}}}), Some(pem(&["AAAA", "CCCC"]))),
            (json!({}), None),
            (json!({"optional": true}), Some(String::new())),
        ] {
            let result = file(&from_value(source.clone()).unwrap(), &bundles, &Budget::new("files", 1 << 20));
            assert_eq!(result.ok(), expect, "{source}");
        }
    }
}
