//! Builds an agent for the local machine.

use std::{fs, os::unix::fs::PermissionsExt, sync::Arc};

use api::objects::Objects;
use tracing::warn;

use crate::{
    Agent, Error, Options, backup,
    cpu::{Cpus, topology::Topology},
    credential_provider::Providers,
    cri, host_paths,
    measurements::Measurements,
    resources::{Qos, class_cgroup},
    server::Server,
    sys::{Linux, cgroup, freezer},
};

impl Agent {
    /// Creates an agent from an API client and a CRI runtime. Binds the server port, so that it is known when
    /// the node registers.
    pub fn new(
        mut options: Options,
        objects: Arc<dyn Objects>,
        runtime: Arc<dyn cri::Runtime>,
    ) -> Result<Self, Error> {
        options.validate()?;
        for path in [options.pods_dir(), options.log_root(), options.log_links_dir()] {
            fs::create_dir_all(&path).map_err(|source| Error::CreateDir { path, source })?;
        }
        // Restrict the pods directory, because Secret volume files are usually world-readable.
        let path = options.pods_dir();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o750))
            .map_err(|source| Error::CreateDir { path, source })?;
        if let Some(host_root) = options.host_root.clone() {
            if let Err(error) = host_paths::publish_root(&mut options, &host_root) {
                warn!(%error, "cannot publish /var/lib/kubelet on the host; the path is only available to pods");
            }
            if let Err(error) = host_paths::publish_logs(&options, &host_root) {
                warn!(%error, "cannot publish pod logs in /var/log on the host; the path is only available to pods");
                options.host_root = None;
            }
        }
        for class in [Qos::Guaranteed, Qos::Burstable, Qos::BestEffort] {
            freezer::thaw_children(cgroup::MOUNT.as_ref(), &class_cgroup(&options.cgroup_root, class));
        }
        let cpus = Cpus::load(&options, Topology::read())?;
        let credential_providers = Providers::load(&options)?;
        let server = match &options.server_tls {
            Some(tls) => Some(Server::bind(options.server_addr, tls)?),
            None => None,
        };
        let measurements = Measurements::enabled();
        let runtime =
            Arc::new(cri::instrumented::InstrumentedRuntime { runtime, measurements: measurements.clone() });
        let agent = Self::with(options, objects, runtime, Arc::new(Linux), cpus);
        Ok(Self { credential_providers, server, measurements, ..agent })
    }

    /// Runs backups, restores and moves of local volumes with this engine.
    pub fn with_volume_engine(mut self, engine: Arc<dyn backup::Engine>) -> Self {
        self.volume_engine = Some(engine);
        self.options.runs_volume_tasks = true;
        self
    }
}
