//! The gRPC client of a device plugin. Every call except `ListAndWatch` has a timeout.

use std::path::Path;

use proto::device_plugin::{self as v1, device_plugin_client::DevicePluginClient};
use tokio_util::sync::CancellationToken;
use tonic::{Streaming, transport::Channel};

use super::{
    Error,
    plan::{Ids, Pool},
};
use crate::{
    limits::{DEVICE_ALLOCATE_TIMEOUT, DEVICE_PLUGIN_TIMEOUT, PLUGIN_TIMEOUT},
    sys::socket::{self, CallError, call_plugin},
};

/// A connected device plugin. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Plugin {
    /// The extended resource that the plugin provides.
    pub resource: String,
    /// The optional calls that the plugin supports.
    pub options: v1::DevicePluginOptions,
    /// Canceled when the plugin removes its registration socket.
    pub(super) deregistered: CancellationToken,
    client: DevicePluginClient<Channel>,
}

impl Plugin {
    /// Connects to the plugin at `socket` and fetches its options. Some plugins register before they listen.
    pub async fn connect(resource: &str, socket: &Path) -> Result<Self, CallError> {
        let listening = async {
            let mut backoff = retry::FAILOVER.backoff();
            while !socket::is_listening(socket).await {
                backoff.wait().await;
            }
        };
        // After a timeout, the call below reports the error.
        drop(tokio::time::timeout(PLUGIN_TIMEOUT, listening).await);
        let mut client = DevicePluginClient::new(socket::channel(socket));
        let call = client.get_device_plugin_options(v1::Empty {});
        let options = call_plugin("GetDevicePluginOptions", PLUGIN_TIMEOUT, call).await?;
        Ok(Self { resource: resource.to_owned(), options, deregistered: CancellationToken::new(), client })
    }

    /// Streams the full device list, initially and after each change, until the plugin exits.
    pub async fn list_and_watch(&self) -> Result<Streaming<v1::ListAndWatchResponse>, CallError> {
        let mut client = self.client.clone();
        // No timeout: plugins send no headers before their first list, and device discovery can be slow.
        let listed = Box::pin(client.list_and_watch(v1::Empty {})).await;
        listed.map(tonic::Response::into_inner).map_err(|e| CallError("ListAndWatch", e))
    }

    /// Returns the plugin's preferred devices, or an empty list if it has no preference.
    pub async fn preferred(&self, pool: &Pool, count: usize) -> Result<Vec<String>, CallError> {
        let container_request = v1::ContainerPreferredAllocationRequest {
            available_device_ids: pool.available(),
            must_include_device_ids: pool.required(count),
            allocation_size: i32::try_from(count).unwrap_or(i32::MAX),
        };
        if !self.options.get_preferred_allocation_available || !pool.has_choice(count) {
            return Ok(Vec::new());
        }
        let mut client = self.client.clone();
        let call = client.get_preferred_allocation(v1::PreferredAllocationRequest {
            container_requests: vec![container_request],
        });
        let response = call_plugin("GetPreferredAllocation", DEVICE_PLUGIN_TIMEOUT, call).await?;
        Ok(response.container_responses.into_iter().flat_map(|response| response.device_ids).collect())
    }

    /// Calls `Allocate`, which returns the container settings needed to use these devices.
    pub async fn allocate(&self, ids: &Ids) -> Result<v1::ContainerAllocateResponse, Error> {
        let container_request = v1::ContainerAllocateRequest { devices_ids: ids.iter().cloned().collect() };
        let mut client = self.client.clone();
        let call = client.allocate(v1::AllocateRequest { container_requests: vec![container_request] });
        let response = call_plugin("Allocate", DEVICE_ALLOCATE_TIMEOUT, call).await?;
        response.container_responses.into_iter().next().ok_or(Error::EmptyResponse)
    }

    /// Calls `PreStartContainer`, which lets the plugin reset these devices.
    pub async fn pre_start(&self, ids: &Ids) -> Result<(), CallError> {
        let mut client = self.client.clone();
        let call = client
            .pre_start_container(v1::PreStartContainerRequest { devices_ids: ids.iter().cloned().collect() });
        call_plugin("PreStartContainer", DEVICE_PLUGIN_TIMEOUT, call).await.map(|_| ())
    }
}
