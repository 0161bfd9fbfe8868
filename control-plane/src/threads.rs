//! Owns the runtimes that a server creates for its store member and its plugins.

use tokio::runtime::Runtime;

/// Shuts down its runtimes in the background on drop. Dropping a runtime normally blocks, which is not
/// allowed in async code.
pub(crate) struct Threads(pub(crate) Vec<Runtime>);

impl Drop for Threads {
    fn drop(&mut self) {
        self.0.drain(..).for_each(Runtime::shutdown_background);
    }
}
