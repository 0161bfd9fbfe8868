//! Image pulls.
//!
//! Pulls the images of a starting container and reports progress through events.

use std::{convert::Infallible, time::Duration};

use client::error::chain;
use k8s_openapi::api::core::v1::Container;

use super::{
    error::PullError,
    events::Events,
    image::{self, Credentials, Policy},
    plan::Reason,
    start::{Failure, Start, image_spec},
};
use crate::{
    ImageVerificationPolicy,
    cri::{self, PullProgress, Reference, v1},
    env::Sources,
    limits, measurements, spec,
    sys::clock::remaining,
    volume,
};

impl Start {
    /// Ensures that the container's image and image volumes are present.
    pub(super) async fn images(
        &self,
        container: &Container,
        events: &Events,
    ) -> Result<(v1::Image, volume::mounts::Images), Failure> {
        let mut volumes = volume::mounts::Images::new();
        for volume in spec::of(&self.pod).volumes.iter().flatten() {
            let is_used = container.volume_mounts.iter().flatten().any(|mount| mount.name == volume.name);
            let Some(source) = volume.image.as_ref().filter(|_| is_used) else { continue };
            let requested = source.reference.as_deref().unwrap_or("");
            let policy = image::policy(requested, source.pull_policy.as_deref());
            let image = self.image(requested, policy, events).await?;
            volumes.insert(volume.name.clone(), image_spec(&image, requested));
        }
        let requested = container.image.as_deref().unwrap_or("");
        let policy = image::policy(requested, container.image_pull_policy.as_deref());
        Ok((self.image(requested, policy, events).await?, volumes))
    }

    async fn image(&self, requested: &str, policy: Policy, events: &Events) -> Result<v1::Image, Failure> {
        let (reference, name) = image::with_tag(requested).map_err(|why| {
            events.container_warning(&self.name, "InspectFailed", why.to_string());
            Failure::new(Reason::InvalidImageName, why.to_string())
        })?;
        let inspect = |e: cri::Error| {
            let text = format!("Failed to inspect image {requested:?}: {e}");
            events.container_warning(&self.name, "InspectFailed", text.clone());
            Failure::new(Reason::ImageInspectError, text)
        };
        let present = match policy {
            Policy::Always => None,
            Policy::IfNotPresent | Policy::Never => {
                self.shared.runtime.image(&name).await.map_err(inspect)?
            }
        };
        // The pull backoff ends early when `missing_image` appears on the node. Set it only if the image is
        // absent, because the backoff would otherwise end immediately.
        let missing_image = (policy != Policy::Always && present.is_none()).then(|| name.clone());
        if let Some(image) = present
            && self.may_use(requested, &reference, &image).await
        {
            let text = format!(
                "Container image {requested:?} already present on machine and can be accessed by the pod"
            );
            events.container(&self.name, "Pulled", text);
            return Ok(image);
        }
        if policy == Policy::Never {
            // Use the same message whether the image is missing or the pod may not access it, so that the
            // message does not reveal that the image is on the node.
            let text = format!("Container image {requested:?} is not present with pull policy of Never");
            events.container_warning(&self.name, "ErrImageNeverPull", text.clone());
            return Err(Failure { missing_image, ..Failure::new(Reason::ErrImageNeverPull, text) });
        }
        Box::pin(self.pull(requested, &reference, &name, events)).await.map_err(|why| {
            let why = chain(&why);
            events.container_warning(
                &self.name,
                "Failed",
                format!("Failed to pull image {requested:?}: {why}"),
            );
            Failure { missing_image, ..Failure::new(Reason::of_pull_error(&why), why) }
        })
    }

    async fn may_use(&self, requested: &str, reference: &Reference, image: &v1::Image) -> bool {
        let (options, records) = (&self.shared.options.image_pulls, &self.shared.pull_records);
        let trusts_preloaded = options.verification == ImageVerificationPolicy::NeverVerifyPreloadedImages;
        if options.is_exempt(requested)
            || (trusts_preloaded && records.allows(reference, image, &[]))
            || records.verify(reference, image, &[]).await
        {
            return true;
        }
        for credentials in self.own_credentials(reference).await {
            if records.verify(reference, image, &credentials.proofs).await {
                return true;
            }
        }
        false
    }

