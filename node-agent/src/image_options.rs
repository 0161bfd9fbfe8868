//! The options for images: how they are pulled, which pods may use them, and when they are removed.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{Error, cri::Reference, limits};

/// When unused images are removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageGc {
    /// Image filesystem usage, in percent, at which images are removed. Without `age_max`, 100 disables
    /// periodic collection.
    pub high_percent: u8,
    /// Image filesystem usage, in percent, at which the removal stops.
    pub low_percent: u8,
    /// How long a new image is exempt. Default: [`limits::IMAGE_AGE_MIN`], but no time under disk pressure.
    pub age_min: Option<Duration>,
    /// How long an image may stay unused, whatever the disk usage.
    pub age_max: Option<Duration>,
}

/// How images are pulled, and which pods may use an image without a pull.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImagePulls {
    /// Maximum concurrent pulls on the node. Replaces the default limit of [`limits::PULLS_MAX`] for each
    /// namespace and registry.
    pub parallel_max: Option<u32>,
    /// Pulls that may start per second. Zero means no limit.
    pub per_second: u32,
    /// Pulls that may start at once in spite of `per_second`.
    pub burst: u32,
    /// Which images require the credentials that they were pulled with.
    pub verification: ImageVerificationPolicy,
    /// Repositories, or prefixes that end in `/*`, that `NeverVerifyAllowlistedImages` exempts.
    pub allowlist: Vec<String>,
}

/// Which images on a node a pod may use without credentials. Equivalent to the kubelet's
/// `imagePullCredentialsVerificationPolicy`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum ImageVerificationPolicy {
    /// Every pod may use every image.
    NeverVerify,
    /// Every pod may use the images that the node did not pull.
    #[default]
    NeverVerifyPreloadedImages,
    /// Every pod may use the images in `preloadedImagesVerificationAllowlist`.
    NeverVerifyAllowlistedImages,
    /// Every image must have been pulled anonymously, or with the credentials of the node or the pod.
    AlwaysVerify,
}

impl Default for ImageGc {
    fn default() -> Self {
        Self {
            high_percent: limits::IMAGE_DISK_PERCENT_HIGH,
            low_percent: limits::IMAGE_DISK_PERCENT_LOW,
            age_min: None,
            age_max: None,
        }
    }
}

impl ImageGc {
    /// Checks the ranges of the thresholds and ages.
    pub fn validate(&self) -> Result<(), Error> {
        let why = if self.high_percent > 100 {
            "imageGCHighThresholdPercent must be at most 100"
        } else if self.low_percent >= self.high_percent {
            "imageGCLowThresholdPercent must be less than imageGCHighThresholdPercent"
        } else if self.age_max.is_some_and(|max| max <= self.age_min.unwrap_or(limits::IMAGE_AGE_MIN)) {
            "imageMaximumGCAge must be greater than imageMinimumGCAge"
        } else {
            return Ok(());
        };
        Err(Error::Options(why.to_owned()))
    }
}

impl ImagePulls {
    /// Checks the concurrency limit and the allowlist.
    pub fn validate(&self) -> Result<(), Error> {
        let is_pattern = |pattern: &str| match pattern.strip_suffix("/*") {
            Some(prefix) => !prefix.is_empty() && !prefix.contains(['*', ' ']),
            None => Reference::parse(pattern).is_ok() && repository(pattern) == pattern,
        };
        let is_allowlisted = self.verification == ImageVerificationPolicy::NeverVerifyAllowlistedImages;
        let why = if self.parallel_max == Some(0) {
            "maxParallelImagePulls must be at least 1"
        } else if !self.allowlist.is_empty() && !is_allowlisted {
            "preloadedImagesVerificationAllowlist requires the policy NeverVerifyAllowlistedImages"
        } else if !self.allowlist.iter().map(String::as_str).all(is_pattern) {
            "preloadedImagesVerificationAllowlist accepts only images without a tag or digest, and prefixes that end in /*"
        } else {
            return Ok(());
        };
        Err(Error::Options(why.to_owned()))
    }

    /// Whether every pod may use an image, given its name as written in the pod.
    pub fn is_exempt(&self, image: &str) -> bool {
        let name = repository(image);
        let is_listed = |pattern: &String| {
            pattern.strip_suffix('*').map_or(pattern == name, |prefix| name.starts_with(prefix))
        };
        self.verification == ImageVerificationPolicy::NeverVerify || self.allowlist.iter().any(is_listed)
    }
}

/// Removes the tag and digest from an image name, without normalizing it.
fn repository(image: &str) -> &str {
    let name = image.split_once('@').map_or(image, |(name, _)| name);
    name.rsplit_once(':').filter(|(_, tag)| !tag.contains('/')).map_or(name, |(name, _)| name)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn allowing(patterns: &[&str]) -> ImagePulls {
        ImagePulls {
            verification: ImageVerificationPolicy::NeverVerifyAllowlistedImages,
            allowlist: patterns.iter().map(|pattern| (*pattern).to_owned()).collect(),
            ..ImagePulls::default()
        }
    }

    #[test]
    fn the_allowlist_has_repositories_and_prefixes() {
        let options = allowing(&["r.io:5000/app", "r.io/team/*"]);
        options.validate().unwrap();
        for (image, expected) in [
            ("r.io:5000/app", true),
            ("r.io:5000/app:1@sha256:00", true),
            ("r.io:5000/app/other", false),
            ("r.io/team/a/b:1", true),
            ("r.io/teammate/a", false),
        ] {
            assert_eq!(options.is_exempt(image), expected, "{image}");
        }
        for pattern in ["", "*", "/*", "r.io/a*", "*.io/*", "r.io/a:1", " r.io/*"] {
            assert!(allowing(&[pattern]).validate().is_err(), "{pattern}");
        }
    }
}
