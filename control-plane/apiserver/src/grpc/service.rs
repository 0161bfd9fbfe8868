//! Implements the generated service trait by delegating to the sibling modules.

use std::pin::Pin;

use futures::Stream;
use proto::objects::{self as wire, objects_server};
use tonic::{Request, Response, Status, Streaming};

use super::{Call, convert::failure, discover, read, watch, write};

type RpcResult<T> = Result<Response<T>, Status>;
type Chunks<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

fn object(outcome: Result<bytes::Bytes, api::Status>) -> RpcResult<wire::Object> {
    outcome.map(|body| Response::new(wire::Object { body })).map_err(|s| failure(&s))
}

/// The `Objects` gRPC service, bound to one caller.
#[tonic::async_trait]
impl objects_server::Objects for Call {
    type ListStream = Chunks<wire::ListChunk>;
    type WatchStream = Chunks<wire::WatchResponse>;

    async fn discover(&self, request: Request<wire::DiscoverRequest>) -> RpcResult<wire::DiscoverResponse> {
        discover::discover(self, request.into_inner()).await.map(Response::new).map_err(|s| failure(&s))
    }

    async fn get(&self, request: Request<wire::GetRequest>) -> RpcResult<wire::Object> {
        object(read::get(self, request.into_inner()).await)
    }

    async fn read(&self, request: Request<wire::ReadRequest>) -> RpcResult<wire::Object> {
        object(read::path(self, &request.into_inner().path).await)
    }

    async fn list(&self, request: Request<wire::ListRequest>) -> RpcResult<Self::ListStream> {
        let chunks = read::list(self, request.into_inner()).await.map_err(|s| failure(&s))?;
        Ok(Response::new(chunks))
    }

    async fn watch(&self, request: Request<Streaming<wire::WatchRequest>>) -> RpcResult<Self::WatchStream> {
        Ok(Response::new(Box::pin(watch::multiplex(self.clone(), request.into_inner()))))
    }

    async fn create(&self, request: Request<wire::CreateRequest>) -> RpcResult<wire::Object> {
        object(write::create(self, request.into_inner()).await)
    }

    async fn update(&self, request: Request<wire::UpdateRequest>) -> RpcResult<wire::Object> {
        object(write::update(self, request.into_inner()).await)
    }

    async fn patch(&self, request: Request<wire::PatchRequest>) -> RpcResult<wire::Object> {
        object(write::patch(self, request.into_inner()).await)
    }

    async fn delete(&self, request: Request<wire::DeleteRequest>) -> RpcResult<wire::Object> {
        object(write::delete(self, request.into_inner()).await)
    }

    async fn delete_collection(
        &self,
        request: Request<wire::DeleteCollectionRequest>,
    ) -> RpcResult<wire::Object> {
        object(write::delete_collection(self, request.into_inner()).await)
    }

    async fn batch(&self, request: Request<wire::BatchRequest>) -> RpcResult<wire::BatchResponse> {
        write::batch(self, request.into_inner()).await.map(Response::new).map_err(|s| failure(&s))
    }
}