    /// Records a warning if the pod names image pull Secrets that do not exist.
    pub(super) fn report_missing_pull_secrets(&self, events: &Events) {
        let names = spec::of(&self.pod).image_pull_secrets.iter().flatten().map(|r| r.name.as_str());
        let missing: Vec<&str> =
            names.filter(|name| !name.is_empty() && matches!(self.hold.secret(name), Ok(None))).collect();
        if !missing.is_empty() {
            let text = format!(
                "Unable to retrieve some image pull secrets ({}); attempting to pull the image may not succeed.",
                missing.join(", ")
            );
            events.warning("FailedToRetrieveImagePullSecret", text);
        }
    }

    async fn own_credentials(&self, reference: &Reference) -> Vec<Credentials> {
        let names = spec::of(&self.pod).image_pull_secrets.as_deref().unwrap_or_default();
        if !names.is_empty() {
            // Treat a Secret that does not sync in time as missing, because the image may be public.
            self.hold.wait_synced().await;
        }
        let secrets: Vec<_> = names.iter().filter_map(|r| self.hold.secret(&r.name).ok().flatten()).collect();
        image::credentials(reference, secrets.iter().map(AsRef::as_ref))
    }

    async fn pull(
        &self,
        requested: &str,
        reference: &Reference,
        name: &str,
        events: &Events,
    ) -> Result<v1::Image, PullError> {
        events.container(&self.name, "Pulling", format!("Pulling image {requested:?}"));
        let waiting = self.shared.clock.now();
        let (uid, namespace) = (spec::uid(&self.pod), spec::namespace(&self.pod));
        let _turn =
            self.shared.pulls.enter(uid, namespace, &reference.registry).await.ok_or(PullError::Rate)?;
        let begun = self.shared.clock.now();
        let image = tokio::select! {
            biased;
            outcome = Box::pin(self.pull_and_record(reference, name)) => outcome?,
            never = Box::pin(self.report_progress(requested, name, begun)) => match never {},
        };
        let text = format!(
            "Successfully pulled image {requested:?} in {} ({} including waiting). Image size: {} bytes.",
            go_duration::format(self.since(begun)),
            go_duration::format(self.since(waiting)),
            image.size
        );
        events.container(&self.name, "Pulled", text);
        self.shared.measurements.observe(
            &measurements::IMAGE_PULL,
            &[size_class(image.size)],
            self.since(waiting),
        );
        Ok(image)
    }

    async fn pull_and_record(&self, reference: &Reference, name: &str) -> Result<v1::Image, PullError> {
        let runtime = &self.shared.runtime;
        let before = runtime.list_images().await?;
        let pull = self.shared.pull_records.begin(reference, &before).await.map_err(PullError::Record)?;
        let outcome = match self.pull_with_credentials(reference, name).await {
            // Look up the image by the returned ID instead of by tag, because a concurrent pull may have
            // moved the tag to another image.
            Ok((pulled, proofs)) => match runtime.image(&pulled).await? {
                Some(image) => {
                    pull.grant(&image.id, &proofs);
                    Ok(image)
                }
                None => Err(PullError::Missing(name.to_owned())),
            },
            // The runtime may still be pulling after the timeout, so keep the pull recorded as in progress.
            Err(e) if e.kind == cri::Kind::Timeout => return Err(e.into()),
            Err(e) => Err(e.into()),
        };
        if let Ok(present) = runtime.list_images().await {
            pull.end(&present).await;
        }
        outcome
    }

    /// Records pull progress events at increasing intervals.
    async fn report_progress(&self, requested: &str, name: &str, begun: jiff::Timestamp) -> Infallible {
        let events = Events::new(self.shared.progress_recorder.clone(), &self.pod);
        let mut intervals = limits::PULL_PROGRESS.backoff();
        loop {
            intervals.wait().await;
            // If the runtime reports no progress, still report the elapsed time.
            let progress = self.shared.runtime.pull_progress(name).await.unwrap_or(None);
            events.container(
                &self.name,
                "PullProgress",
                progress_text(requested, self.since(begun), progress),
            );
        }
    }

