//! Device allocation. Devices for all of a pod's containers are selected before its sandbox is created.

use std::{fs, os::unix::fs::FileTypeExt, path::Path};

use base64::{Engine, engine::general_purpose::STANDARD};
use k8s_openapi::api::core::v1::Pod;
use prost::Message;
use proto::device_plugin::{ContainerAllocateResponse, DeviceSpec};

use super::{
    AssignedDevices, Assignment, Error, Plugins,
    plan::{self, Ids, Pool},
    plugin::Plugin,
};
use crate::{cri::v1, limits, shared::Shared, spec, volume::csi::layout::Layout};

/// Allocates the devices of all of a pod's containers. Call this before creating the sandbox, because CNI
/// plugins such as Multus look up the pod's network devices in the pod resources API.
pub async fn allocate_all(shared: &Shared, pod: &Pod) -> Result<(), Error> {
    for resource in plan::demands(pod).into_keys() {
        let assigned = assignment(shared, pod, &resource).await;
        assigned.map_err(|why| Error::Plugin(resource, Box::new(why)))?;
    }
    Ok(())
}

/// Allocates a container's devices and adds them to its CRI configuration.
pub async fn add_devices(
    shared: &Shared,
    pod: &Pod,
    container: &str,
    config: &mut v1::ContainerConfig,
) -> Result<(), Error> {
    for resource in plan::demands(pod).into_keys() {
        let given = allocate_resource(shared, pod, container, &resource).await;
        if let Some(response) = given.map_err(|why| Error::Plugin(resource, Box::new(why)))? {
            apply(response, shared.csi.layout(), config);
        }
    }
    Ok(())
}

async fn allocate_resource(
    shared: &Shared,
    pod: &Pod,
    container: &str,
    resource: &str,
) -> Result<Option<ContainerAllocateResponse>, Error> {
    let Some(mut assignment) = assignment(shared, pod, resource).await? else { return Ok(None) };
    let Some(granted) = assignment.containers.remove(container) else { return Ok(None) };
    pre_start(&shared.devices, resource, &granted.ids, assignment.pre_start).await?;
    let bytes = STANDARD.decode(granted.response)?;
    Ok(Some(ContainerAllocateResponse::decode(bytes.as_slice())?))
}

/// Calls `PreStartContainer` if the current plugin requires it. Waits for a disconnected plugin only if the
/// call `was_required` when the devices were allocated.
async fn pre_start(plugins: &Plugins, resource: &str, ids: &Ids, was_required: bool) -> Result<(), Error> {
    let connected = plugins.resources.borrow().get(resource).and_then(|known| known.plugin.clone());
    let plugin = match connected {
        Some(plugin) => plugin,
        None if was_required => wait_for(plugins, resource).await?.0,
        None => return Ok(()),
    };
    if plugin.options.pre_start_required {
        plugin.pre_start(ids).await?;
    }
    Ok(())
}

/// Returns a pod's devices of a resource, and assigns them first if needed. Returns `None` if the resource has
/// no plugin.
async fn assignment(shared: &Shared, pod: &Pod, resource: &str) -> Result<Option<Assignment>, Error> {
    let (plugins, uid) = (&shared.devices, spec::uid(pod));
    let current = || plugins.assigned.get(uid).and_then(|mut has| has.remove(resource));
    let is_valid = |assignment: &Assignment| assignment.boot_id == shared.facts.boot_id;
    // A container restart must not wait for the allocation of another pod.
    if let Some(assignment) = current().filter(is_valid) {
        return Ok(Some(assignment));
    }
    let _turn = plugins.choosing.lock(resource.to_owned()).await;
    match current() {
        Some(assignment) if is_valid(&assignment) => Ok(Some(assignment)),
        None if !plugins.resources.borrow().contains_key(resource) => Ok(None),
        earlier => {
            let assignment = assign(shared, pod, resource, earlier.unwrap_or_default()).await?;
            plugins.assigned.update(uid, |has| drop(has.insert(resource.to_owned(), assignment.clone())))?;
            Ok(Some(assignment))
        }
    }
}

/// Selects devices for all containers and calls the plugin's `Allocate`. After a reboot, containers get their
/// previous devices if those are still healthy.
async fn assign(
    shared: &Shared,
    pod: &Pod,
    resource: &str,
    earlier: Assignment,
) -> Result<Assignment, Error> {
    let (plugin, healthy) = wait_for(&shared.devices, resource).await?;
    let mut pool = Pool::new(&healthy - &shared.devices.assigned_to_others(resource, spec::uid(pod)));
    let mut assignment = Assignment {
        boot_id: shared.facts.boot_id.clone(),
        pre_start: plugin.options.pre_start_required,
        ..Assignment::default()
    };
    for (role, container) in spec::containers(pod) {
        let count = plan::need(pod, container, resource);
        if count == 0 {
            continue;
        }
        let preferred = match earlier.containers.get(&container.name) {
            Some(granted) => granted.ids.iter().cloned().collect(),
            None => plugin.preferred(&pool, count).await?,
        };
        let too_few = Error::Unavailable(resource.to_owned(), count, pool.available().len());
        let ids = pool.take(role, count, &preferred).ok_or(too_few)?;
        let response = STANDARD.encode(plugin.allocate(&ids).await?.encode_to_vec());
        assignment
            .numa_nodes
            .extend(ids.iter().map(|id| (id.clone(), shared.devices.numa_nodes(resource, id))));
        assignment.containers.insert(container.name.clone(), AssignedDevices { ids, response });
    }
    Ok(assignment)
}

