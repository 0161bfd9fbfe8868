//! Blocking access to a location that is a directory, which can be on a share that never responds.

use std::{
    fs::{self, DirBuilder, File},
    io,
    ops::Range,
    os::unix::fs::{DirBuilderExt as _, FileExt as _, MetadataExt as _},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use operations::files::failed;
use tokio::sync::{Semaphore, oneshot};

use super::{Entry, FILE_BYTES_MAX, FILES_MAX};
use crate::Error;

/// The maximum number of threads that a hung share can hold.
const THREADS_MAX: usize = 32;
/// Timeout for one call, which writes at most one pack.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Runs blocking calls outside the runtime's pool, which the store needs and a shutdown waits for.
#[derive(Clone)]
pub(super) struct Threads(Arc<Semaphore>);

impl Threads {
    pub(super) fn new() -> Self {
        Self(Arc::new(Semaphore::new(THREADS_MAX)))
    }

    pub(super) async fn run<T: Send + 'static>(
        &self,
        action: &'static str,
        path: PathBuf,
        call: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> Result<T, Error> {
        let context = failed(action, path.clone());
        let run = async {
            let permit = self.0.clone().acquire_owned().await.map_err(io::Error::other)?;
            let (sender, result) = oneshot::channel();
            std::thread::Builder::new().name("backup-location".to_owned()).spawn(move || {
                _ = sender.send(call(&path));
                drop(permit);
            })?;
            result.await.map_err(io::Error::other)?
        };
        Ok(tokio::time::timeout(TIMEOUT, run).await.map_err(|_| Error::Unresponsive)?.map_err(context)?)
    }
}

pub(super) fn list_directories(root: &Path) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for child in if_exists(fs::read_dir(root))?.into_iter().flatten().take(FILES_MAX) {
        let child = child?;
        if child.file_type()?.is_dir() {
            names.extend(child.file_name().into_string());
        }
    }
    Ok(names)
}

pub(super) fn read_file(path: &Path, range: Range<u64>) -> io::Result<Bytes> {
    let file = File::open(path)?;
    let length = range.end.min(file.metadata()?.len()).saturating_sub(range.start);
    if length > FILE_BYTES_MAX as u64 {
        return Err(io::ErrorKind::FileTooLarge.into());
    }
    let mut content = vec![0; length as usize];
    file.read_exact_at(&mut content, range.start)?;
    Ok(content.into())
}

pub(super) fn write_file(path: &Path, content: &[u8]) -> io::Result<()> {
    let directory = path.parent().unwrap_or(path);
    let missing = directory.ancestors().take_while(|ancestor| !ancestor.exists()).count();
    DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
    for parent in directory.ancestors().skip(1).take(missing) {
        durable_file::sync_directory(parent)?;
    }
    durable_file::write(path, content)
}

pub(super) fn list_files(root: &Path) -> io::Result<Vec<Entry>> {
    let (mut entries, mut directories) = (Vec::new(), vec![root.to_owned()]);
    while let Some(directory) = directories.pop() {
        for child in if_exists(fs::read_dir(directory))?.into_iter().flatten().take(FILES_MAX - entries.len())
        {
            let child = child?;
            let Some(file) = if_exists(child.metadata())? else { continue };
            if file.is_dir() {
                directories.push(child.path());
            } else {
                let name = child.file_name().to_string_lossy().into_owned();
                let path = child.path().strip_prefix(root).map_err(io::Error::other)?.display().to_string();
                entries.push(Entry { name, path, size: file.len(), modified_s: file.mtime() });
            }
        }
    }
    Ok(entries)
}

pub(super) fn if_exists<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_hung_share_holds_a_bounded_number_of_threads_and_not_the_runtime() {
        let (threads, started) = (Threads::new(), Arc::new(()));
        for _ in 0..2 * THREADS_MAX {
            let held = started.clone();
            let hang = move |_: &Path| {
                std::thread::sleep(Duration::MAX);
                Ok(held)
            };
            assert!(matches!(threads.run("read", PathBuf::new(), hang).await, Err(Error::Unresponsive)));
        }
        assert_eq!(Arc::strong_count(&started), 1 + THREADS_MAX);
    }
}
