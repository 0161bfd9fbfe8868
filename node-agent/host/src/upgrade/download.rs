//! Downloads the new binary in short time slices.
//!
//! Between slices, this machine's server and agent report progress and fetch their upgrade instructions. A
//! slow link therefore neither makes the machine appear unresponsive nor delays a rollback. There is no
//! overall timeout as long as data arrives.

use std::{fs::File, io::Write as _, time::Duration};

use bytes::Bytes;
use futures::future::BoxFuture;
use operations::{
    files::failed,
    join,
    upgrade::{Connection, Spec},
};
use tokio::time::Instant;

use super::{Error, binary::Partial};

/// Length of one download time slice. The slice ends at the first response after this duration.
const SLICE: Duration = Duration::from_secs(10);
/// Target transfer time for each downloaded chunk of the binary, well below the request timeout.
const PART_TIME: Duration = Duration::from_secs(4);
/// Size of the first part and of retried parts. Small enough to avoid a timeout at 8 kbit/s.
const PART_BYTES_MIN: u64 = 64 << 10;
/// How long requests may fail continuously.
const STALL_MAX: Duration = Duration::from_secs(120);

/// Serves parts of the binary.
pub(super) trait Source: Send {
    fn read(&mut self, offset: u64, length: u64) -> BoxFuture<'_, Result<Bytes, join::Error>>;
}

impl Source for Connection {
    fn read(&mut self, offset: u64, length: u64) -> BoxFuture<'_, Result<Bytes, join::Error>> {
        self.part(offset, length)
    }
}

/// A download in progress. Dropping it deletes the partial file.
pub(super) struct Download {
    spec: Spec,
    partial: Partial,
    file: File,
    offset: u64,
    part_bytes: u64,
    /// Time spent on failed requests since the last part arrived.
    stalled: Duration,
}

impl Download {
    pub(super) fn new(spec: &Spec, partial: Partial) -> Result<Self, Error> {
        let file = partial.create()?;
        Ok(Self {
            spec: spec.clone(),
            partial,
            file,
            offset: 0,
            part_bytes: PART_BYTES_MIN,
            stalled: Duration::ZERO,
        })
    }

    pub(super) fn is_of(&self, spec: &Spec) -> bool {
        self.spec.id == spec.id
    }

    pub(super) fn progress(&self) -> String {
        format!("{} of {} KiB", self.offset >> 10, self.spec.size_bytes >> 10)
    }

    /// Continues the download for one time slice. Returns whether the file is complete.
    pub(super) async fn advance(&mut self, source: &mut dyn Source) -> Result<bool, Error> {
        let (end, mut backoff) = (Instant::now() + SLICE, retry::BRIEF.backoff());
        while self.offset < self.spec.size_bytes {
            let started = Instant::now();
            if started >= end {
                return Ok(false);
            }
            match source.read(self.offset, self.part_bytes).await {
                Ok(part) if part.is_empty() => return Err(Error::EmptyPart),
                Ok(part) => {
                    self.file.write_all(&part).map_err(failed("write", &self.partial.0))?;
                    let bytes = part.len() as u64;
                    let next = if started.elapsed() < PART_TIME { bytes * 2 } else { bytes / 2 };
                    self.offset += bytes;
                    (self.part_bytes, self.stalled) = (next.max(PART_BYTES_MIN), Duration::ZERO);
                }
                Err(why) if self.stalled > STALL_MAX => {
                    return Err(Error::Stalled { progress: self.progress(), source: Box::new(why) });
                }
                Err(_) => {
                    backoff.wait().await;
                    self.stalled += started.elapsed();
                    self.part_bytes = PART_BYTES_MIN;
                }
            }
        }
        Ok(true)
    }

    /// Checks the digest of the complete file and moves it into place.
    pub(super) async fn finish(self) -> Result<(), Error> {
        // A file that is open for writing cannot be executed.
        drop(self.file);
        self.partial.verify_and_commit(&self.spec).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SIZE: u64 = 8 << 20;

    /// A fake link with a bandwidth in bytes per second, or 0 if it is down.
    struct Link(u64);

    impl Source for Link {
        fn read(&mut self, offset: u64, length: u64) -> BoxFuture<'_, Result<Bytes, join::Error>> {
            let length = length.min(SIZE - offset);
            let time_ms = (length * 1000).checked_div(self.0);
            Box::pin(async move {
                tokio::time::sleep(Duration::from_millis(time_ms.ok_or(operations::http::Error::NoServer)?))
                    .await;
                Ok(Bytes::from(vec![0_u8; length as usize]))
            })
        }
    }

    async fn download(mut link: Link) -> Result<u64, Error> {
        let (dir, spec) = (tempfile::tempdir().unwrap(), Spec { size_bytes: SIZE, ..Spec::default() });
        let mut download = Download::new(&spec, Partial(dir.path().join("download")))?;
        // Each download step must return quickly, because the upgrade controller gives up on a machine that
        // does not report for a minute.
        while !tokio::time::timeout(Duration::from_secs(30), download.advance(&mut link)).await.unwrap()? {}
        Ok(download.file.metadata().unwrap().len())
    }

    #[tokio::test(start_paused = true)]
    async fn a_download_yields_regularly_and_fails_only_when_it_stalls() {
        for bytes_per_second in [4000, 100_000, 100_000_000] {
            assert_eq!(download(Link(bytes_per_second)).await.unwrap(), SIZE);
        }
        assert!(matches!(download(Link(0)).await, Err(Error::Stalled { .. })));
    }
}