/// Returns a resource's plugin and healthy devices. Waits for registration, because the plugin may still be
/// starting.
async fn wait_for(plugins: &Plugins, resource: &str) -> Result<(Plugin, Ids), Error> {
    let present = || {
        let known = plugins.resources.borrow().get(resource).cloned()?;
        Some((known.plugin?, known.healthy))
    };
    let mut changes = plugins.changes();
    let comes = async {
        while present().is_none() {
            changes.next().await;
        }
    };
    // A timeout is reported as `NotRegistered` below.
    drop(tokio::time::timeout(limits::DRIVER_WAIT, comes).await);
    present().ok_or(Error::NotRegistered)
}

/// Merges a plugin's response into `config`. Settings from the container or an earlier plugin take
/// precedence.
fn apply(response: ContainerAllocateResponse, layout: &Layout, config: &mut v1::ContainerConfig) {
    let here = |path: &str| layout.local_path(Path::new(path)).to_string_lossy().into_owned();
    for (key, value) in response.envs {
        if !config.envs.iter().any(|known| known.key == key) {
            config.envs.push(v1::KeyValue { key, value });
        }
    }
    for mount in response.mounts {
        if !config.mounts.iter().any(|known| known.container_path == mount.container_path) {
            let (container_path, host_path) = (mount.container_path, here(&mount.host_path));
            config.mounts.push(v1::Mount {
                container_path,
                host_path,
                readonly: mount.read_only,
                ..v1::Mount::default()
            });
        }
    }
    for device in response.devices.into_iter().flat_map(nodes) {
        if !config.devices.iter().any(|known| known.container_path == device.container_path) {
            let (container_path, host_path) = (device.container_path, device.host_path);
            config.devices.push(v1::Device { container_path, host_path, permissions: device.permissions });
        }
    }
    for (key, value) in response.annotations {
        config.annotations.entry(key).or_insert(value);
    }
    config
        .cdi_devices
        .extend(response.cdi_devices.into_iter().map(|device| v1::CdiDevice { name: device.name }));
}

/// Replaces a directory, such as `/dev/dri`, with the device nodes below it, as containerd does. The built-in
/// runtime must not do this for every device, because a pod can create device nodes in its volumes.
fn nodes(device: DeviceSpec) -> Vec<DeviceSpec> {
    let Ok(entries) = fs::read_dir(&device.host_path) else { return vec![device] };
    let is_wanted = |kind: fs::FileType| kind.is_dir() || kind.is_char_device() || kind.is_block_device();
    let below = |entry: fs::DirEntry| {
        let join = |parent: &str| Path::new(parent).join(entry.file_name()).to_string_lossy().into_owned();
        let container =
            if device.container_path.is_empty() { &device.host_path } else { &device.container_path };
        nodes(DeviceSpec {
            container_path: join(container),
            host_path: join(&device.host_path),
            permissions: device.permissions.clone(),
        })
    };
    entries.flatten().filter(|entry| entry.file_type().is_ok_and(is_wanted)).flat_map(below).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_stands_for_its_device_nodes() {
        let granted = |host_path: &str| {
            let (container_path, host_path) = ("/dev/given".to_owned(), host_path.to_owned());
            let devices = vec![DeviceSpec { container_path, host_path, permissions: "r".into() }];
            let mut config = v1::ContainerConfig::default();
            let response = ContainerAllocateResponse { devices, ..ContainerAllocateResponse::default() };
            apply(response, &Layout::new(Path::new("/agent")), &mut config);
            let row =
                |device: v1::Device| [device.host_path, device.container_path, device.permissions].join(" ");
            config.devices.into_iter().map(row).collect::<Vec<_>>()
        };
        assert_eq!(granted("/dev/null"), ["/dev/null /dev/given r"]);
        assert!(granted("/dev/pts").contains(&"/dev/pts/ptmx /dev/given/ptmx r".to_owned()));
    }

    #[tokio::test]
    async fn the_current_plugin_decides_whether_it_is_called_before_a_start() {
        let dir = tempfile::tempdir().unwrap();
        let options = crate::Options { root_dir: dir.path().to_owned(), ..crate::Options::default() };
        let (plugins, socket) = (Plugins::load(&options).0, dir.path().join("gpu.sock"));
        crate::device::fake::serve(&socket);
        let mut plugin = Plugin::connect("a.com/gpu", &socket).await.unwrap();
        for is_required in [false, true] {
            plugin.options.pre_start_required = is_required;
            let known = crate::device::Resource { plugin: Some(plugin.clone()), ..Default::default() };
            plugins.resources.send_replace([("a.com/gpu".to_owned(), known)].into());
            let refused = pre_start(&plugins, "a.com/gpu", &Ids::new(), !is_required).await.is_err();
            assert_eq!(refused, is_required);
        }
    }
}
