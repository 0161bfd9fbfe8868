//! System interfaces that libcontainer does not cover: namespaces, mounts, cgroups and files.

pub mod cgroup;
pub mod detached_mounts;
pub mod devices;
pub mod files;
pub mod mounts;
pub mod namespaces;
pub mod sockets;

/// The environment for helper processes that run inside a container's namespaces. It disables the allocator's
/// background thread, which would keep its original credentials and root directory when the main thread
/// changes them.
pub const ONE_THREAD: [(&str, &str); 1] = [("MALLOC_CONF", "background_thread:false")];

/// Runs a closure on the blocking thread pool.
pub async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> crate::Result<T> + Send + 'static,
) -> crate::Result<T> {
    tokio::task::spawn_blocking(work)
        .await
        .map_err(|_| crate::Error::State("a blocking task panicked".into()))?
}

/// The command that runs the shim binary as the single-threaded helper process `role`.
pub fn helper(shim: &[String], role: &str) -> crate::Result<std::process::Command> {
    let (program, arguments) =
        shim.split_first().ok_or_else(|| crate::Error::Invalid("the shim's command is empty".into()))?;
    let mut command = std::process::Command::new(program);
    command.args(arguments).arg(role).env_clear().envs(ONE_THREAD);
    Ok(command)
}

/// Nanoseconds since the Unix epoch, as CRI expects them.
pub fn now_ns() -> i64 {
    i64::try_from(jiff::Timestamp::now().as_nanosecond()).unwrap_or(i64::MAX)
}
