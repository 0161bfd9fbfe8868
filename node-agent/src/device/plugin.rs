//! One device plugin, asked over its socket. Every call but the list of devices has an end.

use std::path::Path;

use proto::device_plugin::{self as v1, device_plugin_client::DevicePluginClient};
use tonic::{Streaming, transport::Channel};

use super::{
    Error,
    plan::{Ids, Pool},
};
use crate::{
    limits::{DEVICE_PLUGIN_TIMEOUT, PLUGIN_TIMEOUT},
    sys::socket::{self, CallError, ask},
};

/// A plugin that has answered once. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Plugin {
    /// The extended resource that it offers.
    pub resource: String,
    /// Which of the optional calls it wants.
    pub options: v1::DevicePluginOptions,
    client: DevicePluginClient<Channel>,
}

impl Plugin {
    /// The plugin behind a socket.
    pub async fn connect(resource: &str, socket: &Path) -> Result<Self, CallError> {
        let mut client = DevicePluginClient::new(socket::channel(socket));
        let call = client.get_device_plugin_options(v1::Empty {});
        let options = ask("GetDevicePluginOptions", PLUGIN_TIMEOUT, call).await?;
        Ok(Self { resource: resource.to_owned(), options, client })
    }

    /// All its devices, now and after each change. The stream ends with the plugin.
    pub async fn list_and_watch(&self) -> Result<Streaming<v1::ListAndWatchResponse>, CallError> {
        let mut client = self.client.clone();
        // Plugins send no headers before their first list, and finding devices takes some of them long.
        let listed = Box::pin(client.list_and_watch(v1::Empty {})).await;
        listed.map(tonic::Response::into_inner).map_err(|e| CallError("ListAndWatch", e))
    }

    /// The devices that work best together; none if the plugin has no opinion.
    pub async fn preferred(&self, pool: &Pool, count: usize) -> Result<Vec<String>, CallError> {
        let wish = v1::ContainerPreferredAllocationRequest {
            available_device_ids: pool.available(),
            must_include_device_ids: pool.required(count),
            allocation_size: i32::try_from(count).unwrap_or(i32::MAX),
        };
        if !self.options.get_preferred_allocation_available || wish.available_device_ids.len() < count {
            return Ok(Vec::new());
        }
        let mut client = self.client.clone();
        let call = client
            .get_preferred_allocation(v1::PreferredAllocationRequest { container_requests: vec![wish] });
        let answer = ask("GetPreferredAllocation", DEVICE_PLUGIN_TIMEOUT, call).await?;
        Ok(answer.container_responses.into_iter().flat_map(|answer| answer.device_ids).collect())
    }

    /// What a container needs to use these devices.
    pub async fn allocate(&self, ids: &Ids) -> Result<v1::ContainerAllocateResponse, Error> {
        let wish = v1::ContainerAllocateRequest { devices_ids: ids.iter().cloned().collect() };
        let mut client = self.client.clone();
        let call = client.allocate(v1::AllocateRequest { container_requests: vec![wish] });
        let answer = ask("Allocate", DEVICE_PLUGIN_TIMEOUT, call).await?;
        answer.container_responses.into_iter().next().ok_or(Error::EmptyResponse)
    }

    /// Lets it reset these devices.
    pub async fn pre_start(&self, ids: &Ids) -> Result<(), CallError> {
        let mut client = self.client.clone();
        let call = client
            .pre_start_container(v1::PreStartContainerRequest { devices_ids: ids.iter().cloned().collect() });
        ask("PreStartContainer", DEVICE_PLUGIN_TIMEOUT, call).await.map(|_| ())
    }
}
