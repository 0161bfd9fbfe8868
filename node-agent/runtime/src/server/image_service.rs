//! The CRI `ImageService`, a thin adapter over the image store.

use std::sync::Arc;

use proto::cri::image_service_server::ImageService;
use proto::cri::{
    FilesystemIdentifier, FilesystemUsage, Image, ImageFsInfoRequest, ImageFsInfoResponse, ImageSpec,
    ImageStatusRequest, ImageStatusResponse, Int64Value, ListImagesRequest, ListImagesResponse,
    PullImageRequest, PullImageResponse, RemoveImageRequest, RemoveImageResponse, UInt64Value,
};
use tonic::{Request, Response, Status};

use super::{Runtime, blocking, now_ns};
use crate::error::{Error, Result};
use crate::image::{self, Reference, progress};
use crate::spec::user::Account;

/// The gRPC service implementation.
pub struct Service {
    pub runtime: Arc<Runtime>,
}

/// A drop guard that removes the layers of a failed or canceled pull. No image references them, so they would
/// otherwise leak.
struct Sweep(Option<Arc<Runtime>>);

impl Drop for Sweep {
    fn drop(&mut self) {
        let Some(runtime) = self.0.take() else { return };
        let guard = runtime.tasks.guard();
        tokio::task::spawn_blocking(move || {
            let _guard = guard;
            if let Err(error) = runtime.images.sweep(&runtime.layers_in_use()) {
                tracing::warn!(error = error.chain(), "cannot remove the layers of an incomplete pull");
            }
        });
    }
}

type Reply<T> = std::result::Result<Response<T>, Status>;

fn name_of(spec: Option<ImageSpec>) -> Result<String> {
    let name = spec.map(|spec| spec.image).unwrap_or_default();
    if name.is_empty() { Err(Error::Invalid("no image specified".into())) } else { Ok(name) }
}

fn describe(image: image::Image) -> Image {
    let (uid, username) = match Account::of_image(&image.defaults.user).0 {
        Account::Id(_) if image.defaults.user.is_empty() => (None, String::new()),
        Account::Id(value) => (Some(Int64Value { value }), String::new()),
        Account::Name(name) => (None, name.to_string()),
    };
    Image {
        spec: Some(ImageSpec { image: image.id.clone(), ..ImageSpec::default() }),
        id: image.id,
        repo_tags: image.tags.into_iter().collect(),
        repo_digests: image.digests.into_iter().collect(),
        size: image.size,
        username,
        uid,
        pinned: image.pinned,
    }
}

#[tonic::async_trait]
impl ImageService for Service {
    async fn list_images(&self, request: Request<ListImagesRequest>) -> Reply<ListImagesResponse> {
        let wanted = request.into_inner().filter.and_then(|filter| filter.image).map(|spec| spec.image);
        let images = match wanted.filter(|name| !name.is_empty()) {
            Some(name) => self.runtime.images.find(&name).into_iter().collect(),
            None => self.runtime.images.list(),
        };
        Ok(Response::new(ListImagesResponse { images: images.into_iter().map(describe).collect() }))
    }

    async fn image_status(&self, request: Request<ImageStatusRequest>) -> Reply<ImageStatusResponse> {
        let request = request.into_inner();
        let name = name_of(request.image)?;
        let found = self.runtime.images.find(&name);
        let mut info = std::collections::HashMap::new();
        if let (true, Some(image)) = (request.verbose, &found) {
            let document = self.runtime.images.document(&image.id)?;
            info.insert(
                "info".to_string(),
                format!("{{\"imageSpec\":{}}}", String::from_utf8_lossy(&document)),
            );
        }
        if request.verbose
            && let Some(progress) = Reference::parse(&name).ok().and_then(|name| self.runtime.pulls.of(&name))
        {
            info.insert(progress::INFO_KEY.to_string(), serde_json::json!(progress).to_string());
        }
        Ok(Response::new(ImageStatusResponse { image: found.map(describe), info }))
    }

    async fn pull_image(&self, request: Request<PullImageRequest>) -> Reply<PullImageResponse> {
        let request = request.into_inner();
        let name = Reference::parse(&name_of(request.image)?).map_err(Error::from)?;
        let progress = self.runtime.pulls.begin(&name);
        let mut sweep = Sweep(Some(self.runtime.clone()));
        let image = Box::pin(self.runtime.puller.pull(&name, request.auth.as_ref(), &progress)).await?;
        sweep.0.take();
        Ok(Response::new(PullImageResponse { image_ref: image.id }))
    }

    async fn remove_image(&self, request: Request<RemoveImageRequest>) -> Reply<RemoveImageResponse> {
        let name = name_of(request.into_inner().image)?;
        let (images, in_use) = (self.runtime.images.clone(), self.runtime.layers_in_use());
        // The CRI removes an image with all of its tags, even if the request names only one.
        let id = images.find(&name).map_or(name, |image| image.id);
        blocking(move || images.remove(&id, &in_use)).await?;
        Ok(Response::new(RemoveImageResponse {}))
    }

    async fn image_fs_info(&self, _: Request<ImageFsInfoRequest>) -> Reply<ImageFsInfoResponse> {
        let images = self.runtime.images.clone();
        let (bytes, inodes) = blocking(move || Ok(images.usage())).await?;
        let usage = FilesystemUsage {
            timestamp: now_ns(),
            fs_id: Some(FilesystemIdentifier {
                mountpoint: self.runtime.images.root().display().to_string(),
            }),
            used_bytes: Some(UInt64Value { value: bytes }),
            inodes_used: Some(UInt64Value { value: inodes }),
        };
        Ok(Response::new(ImageFsInfoResponse {
            image_filesystems: vec![usage.clone()],
            container_filesystems: vec![usage],
        }))
    }
}
