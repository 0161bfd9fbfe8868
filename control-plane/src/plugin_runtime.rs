//! Threads of their own for a plugin that shares its process with the API server and the store. A plan that takes long then
//! delays only its own plugin (invariant C5).

use tokio::runtime::{Builder, Runtime};

/// Threads of one plugin, so that a few long plans leave one for its informers.
const THREADS: usize = 4;

/// Stops its tasks when dropped. A plain runtime would wait for them, which is not allowed inside of another.
pub(crate) struct PluginRuntime(Option<Runtime>);

impl PluginRuntime {
    pub(crate) fn new(name: &str) -> std::io::Result<Self> {
        let runtime =
            Builder::new_multi_thread().worker_threads(THREADS).thread_name(name).enable_all().build()?;
        Ok(Self(Some(runtime)))
    }

    /// No threads: the plugin runs among the tasks of the caller.
    pub(crate) fn shared() -> Self {
        Self(None)
    }

    /// Runs the plugin to its end, or until this future is dropped. The panic of a plugin is logged by the panic hook and ends it.
    pub(crate) async fn run(self, plugin: impl Future<Output = ()> + Send + 'static) {
        match &self.0 {
            Some(runtime) => _ = runtime.spawn(plugin).await,
            None => plugin.await,
        }
    }
}

impl Drop for PluginRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}
