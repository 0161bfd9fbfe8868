//! Getting the images of a container that is to start, with events that say how it goes.

use std::{convert::Infallible, time::Duration};

use k8s_openapi::api::core::v1::Container;

use super::{
    events::Events,
    image::{self, Policy},
    start::{Failure, Start, cancelled, image_spec},
};
use crate::{
    cri::{self, PullProgress, v1},
    env::Sources,
    limits, spec,
    sys::clock::{go_duration, remaining},
    volume,
};

impl Start {
    /// The container's own image, and those that it has as volumes.
    pub(super) async fn images(
        &self,
        container: &Container,
        events: &Events,
    ) -> Result<(v1::Image, volume::mounts::Images), Failure> {
        let mut volumes = volume::mounts::Images::new();
        for volume in spec::of(&self.pod).volumes.iter().flatten() {
            let is_used = container.volume_mounts.iter().flatten().any(|mount| mount.name == volume.name);
            let Some(source) = volume.image.as_ref().filter(|_| is_used) else { continue };
            let asked = source.reference.as_deref().unwrap_or("");
            let policy = image::policy(asked, source.pull_policy.as_deref());
            let image = self.image(asked, policy, events).await?;
            volumes.insert(volume.name.clone(), image_spec(&image, asked));
        }
        let asked = container.image.as_deref().unwrap_or("");
        let policy = image::policy(asked, container.image_pull_policy.as_deref());
        Ok((self.image(asked, policy, events).await?, volumes))
    }

    async fn image(&self, asked: &str, policy: Policy, events: &Events) -> Result<v1::Image, Failure> {
        let name = image::with_tag(asked).map_err(|why| {
            events.container_warning(&self.name, "InspectFailed", why.clone());
            Failure::new("InvalidImageName", why)
        })?;
        let runtime = &self.shared.runtime;
        let inspect = |e: cri::Error| Failure::new("ImageInspectError", e.message);
        let present = runtime.image(&name).await.map_err(inspect)?;
        let missing_image = (policy != Policy::Always).then(|| name.clone());
        match (present, policy) {
            (Some(image), Policy::IfNotPresent | Policy::Never) => {
                let text = format!("Container image {asked:?} already present on machine");
                events.container(&self.name, "Pulled", text);
                return Ok(image);
            }
            (None, Policy::Never) => {
                let text = format!("Container image {asked:?} is not present with pull policy of Never");
                events.container_warning(&self.name, "ErrImageNeverPull", text.clone());
                return Err(Failure { missing_image, ..Failure::new("ErrImageNeverPull", text) });
            }
            (None, Policy::IfNotPresent) | (_, Policy::Always) => {}
        }
        self.pull(asked, &name, events).await.map_err(|failure| Failure { missing_image, ..failure })?;
        let pulled = runtime.image(&name).await.map_err(inspect)?;
        pulled.ok_or_else(|| {
            Failure::new("ErrImagePull", format!("image {asked:?} is not there after its pull"))
        })
    }

    async fn pull(&self, asked: &str, name: &str, events: &Events) -> Result<(), Failure> {
        events.container(&self.name, "Pulling", format!("Pulling image {asked:?}"));
        let waiting = self.shared.clock.now();
        let permit = self.shared.pulls.acquire().await;
        let _permit = permit.map_err(|_| cancelled())?;
        let begun = self.shared.clock.now();
        let secrets: Vec<_> = {
            let names = spec::of(&self.pod).image_pull_secrets.iter().flatten();
            names.filter_map(|r| self.hold.secret(&r.name).ok().flatten()).collect()
        };
        let auth = image::credentials(name, secrets.iter().map(AsRef::as_ref));
        let outcome = tokio::select! {
            biased;
            outcome = Box::pin(self.pull_with_credentials(name, auth)) => outcome,
            never = Box::pin(self.report_progress(asked, name, begun)) => match never {},
        };
        if let Err(e) = outcome {
            let text = format!("Failed to pull image {asked:?}: {}", e.message);
            events.container_warning(&self.name, "Failed", text);
            return Err(Failure::new("ErrImagePull", e.message));
        }
        let size = self.shared.runtime.image(name).await.ok().flatten().map_or(0, |i| i.size);
        let text = format!(
            "Successfully pulled image {asked:?} in {} ({} including waiting). Image size: {size} bytes.",
            go_duration(self.since(begun)),
            go_duration(self.since(waiting))
        );
        events.container(&self.name, "Pulled", text);
        Ok(())
    }

    /// Says how far a pull is, less and less often.
    async fn report_progress(&self, asked: &str, name: &str, begun: jiff::Timestamp) -> Infallible {
        let events = Events::new(self.shared.progress_recorder.clone(), &self.pod);
        let mut pause = limits::PULL_PROGRESS_MIN;
        loop {
            tokio::time::sleep(pause).await;
            // If the runtime does not say, the time alone is worth telling.
            let progress = self.shared.runtime.pull_progress(name).await.unwrap_or(None);
            events.container(&self.name, "PullProgress", progress_text(asked, self.since(begun), progress));
            pause = (pause * 2).min(limits::PULL_PROGRESS_MAX);
        }
    }

    /// Tries the credentials of the pod's Secrets, then those of the node's providers, until some work. Without any it tries without.
    async fn pull_with_credentials(&self, name: &str, own: Option<v1::AuthConfig>) -> cri::Result<String> {
        let provided = self.shared.credential_providers.credentials(name).await;
        let mut all = own.into_iter().chain(provided);
        let mut auth = all.next();
        loop {
            let outcome = self.shared.runtime.pull_image(name, auth, self.sandbox_config(None)).await;
            auth = all.next();
            if outcome.is_ok() || auth.is_none() {
                return outcome;
            }
        }
    }

    fn since(&self, begun: jiff::Timestamp) -> Duration {
        remaining(begun, self.shared.clock.now())
    }
}

fn progress_text(image: &str, elapsed: Duration, progress: Option<PullProgress>) -> String {
    let elapsed = go_duration(Duration::from_secs(elapsed.as_secs()));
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
    fn progress_is_told_as_far_as_the_runtime_knows_it() {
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
