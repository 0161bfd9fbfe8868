//! Converts the kubelet's settings for images and container logs to the node agent's options. As in the
//! kubelet, a zero duration or burst selects the default.

use api::quantity::Quantity;
use node_agent::{ImageGc, ImagePulls, LogRotation, limits};

use super::period;
use crate::{Error, Options};

/// The kubelet's default `registryPullQPS`, which applies here once `registryBurst` is set.
const PULLS_PER_SECOND: u32 = 5;
/// The kubelet's default `registryBurst`.
const PULL_BURST: u32 = 10;

pub(super) fn garbage_collection(of: &Options) -> Result<ImageGc, Error> {
    let options = ImageGc {
        high_percent: of.image_gc_high_threshold_percent.unwrap_or(limits::IMAGE_DISK_PERCENT_HIGH),
        low_percent: of.image_gc_low_threshold_percent.unwrap_or(limits::IMAGE_DISK_PERCENT_LOW),
        age_min: period("imageMinimumGCAge", &of.image_minimum_gc_age)?,
        age_max: period("imageMaximumGCAge", &of.image_maximum_gc_age)?,
    };
    options.validate()?;
    Ok(options)
}

pub(super) fn pulls(of: &Options) -> Result<ImagePulls, Error> {
    let parallel_max = match (of.serialize_image_pulls, of.max_parallel_image_pulls) {
        (Some(true), Some(2..)) => {
            return Err(Error::options("maxParallelImagePulls cannot exceed 1 with serializeImagePulls"));
        }
        (_, Some(max)) => Some(max),
        (serialize, None) => serialize.map(|is_serial| if is_serial { 1 } else { u32::MAX }),
    };
    let options = ImagePulls {
        parallel_max,
        per_second: of.registry_pull_qps.or(of.registry_burst.and(Some(PULLS_PER_SECOND))).unwrap_or(0),
        burst: of.registry_burst.filter(|burst| *burst > 0).unwrap_or(PULL_BURST),
        verification: of.image_pull_credentials_verification_policy.unwrap_or_default(),
        allowlist: of.preloaded_images_verification_allowlist.clone(),
    };
    options.validate()?;
    Ok(options)
}

pub(super) fn log_rotation(of: &Options) -> Result<LogRotation, Error> {
    let bytes_max = match of.container_log_max_size.as_deref().filter(|text| !text.is_empty()) {
        None => Some(limits::LOG_BYTES_MAX),
        Some(text) => {
            let invalid = |_| Error::options("containerLogMaxSize must be a quantity, such as 10Mi");
            u64::try_from(text.parse::<Quantity>().map_err(invalid)?.units()).ok()
        }
    };
    match of.container_log_max_files.unwrap_or(limits::LOG_FILES_MAX) {
        0 | 1 => Err(Error::options("containerLogMaxFiles must be at least 2")),
        files_max => Ok(LogRotation { bytes_max, files_max }),
    }
}

#[cfg(test)]
mod tests {
    use std::{path::PathBuf, time::Duration};

    use serde_json::{Value, json};

    use super::*;

    fn parse(mut settings: Value) -> Options {
        settings["name"] = json!("n1");
        settings["dataDir"] = json!("/data");
        settings["servers"] = json!(["https://192.0.2.1:6443"]);
        api::json::from_value(settings).unwrap()
    }

    #[test]
    fn the_kubelets_keys_reach_the_agent() {
        let options = parse(json!({
            "imageGCHighThresholdPercent": 70, "imageGCLowThresholdPercent": 0, "imageMinimumGCAge": "0s",
            "imageMaximumGCAge": "1h", "serializeImagePulls": true, "registryBurst": 3,
            "imagePullCredentialsVerificationPolicy": "NeverVerify", "containerLogMaxSize": "-1",
            "containerLogMaxFiles": 2,
        }));
        options.validate().unwrap();
        let node_agent::Options { image_gc, image_pulls, log_rotation, .. } =
            options.node_agent(PathBuf::new());
        let age_max = Some(Duration::from_secs(3_600));
        assert_eq!(image_gc, ImageGc { high_percent: 70, low_percent: 0, age_min: None, age_max });
        assert_eq!((image_pulls.parallel_max, image_pulls.per_second, image_pulls.burst), (Some(1), 5, 3));
        assert!(image_pulls.is_exempt("r.io/app:1"));
        assert_eq!(log_rotation, LogRotation { bytes_max: None, files_max: 2 });
    }

    #[test]
    fn values_that_the_kubelet_rejects_are_rejected() {
        for settings in [
            json!({"imageGCHighThresholdPercent": 101}),
            json!({"imageGCHighThresholdPercent": 80}),
            json!({"imageMinimumGCAge": "-1m"}),
            json!({"imageMaximumGCAge": "2m"}),
            json!({"maxParallelImagePulls": 0}),
            json!({"maxParallelImagePulls": 2, "serializeImagePulls": true}),
            json!({"preloadedImagesVerificationAllowlist": ["r.io/*"]}),
            json!({"containerLogMaxSize": "large"}),
            json!({"containerLogMaxFiles": 1}),
        ] {
            assert!(parse(settings.clone()).validate().is_err(), "{settings}");
        }
    }
}
