//! The audit log file, rotated by size, with limits on the age and number of backups.
//!
//! A dedicated thread writes the file. Its queue holds up to [`limits::AUDIT_QUEUE_EVENTS`] events and
//! [`limits::AUDIT_QUEUE_BYTES`].
//!
//! | disk | requests | events |
//! |---|---|---|
//! | slow | delayed before they start, by up to [`limits::AUDIT_BACKPRESSURE_TIMEOUT`] | none are lost |
//! | full or failing | not delayed | queued until writes succeed; overflow is dropped and counted |

use std::{
    fs::{self, File, OpenOptions},
    io::{self, Write as _},
    os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
        mpsc::{Receiver, SyncSender, TryRecvError, TrySendError, sync_channel},
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use jiff::Timestamp;
use prometheus_client::metrics::counter::Counter;
use tokio::sync::oneshot;

use super::Options;
use crate::limits;

/// The timestamp format in rotated file names. It matches lumberjack, which upstream uses for rotation.
const BACKUP_TIME_FORMAT: &str = "%Y-%m-%dT%H-%M-%S%.3f";

enum Message {
    Line(Bytes),
    /// A flush request, acknowledged once all earlier audit events are written.
    Flush(oneshot::Sender<()>),
    /// Like `Flush`, but closes the file before acknowledging.
    Close(oneshot::Sender<()>),
}

/// The number and size of events not yet written.
#[derive(Debug, Default)]
struct Backlog {
    lines: AtomicUsize,
    bytes: AtomicUsize,
    /// Whether the last write to the audit log failed. If so, requests are not delayed, because waiting would
    /// not shrink the queue.
    is_refused: AtomicBool,
}

impl Backlog {
    fn add(&self, bytes: usize) -> usize {
        self.lines.fetch_add(1, Ordering::Relaxed);
        self.bytes.fetch_add(bytes, Ordering::Relaxed) + bytes
    }

    fn remove(&self, lines: usize, bytes: usize) {
        self.lines.fetch_sub(lines, Ordering::Relaxed);
        self.bytes.fetch_sub(bytes, Ordering::Relaxed);
    }

    /// Whether the audit queue is over half full. The other half is reserved for events from requests that
    /// are already in flight.
    fn is_long(&self) -> bool {
        let (lines, bytes) = (self.lines.load(Ordering::Relaxed), self.bytes.load(Ordering::Relaxed));
        lines > limits::AUDIT_QUEUE_EVENTS / 2 || bytes > limits::AUDIT_QUEUE_BYTES / 2
    }
}

/// A handle to the audit log's writer thread.
pub struct Log {
    queue: SyncSender<Message>,
    backlog: Arc<Backlog>,
    lost: Counter,
}

impl Log {
    /// Opens the file and starts the writer thread, which exits when the handle is dropped.
    pub fn open(path: &Path, options: &Options, lost: Counter) -> io::Result<Self> {
        // As in upstream's flag, `-` means standard output.
        let path = if path == Path::new("-") { Path::new("/dev/stdout") } else { path };
        let file = Rotating::open(path, options)?;
        let (queue, messages) = sync_channel(limits::AUDIT_QUEUE_EVENTS);
        let backlog = Arc::new(Backlog::default());
        let writer =
            Writer { file, messages, backlog: backlog.clone(), lost: lost.clone(), last_error: None };
        std::thread::Builder::new().name("audit-log".to_owned()).spawn(|| writer.run())?;
        Ok(Self { queue, backlog, lost })
    }

    /// Queues an event without blocking. If the queue is full, the event is dropped and counted.
    pub fn write(&self, line: Bytes) {
        let length = line.len();
        let is_full = self.backlog.add(length) > limits::AUDIT_QUEUE_BYTES;
        if is_full || self.queue.try_send(Message::Line(line)).is_err() {
            self.backlog.remove(1, length);
            self.lost.inc();
        }
    }

    /// Whether events arrive faster than they can be written.
    pub fn is_behind(&self) -> bool {
        self.backlog.is_long() && !self.backlog.is_refused.load(Ordering::Relaxed)
    }

    /// Waits, with a timeout, until all queued events are written.
    pub async fn flush(&self) {
        self.request(Message::Flush).await;
    }

    /// Closes the file and stops the writer thread. Later events are counted as lost.
    pub async fn close(&self) {
        self.request(Message::Close).await;
    }

    async fn request(&self, message: fn(oneshot::Sender<()>) -> Message) {
        let (done, written) = oneshot::channel();
        let flushed = async {
            let mut message = message(done);
            // If the audit queue is full, retry instead of giving up, because that is when the most events
            // are waiting to be flushed.
            while let Err(TrySendError::Full(back)) = self.queue.try_send(message) {
                message = back;
                tokio::time::sleep(limits::AUDIT_BACKPRESSURE_POLL).await;
            }
            _ = written.await;
        };
        _ = tokio::time::timeout(limits::AUDIT_FLUSH_TIMEOUT, flushed).await;
    }
}

/// Lines to write together, and the callers waiting for that write.
#[derive(Default)]
struct Batch {
    text: Vec<u8>,
    lines: usize,
    flushes: Vec<oneshot::Sender<()>>,
    close: Option<oneshot::Sender<()>>,
}

impl Batch {
    fn take(&mut self, message: Message) {
        match message {
            Message::Line(line) => {
                self.text.extend_from_slice(&line);
                self.text.push(b'\n');
                self.lines += 1;
            }
            Message::Flush(done) => self.flushes.push(done),
            Message::Close(done) => self.close = Some(done),
        }
    }
}

struct Writer {
    file: Rotating,
    messages: Receiver<Message>,
    backlog: Arc<Backlog>,
    lost: Counter,
    /// When an error was last logged, and the number of events lost at that time.
    last_error: Option<(Instant, u64)>,
}

impl Writer {
    fn run(mut self) {
        while let Ok(first) = self.messages.recv() {
            let mut batch = Batch::default();
            batch.take(first);
            let mut backoff = retry::BRIEF.backoff();
            while let Err(why) = self.write(&mut batch) {
                self.log_error(&why.to_string());
                // The failure may be temporary, such as a full disk. New events stay queued meanwhile.
                std::thread::sleep(backoff.next_delay());
                let more = self.messages.try_recv().map(|next| batch.take(next));
                if more == Err(TryRecvError::Disconnected) || batch.close.is_some() {
                    if self.write(&mut batch).is_err() {
                        self.lost.inc_by(batch.lines as u64);
                    }
                    return;
                }
            }
            if let Some(done) = batch.close {
                drop(self);
                _ = done.send(());
                return;
            }
            if self.lost.get() > self.last_error.map_or(0, |(_, lost)| lost) {
                self.log_error("the disk cannot keep up with the request rate");
            }
        }
    }

    /// Adds queued events to `batch` up to the size limit, then writes it.
    fn write(&mut self, batch: &mut Batch) -> io::Result<()> {
        while batch.text.len() < limits::AUDIT_WRITE_BYTES
            && let Ok(next) = self.messages.try_recv()
        {
            batch.take(next);
        }
        let written = self.file.write(&batch.text);
        self.backlog.is_refused.store(written.is_err(), Ordering::Relaxed);
        written?;
        self.backlog.remove(batch.lines, batch.text.len() - batch.lines);
        batch.flushes.drain(..).for_each(|done| _ = done.send(()));
        Ok(())
    }

    fn log_error(&mut self, why: &str) {
        let (lost, waiting) = (self.lost.get(), self.backlog.lines.load(Ordering::Relaxed));
        let is_early = |(at, _): &(Instant, u64)| at.elapsed() < limits::AUDIT_ERROR_LOG_INTERVAL;
        if !self.last_error.as_ref().is_some_and(is_early) {
            let path = self.file.path.display();
            tracing::error!(%path, lost, waiting, why, "the audit log is dropping events");
            self.last_error = Some((Instant::now(), lost));
        }
    }
}

/// A log file that is rotated when it reaches its size limit.
struct Rotating {
    path: PathBuf,
    file: Option<File>,
    size: u64,
    /// The file size in bytes that triggers the next rotation.
    full_at: u64,
    /// Zero disables rotation.
    size_max: u64,
    backups_max: usize,
    age_max: Duration,
}

impl Rotating {
    fn open(path: &Path, options: &Options) -> io::Result<Self> {
        if let Some(dir) = path.parent().filter(|dir| !dir.as_os_str().is_empty()) {
            fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
        }
        let mut log = Self {
            path: path.to_owned(),
            file: None,
            size: 0,
            full_at: 0,
            size_max: options.log_size_mb_max * 1024 * 1024,
            backups_max: options.log_backups_max,
            age_max: Duration::from_secs(options.log_age_days_max * 24 * 3600),
        };
        log.reopen()?;
        // At startup, prune rotated logs by count only. Just after boot, the clock may be years ahead, which
        // would make all of them look too old.
        log.sweep(Timestamp::UNIX_EPOCH);
        Ok(log)
    }

    fn reopen(&mut self) -> io::Result<()> {
        let file = OpenOptions::new().append(true).create(true).mode(0o600).open(&self.path)?;
        let metadata = file.metadata()?;
        self.size = metadata.len();
        // A pipe or a device is never rotated.
        self.full_at = if metadata.is_file() { self.size_max } else { u64::MAX };
        self.file = Some(file);
        Ok(())
    }

    fn write(&mut self, lines: &[u8]) -> io::Result<()> {
        if lines.is_empty() {
            return Ok(());
        }
        if !self.is_in_place() {
            self.file = None;
            self.reopen()?;
        }
        if self.size_max > 0 && self.size > 0 && self.size + lines.len() as u64 > self.full_at {
            self.rotate(Timestamp::now())?;
        }
        let Some(file) = &mut self.file else { return Ok(()) };
        let written = file.write_all(lines);
        match &written {
            Ok(()) => self.size += lines.len() as u64,
            // The disk may be full. Truncate the partial write; the whole batch is retried later.
            Err(_) => {
                if self.full_at < u64::MAX {
                    _ = file.set_len(self.size);
                }
                self.file = None;
            }
        }
        written
    }

    /// Whether the open file is still the one at the log path. An external log rotation tool may have moved,
    /// removed or truncated it.
    fn is_in_place(&mut self) -> bool {
        let Some(Ok(ours)) = self.file.as_ref().map(File::metadata) else { return false };
        self.size = ours.len();
        let id = |metadata: &fs::Metadata| (metadata.dev(), metadata.ino());
        !ours.is_file() || fs::metadata(&self.path).is_ok_and(|there| id(&there) == id(&ours))
    }

    fn rotate(&mut self, now: Timestamp) -> io::Result<()> {
        let backup_path = self.backup_path(now);
        if let Err(why) = fs::rename(&self.path, &backup_path) {
            // Rotation failed. Keep writing to the oversized file instead of losing events, and retry after
            // another `size_max` bytes.
            self.full_at = self.size + self.size_max;
            tracing::warn!(path = %self.path.display(), %why, "the audit log cannot be rotated");
            return Ok(());
        }
        self.file = None;
        self.reopen()?;
        self.sweep(now);
        Ok(())
    }

    /// Returns an unused backup file name. Two rotations can happen in the same millisecond.
    fn backup_path(&self, now: Timestamp) -> PathBuf {
        let (stem, end) = names(&self.path);
        let name = |ms: i64| {
            let time = now.checked_add(jiff::SignedDuration::from_millis(ms)).unwrap_or(now);
            self.path.with_file_name(format!("{stem}-{}{end}", time.strftime(BACKUP_TIME_FORMAT)))
        };
        (0..1000).map(name).find(|path| !path.exists()).unwrap_or_else(|| name(0))
    }

    /// Removes outdated rotated log files. Failures are retried at the next rotation.
    fn sweep(&self, now: Timestamp) {
        let Some(dir) = self.path.parent() else { return };
        let dir = if dir.as_os_str().is_empty() { Path::new(".") } else { dir };
        let names = fs::read_dir(dir).into_iter().flatten().flatten();
        let names = names.filter_map(|entry| entry.file_name().into_string().ok()).collect();
        for name in expired_files(&self.path, names, now, self.backups_max, self.age_max) {
            _ = fs::remove_file(dir.join(name));
        }
    }
}

/// Splits the file name into stem and extension, such as `audit` and `.log`.
fn names(path: &Path) -> (String, String) {
    let text = |part: Option<&std::ffi::OsStr>| part.unwrap_or_default().to_string_lossy().into_owned();
    let end = text(path.extension());
    (text(path.file_stem()), if end.is_empty() { end } else { format!(".{end}") })
}

/// Returns the rotated log files that exceed the count or age limit. Zero means unlimited, as in upstream's
/// flags.
fn expired_files(
    path: &Path,
    names_there: Vec<String>,
    now: Timestamp,
    backups_max: usize,
    age_max: Duration,
) -> Vec<String> {
    let (stem, end) = names(path);
    let time = |name: &str| {
        let time = name.strip_prefix(&stem)?.strip_prefix('-')?.strip_suffix(&end)?;
        let time = jiff::civil::DateTime::strptime(BACKUP_TIME_FORMAT, time).ok()?;
        time.to_zoned(jiff::tz::TimeZone::UTC).ok().map(|at| at.timestamp())
    };
    let mut old: Vec<_> = names_there.into_iter().filter_map(|name| Some((time(&name)?, name))).collect();
    old.sort_by(|a, b| b.cmp(a));
    let is_outdated = |(at, (created, _)): &(usize, (Timestamp, String))| {
        let age = Duration::try_from(now.duration_since(*created)).unwrap_or_default();
        backups_max > 0 && *at >= backups_max || !age_max.is_zero() && age > age_max
    };
    old.into_iter().enumerate().filter(is_outdated).map(|(_, (_, name))| name).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_backups_are_pruned_by_count_and_age() {
        let now: Timestamp = "2026-12-21T00:00:00Z".parse().unwrap();
        let old = |day: u32| format!("audit-2026-12-{day:02}T01-02-03.456.log");
        let there = || {
            vec![old(1), old(18), old(20), old(19), "audit.log".into(), "audit-x.log".into(), "other".into()]
        };
        let days = |days: u64| Duration::from_secs(days * 24 * 3600);
        let path = Path::new("/x/audit.log");
        assert_eq!(expired_files(path, there(), now, 2, days(0)), [old(18), old(1)]);
        assert_eq!(expired_files(path, there(), now, 0, days(2)), [old(18), old(1)]);
        assert_eq!(expired_files(path, there(), now, 3, days(30)), [old(1)]);
        assert!(expired_files(path, there(), now, 0, days(0)).is_empty());
    }

    #[tokio::test]
    async fn rotation_does_not_split_lines() {
        use std::os::unix::fs::PermissionsExt as _;
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("logs/audit.log");
        let options = Options { log_size_mb_max: 1, log_backups_max: 2, ..Options::default() };
        let lost = Counter::default();
        let log = Log::open(&path, &options, lost.clone()).unwrap();
        let line = Bytes::from(vec![b'x'; 300 * 1024]);
        for _ in 0..20 {
            log.write(line.clone());
            log.flush().await;
        }
        let files: Vec<_> =
            fs::read_dir(dir.path().join("logs")).unwrap().map(|entry| entry.unwrap().path()).collect();
        assert_eq!(files.len(), 3, "{files:?}");
        for file in files {
            assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
            let text = fs::read(&file).unwrap();
            assert!(
                text.len() <= 1024 * 1024
                    && text.split(|b| *b == b'\n').all(|found| found.is_empty() || found == line)
            );
        }
        assert_eq!(lost.get(), 0);
    }

    #[test]
    fn queue_overflow_is_counted_without_blocking() {
        let (queue, _messages) = sync_channel(2);
        let log = Log { queue, backlog: Arc::default(), lost: Counter::default() };
        (0..5).for_each(|_| log.write(Bytes::from_static(b"x")));
        assert_eq!((log.lost.get(), log.backlog.lines.load(Ordering::Relaxed)), (3, 2));
    }

    #[test]
    fn backpressure_applies_to_a_slow_disk_but_not_a_failing_one() {
        let (queue, _messages) = sync_channel(limits::AUDIT_QUEUE_EVENTS);
        let log = Log { queue, backlog: Arc::default(), lost: Counter::default() };
        assert!(!log.is_behind());
        (0..=limits::AUDIT_QUEUE_EVENTS / 2).for_each(|_| log.write(Bytes::from_static(b"x")));
        assert!(log.is_behind() && log.lost.get() == 0);
        log.backlog.is_refused.store(true, Ordering::Relaxed);
        assert!(!log.is_behind());
    }

    #[test]
    fn a_size_limit_of_zero_disables_rotation() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("audit.log");
        let mut log = Rotating::open(&path, &Options { log_size_mb_max: 0, ..Options::default() }).unwrap();
        let lines = vec![b'\n'; 1 << 20];
        log.write(&lines).unwrap();
        log.write(&lines).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().len(), 2 << 20);
    }

    fn opened(path: &Path) -> (Log, Counter) {
        let lost = Counter::default();
        let options = Options { log_size_mb_max: 1, log_backups_max: 0, ..Options::default() };
        (Log::open(path, &options, lost.clone()).unwrap(), lost)
    }

    #[tokio::test]
    async fn failed_writes_are_retried() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("audit.log");
        let (log, lost) = opened(&path);
        // Replace the file with a directory to make writes fail.
        fs::remove_file(&path).unwrap();
        fs::create_dir(&path).unwrap();
        log.write(Bytes::from_static(b"1"));
        while !log.backlog.is_refused.load(Ordering::Relaxed) {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        log.write(Bytes::from_static(b"2"));
        fs::remove_dir(&path).unwrap();
        log.flush().await;
        assert_eq!((fs::read_to_string(&path).unwrap().as_str(), lost.get()), ("1\n2\n", 0));
    }

    #[tokio::test]
    async fn the_log_is_reopened_after_external_rotation() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("audit.log");
        let (log, _) = opened(&path);
        let others: [fn(&Path); 3] = [
            |path| fs::rename(path, path.with_extension("1")).unwrap(),
            |path| fs::remove_file(path).unwrap(),
            |path| File::options().write(true).open(path).unwrap().set_len(0).unwrap(),
        ];
        for rotate in others {
            log.write(Bytes::from_static(b"before"));
            log.flush().await;
            rotate(&path);
            log.write(Bytes::from_static(b"after"));
            log.flush().await;
            assert_eq!(fs::read_to_string(&path).unwrap(), "after\n");
            fs::remove_file(&path).unwrap();
        }
    }

    #[test]
    fn rotations_in_the_same_millisecond_lose_no_lines() {
        let dir = tempfile::tempdir().unwrap();
        let options = Options { log_size_mb_max: 1, log_backups_max: 0, ..Options::default() };
        let mut log = Rotating::open(&dir.path().join("audit.log"), &options).unwrap();
        for _ in 0..3 {
            log.write(b"line\n").unwrap();
            log.rotate(Timestamp::UNIX_EPOCH).unwrap();
        }
        let kept = fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().metadata().unwrap().len());
        assert_eq!(kept.sum::<u64>(), 15);
    }

    #[tokio::test]
    async fn a_full_queue_is_flushed_too() {
        let (queue, messages) = sync_channel(1);
        let log = Log { queue, backlog: Arc::default(), lost: Counter::default() };
        log.write(Bytes::from_static(b"x"));
        let reader = std::thread::spawn(move || {
            std::thread::sleep(limits::AUDIT_BACKPRESSURE_POLL * 2);
            let lines = messages.iter().map(|message| match message {
                Message::Line(_) => 1,
                Message::Flush(done) | Message::Close(done) => done.send(()).map_or(0, |()| 10),
            });
            lines.sum::<i32>()
        });
        log.flush().await;
        drop(log);
        assert_eq!(reader.join().unwrap(), 11);
    }
}
