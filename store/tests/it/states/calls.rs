//! Sends the requests of the table, and describes their outcomes as text.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use futures::StreamExt as _;
use prost_reflect::{DescriptorPool, DynamicMessage, MethodDescriptor};
use proto::etcd::etcdserverpb::WatchResponse;
use serde_json::Value;
use store::Routes;
use tonic::service::AxumBody;
use tonic::{Code, Status};
use tower::ServiceExt as _;

use super::table::OK;

/// All methods of the client port, by `Service/Method`.
pub static METHODS: LazyLock<BTreeMap<String, MethodDescriptor>> = LazyLock::new(|| {
    let sets = [proto::etcd::DESCRIPTORS, proto::store::DESCRIPTORS, tonic_health::pb::FILE_DESCRIPTOR_SET];
    let mut methods = BTreeMap::new();
    for pool in sets.map(|set| DescriptorPool::decode(set).unwrap()) {
        // Only peers can call `Members`.
        for service in pool.services().filter(|service| service.name() != "Members") {
            methods.extend(service.methods().map(|it| (format!("{}/{}", service.name(), it.name()), it)));
        }
    }
    methods
});

/// A member's client routes, and the metadata of a caller.
pub struct Client {
    pub routes: Routes,
    pub metadata: Vec<(&'static str, String)>,
}

impl Client {
    /// Calls a method with gRPC, and waits for the first response.
    pub async fn grpc(&self, method: &MethodDescriptor, json: &str) -> String {
        let outcome = match method.full_name() {
            "etcdserverpb.Watch.Watch" => {
                self.first_response::<WatchResponse>(method, json).await.map(|it| it.cancel_reason)
            }
            _ => self.first_response::<()>(method, json).await.map(|()| String::new()),
        };
        describe(outcome)
    }

    async fn first_response<T: prost::Message + Default + 'static>(
        &self,
        method: &MethodDescriptor,
        json: &str,
    ) -> Result<T, Status> {
        let mut json = serde_json::Deserializer::from_str(json);
        let mut request =
            tonic::Request::new(DynamicMessage::deserialize(method.input(), &mut json).unwrap());
        for (name, value) in &self.metadata {
            request.metadata_mut().insert(*name, value.parse().unwrap());
        }
        let path = format!("/{}/{}", method.parent_service().full_name(), method.name()).parse().unwrap();
        let mut grpc = tonic::client::Grpc::new(self.routes.clone());
        grpc.ready().await.unwrap();
        let responses = grpc.server_streaming(request, path, tonic_prost::ProstCodec::default()).await?;
        responses.into_inner().message().await?.ok_or_else(|| Status::internal("no response"))
    }

    /// Calls a method through the JSON gateway, and waits for the first response.
    pub async fn json(&self, path: &str, json: &str) -> String {
        let response = self.http(http::Request::post(path), json).await;
        let first = response.into_body().into_data_stream().next().await.unwrap().unwrap();
        let first: Value = serde_json::from_slice(&first).unwrap();
        let error = if first["error"].is_object() { &first["error"] } else { &first };
        describe(match error["code"].as_i64() {
            Some(code) => Err(Status::new(Code::from(code as i32), error["message"].as_str().unwrap())),
            None => Ok(first["result"]["cancel_reason"].as_str().unwrap_or_default().to_owned()),
        })
    }

    /// Returns the HTTP status of a path.
    pub async fn get(&self, path: &str) -> String {
        self.http(http::Request::get(path), "").await.status().to_string()
    }

    async fn http(&self, mut request: http::request::Builder, body: &str) -> http::Response<AxumBody> {
        for (name, value) in &self.metadata {
            request = request.header(format!("grpc-metadata-{name}"), value);
        }
        let request = request.body(AxumBody::from(body.to_owned())).unwrap();
        self.routes.clone().oneshot(request).await.unwrap().map(AxumBody::new)
    }
}

/// Formats an error, or the reason for which a watch was canceled, as Go does.
fn describe(outcome: Result<String, Status>) -> String {
    match outcome {
        Ok(reason) if reason.is_empty() => OK.to_owned(),
        Ok(reason) => reason,
        // The limit applies after all other checks, and the snapshots in progress belong to the same table.
        Err(status) if status.message().contains("snapshots of") => OK.to_owned(),
        Err(status) => format!("code = {:?} desc = {}", status.code(), status.message()),
    }
}
