//! Writes the log to standard error without ever blocking the threads that log.
//!
//! If standard error is a pipe that nobody reads, a write to it blocks, and with it the member. So lines go into a
//! bounded queue, and a thread of its own writes them. When the queue is full, lines are left out, and their number is
//! written in their place. Before the process ends, the queue is written, as far as that does not take long.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::fs::File;
use std::io::{self, ErrorKind, IsTerminal, Write};
use std::os::fd::AsFd;
use std::panic::PanicHookInfo;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use crate::limits::{STDERR_PATIENCE, STDERR_QUEUE_BYTES_MAX};

static QUEUE: Queue = Queue::new();

/// Starts the thread that writes. From then on the messages of panics go through the queue, too. Call it once, before
/// the first line.
pub fn start() -> io::Result<()> {
    let stderr = File::from(io::stderr().as_fd().try_clone_to_owned()?);
    std::thread::Builder::new().name("stderr".into()).spawn(move || QUEUE.write_to(stderr))?;
    QUEUE.state.lock().is_served = true;
    std::panic::set_hook(Box::new(tell_panic));
    Ok(())
}

/// A writer that queues each write as one line. A line is queued as a whole or left out as a whole.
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

/// Makes a writer for the log, for libraries that take a function for that.
pub fn lines() -> Lines {
    Lines
}

/// Whether to write in colours: only to a terminal, and not if `NO_COLOR` is set.
pub fn is_coloured() -> bool {
    io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty())
}

/// Writes a text that must not be lost although the process may end now. Returns when it and everything before it is
/// written, or when that takes too long.
pub fn say(text: &str) {
    if QUEUE.state.lock().is_served {
        // This makes room first: while lines are being left out, nothing is queued.
        QUEUE.flush(STDERR_PATIENCE);
        QUEUE.push(text.as_bytes());
        QUEUE.flush(STDERR_PATIENCE);
    } else {
        write_all(&mut io::stderr(), text.as_bytes());
    }
}

/// Lines that were left out since the start.
pub fn left_out() -> u64 {
    QUEUE.state.lock().left_out_ever
}

/// Returns when all that is queued is written, or that took too long.
pub fn flush() {
    QUEUE.flush(STDERR_PATIENCE);
}

fn tell_panic(panic: &PanicHookInfo<'_>) {
    let thread = std::thread::current();
    let mut text = format!("thread '{}' {panic}\n", thread.name().unwrap_or("<unnamed>"));
    let trace = Backtrace::capture();
    if trace.status() == BacktraceStatus::Captured {
        text += &format!("{trace}\n");
    }
    say(&text);
}

struct Queue {
    state: Mutex<State>,
    changed: Condvar,
}

struct State {
    text: Vec<u8>,
    /// Lines that were left out after this text.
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
        // Once a line is left out, so are all after it, until the gap is written: else lines would be out of order.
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
            let gap = format!("{left_out} lines are left out here: those before were not read in time\n");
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

    fn flush(&self, patience: Duration) {
        let until = Instant::now() + patience;
        let mut state = self.state.lock();
        while state.is_writing || !state.is_empty() {
            if self.changed.wait_until(&mut state, until).timed_out() {
                return;
            }
        }
    }
}

/// Writes all of a text, unless the other end is closed.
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
    fn what_does_not_fit_is_left_out_and_counted_in_its_place() {
        let (queue, mut text) = (Queue::new(), Vec::new());
        let line = [[b'x'; 1023].as_slice(), b"\n"].concat();
        let fit = STDERR_QUEUE_BYTES_MAX / line.len();
        for _ in 0..fit + 3 {
            queue.push(&line);
        }
        queue.push(b"short\n");
        queue.take(&mut text);
        let rest = &text[fit * line.len()..];
        assert!(rest.starts_with(b"4 lines are left out"), "{}", String::from_utf8_lossy(rest));
        queue.push(b"next\n");
        queue.take(&mut text);
        assert_eq!(text, b"next\n");
    }

    #[test]
    fn the_end_waits_for_what_is_queued_but_not_for_ever() {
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
