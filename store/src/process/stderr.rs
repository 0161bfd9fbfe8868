//! Writes the log to standard error without ever blocking the threads that log.
//!
//! Writing to an unread stderr pipe would block the member. Lines therefore go into a bounded queue that a
//! dedicated thread drains. When the queue is full, lines are dropped and replaced by a count. The queue is
//! flushed with a timeout before the process exits.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::fs::File;
use std::io::{self, ErrorKind, IsTerminal, Write};
use std::os::fd::AsFd;
use std::panic::PanicHookInfo;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use crate::limits::{STDERR_FLUSH_TIMEOUT, STDERR_QUEUE_BYTES_MAX};

static QUEUE: Queue = Queue::new();

/// Starts the writer thread and routes panic messages through the queue. Call once, before logging.
pub fn start() -> io::Result<()> {
    let stderr = File::from(io::stderr().as_fd().try_clone_to_owned()?);
    std::thread::Builder::new().name("stderr".into()).spawn(move || QUEUE.write_to(stderr))?;
    QUEUE.state.lock().is_served = true;
    std::panic::set_hook(Box::new(log_panic));
    Ok(())
}

/// A writer that queues each write as one line. Lines are never partially dropped.
#[derive(Clone, Copy, Debug)]
pub struct Lines;

impl Write for Lines {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        QUEUE.push(line);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Creates a log writer, for libraries that take a writer factory.
pub fn lines() -> Lines {
    Lines
}

/// Whether to use color: stderr is a terminal and `NO_COLOR` is not set.
pub fn use_color() -> bool {
    io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty())
}

/// Writes text and flushes the queue with a timeout, so that the text survives an imminent process exit.
pub fn write_message(text: &str) {
    if QUEUE.state.lock().is_served {
        // Flush first: once the queue has overflowed, it drops all new lines until it has been drained.
        QUEUE.flush(STDERR_FLUSH_TIMEOUT);
        QUEUE.push(text.as_bytes());
        QUEUE.flush(STDERR_FLUSH_TIMEOUT);
    } else {
        write_all(&mut io::stderr(), text.as_bytes());
    }
}

/// Returns the number of lines dropped since startup.
pub fn dropped_lines() -> u64 {
    QUEUE.state.lock().left_out_ever
}

/// Waits for the queue to drain, with a timeout.
pub fn flush() {
    QUEUE.flush(STDERR_FLUSH_TIMEOUT);
}

fn log_panic(panic: &PanicHookInfo<'_>) {
    let thread = std::thread::current();
    let mut text = format!("thread '{}' {panic}\n", thread.name().unwrap_or("<unnamed>"));
    let trace = Backtrace::capture();
    if trace.status() == BacktraceStatus::Captured {
        text += &format!("{trace}\n");
    }
    write_message(&text);
}

struct Queue {
    state: Mutex<State>,
    changed: Condvar,
}

struct State {
    text: Vec<u8>,
    /// The number of lines dropped after `text`.
    left_out: u64,
    left_out_ever: u64,
    /// Whether the thread is writing.
    is_writing: bool,
    is_served: bool,
}

impl State {
    fn is_empty(&self) -> bool {
        self.text.is_empty() && self.left_out == 0
    }
}

impl Queue {
    const fn new() -> Self {
        let state =
            State { text: Vec::new(), left_out: 0, left_out_ever: 0, is_writing: false, is_served: false };
        Self { state: Mutex::new(state), changed: Condvar::new() }
    }

    fn push(&self, line: &[u8]) {
        let mut state = self.state.lock();
        // Keep dropping lines until the count of dropped lines has been written, so that the output stays in
        // order.
        if state.left_out > 0 || state.text.len() + line.len() > STDERR_QUEUE_BYTES_MAX {
            state.left_out += 1;
            state.left_out_ever += 1;
        } else {
            state.text.extend_from_slice(line);
        }
        drop(state);
        self.changed.notify_all();
    }

    /// Waits for lines and moves them into `text`.
    fn take(&self, text: &mut Vec<u8>) {
        text.clear();
        let mut state = self.state.lock();
        state.is_writing = false;
        self.changed.notify_all();
        while state.is_empty() {
            self.changed.wait(&mut state);
        }
        state.is_writing = true;
        std::mem::swap(&mut state.text, text);
        let left_out = std::mem::take(&mut state.left_out);
        drop(state);
        if left_out > 0 {
            let gap = format!("{left_out} lines were dropped because stderr was not read in time\n");
            text.extend_from_slice(gap.as_bytes());
        }
    }

    fn write_to(&self, mut out: impl Write) {
        let mut text = Vec::new();
        loop {
            self.take(&mut text);
            write_all(&mut out, &text);
        }
    }

    fn flush(&self, timeout: Duration) {
        let until = Instant::now() + timeout;
        let mut state = self.state.lock();
        while state.is_writing || !state.is_empty() {
            if self.changed.wait_until(&mut state, until).timed_out() {
                return;
            }
        }
    }
}

/// Writes the entire buffer, unless the reader has closed the stream.
fn write_all(out: &mut impl Write, mut text: &[u8]) {
    while !text.is_empty() {
        match out.write(text) {
            Ok(0) => return,
            Ok(written) => text = &text[written..],
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            // Another process that shares this terminal or pipe has made it non-blocking.
            Err(error) if error.kind() == ErrorKind::WouldBlock => {
                std::thread::sleep(Duration::from_millis(10));
            }
            Err(_) => return,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overflowing_lines_are_replaced_by_a_count() {
        let (queue, mut text) = (Queue::new(), Vec::new());
        let line = [[b'x'; 1023].as_slice(), b"\n"].concat();
        let fit = STDERR_QUEUE_BYTES_MAX / line.len();
        for _ in 0..fit + 3 {
            queue.push(&line);
        }
        queue.push(b"short\n");
        queue.take(&mut text);
        let rest = &text[fit * line.len()..];
        assert!(rest.starts_with(b"4 lines were dropped"), "{}", String::from_utf8_lossy(rest));
        queue.push(b"next\n");
        queue.take(&mut text);
        assert_eq!(text, b"next\n");
    }

    #[test]
    fn flush_waits_for_the_queue_with_a_timeout() {
        let queue: &'static Queue = Box::leak(Box::new(Queue::new()));
        queue.push(b"last words\n");
        queue.flush(Duration::from_millis(1));
        let (mut read, write) = io::pipe().unwrap();
        std::thread::spawn(move || queue.write_to(write));
        queue.flush(Duration::from_secs(60));
        let mut text = [0; 11];
        io::Read::read_exact(&mut read, &mut text).unwrap();
        assert_eq!(&text, b"last words\n");
    }
}