    /// Tries the pod's pull secrets, then the node's credential providers, until a pull succeeds. Pulls
    /// anonymously if there are no credentials. Returns the image ID and the identifiers (`proofs`) of the
    /// credentials that were used.
    async fn pull_with_credentials(
        &self,
        reference: &Reference,
        name: &str,
    ) -> cri::Result<(String, Vec<String>)> {
        let mut all = self.own_credentials(reference).await;
        let provided = self.shared.credential_providers.credentials(name).await;
        all.extend(provided.into_iter().map(|auth| Credentials { auth: Some(auth), proofs: Vec::new() }));
        let mut all = all.into_iter();
        let (mut credentials, mut errors) = (all.next().unwrap_or_default(), Vec::new());
        loop {
            let Credentials { auth, proofs } = credentials;
            match self.shared.runtime.pull_image(name, auth, self.sandbox_config(None)).await {
                Ok(pulled) => return Ok((pulled, proofs)),
                Err(e) if e.kind == cri::Kind::Timeout => return Err(e),
                Err(e) if errors.len() < limits::PULL_ERRORS_MAX && !errors.contains(&e) => errors.push(e),
                Err(_) => {}
            }
            credentials = all.next().ok_or_else(|| combined(&errors))?;
        }
    }

    fn since(&self, begun: jiff::Timestamp) -> Duration {
        remaining(begun, self.shared.clock.now())
    }
}

/// Combines the errors of all credentials, without the status code if it is `Unknown`.
fn combined(errors: &[cri::Error]) -> cri::Error {
    let messages: Vec<&str> =
        errors.iter().map(|e| e.message.trim_start_matches("rpc error: code = Unknown desc = ")).collect();
    let text = messages.join(", ");
    cri::Error::new(cri::Kind::Failed, if messages.len() > 1 { format!("[{text}]") } else { text })
}

/// Returns the size label of the kubelet's pull duration metric.
fn size_class(bytes: u64) -> &'static str {
    const MIB: u64 = 1 << 20;
    const GIB: u64 = 1 << 30;
    const CLASSES: [(u64, &str); 12] = [
        (0, "N/A"),
        (10 * MIB, "0-10MB"),
        (100 * MIB, "10MB-100MB"),
        (500 * MIB, "100MB-500MB"),
        (GIB, "500MB-1GB"),
        (5 * GIB, "1GB-5GB"),
        (10 * GIB, "5GB-10GB"),
        (20 * GIB, "10GB-20GB"),
        (30 * GIB, "20GB-30GB"),
        (40 * GIB, "30GB-40GB"),
        (60 * GIB, "40GB-60GB"),
        (100 * GIB, "60GB-100GB"),
    ];
    CLASSES.into_iter().find(|(max, _)| bytes <= *max).map_or("GT100GB", |(_, label)| label)
}

fn progress_text(image: &str, elapsed: Duration, progress: Option<PullProgress>) -> String {
    let elapsed = go_duration::format(Duration::from_secs(elapsed.as_secs()));
    let detail = match progress {
        None => String::new(),
        Some(PullProgress { total_bytes: 0, .. }) => ": waiting for the registry".to_owned(),
        Some(PullProgress { downloaded_bytes, total_bytes }) if downloaded_bytes >= total_bytes => {
            format!(": downloaded {}, unpacking", mebibytes(total_bytes))
        }
        Some(PullProgress { downloaded_bytes, total_bytes }) => {
            let percent = u128::from(downloaded_bytes) * 100 / u128::from(total_bytes);
            format!(": downloaded {} of {} ({percent}%)", mebibytes(downloaded_bytes), mebibytes(total_bytes))
        }
    };
    format!("Still pulling image {image:?} after {elapsed}{detail}")
}

fn mebibytes(bytes: u64) -> String {
    format!("{:.1} MiB", bytes as f64 / f64::from(1 << 20))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_errors_of_all_credentials_are_reported() {
        let errors =
            ["rpc error: code = Unknown desc = denied", "rpc error: code = NotFound desc = no such tag"]
                .map(|text| cri::Error::new(cri::Kind::Failed, text));
        assert_eq!(combined(&errors[..1]).message, "denied");
        assert_eq!(combined(&errors).message, "[denied, rpc error: code = NotFound desc = no such tag]");
    }

    #[test]
    fn the_progress_message_includes_available_details() {
        for (bytes, detail) in [
            (None, ""),
            (Some((0, 0)), ": waiting for the registry"),
            (Some((3 << 19, 6 << 20)), ": downloaded 1.5 MiB of 6.0 MiB (25%)"),
            (Some((6 << 20, 6 << 20)), ": downloaded 6.0 MiB, unpacking"),
        ] {
            let progress =
                bytes.map(|(downloaded_bytes, total_bytes)| PullProgress { downloaded_bytes, total_bytes });
            let text = progress_text("web:1", Duration::from_millis(70_020), progress);
            assert_eq!(text, format!("Still pulling image \"web:1\" after 1m10s{detail}"));
        }
    }
}
