//! gRPC server reflection (v1 and v1alpha), which lets tools such as grpcurl work without `.proto` files.

use api::Status;
use http::{Method, Request};
use proto::objects::DESCRIPTORS;
use tonic::body::Body;
use tonic_reflection::server::Builder;
use tower::ServiceExt as _;

use super::{Call, discover, into_response};
use crate::{execute::Output, limits, reply::Response, request::Attributes};

/// Whether `path` belongs to the gRPC reflection service.
pub fn handles(path: &str) -> bool {
    path.starts_with("/grpc.reflection.")
}

/// Serves a stream of reflection requests, authorized and audited like discovery.
pub async fn serve(call: &Call, request: Request<Body>) -> Result<Response, Status> {
    let what = Attributes::of_path(&Method::GET, discover::PATH);
    call.execute(&what, |_| std::future::ready(Ok(Output::new(200, ())))).await?;
    let builder = Builder::configure().register_encoded_file_descriptor_set(DESCRIPTORS);
    let bytes_max = limits::GRPC_REFLECTION_BYTES_MAX;
    let outcome = if request.uri().path().starts_with("/grpc.reflection.v1alpha.") {
        let service = builder.build_v1alpha().map_err(Status::internal)?;
        service.max_decoding_message_size(bytes_max).oneshot(request).await
    } else {
        let service = builder.build_v1().map_err(Status::internal)?;
        service.max_decoding_message_size(bytes_max).oneshot(request).await
    };
    Ok(into_response(outcome))
}
