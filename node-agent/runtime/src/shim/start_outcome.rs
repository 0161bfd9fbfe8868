//! Reports the outcome of a container start from libcontainer's init process to the shim.
//!
//! The init process holds a close-on-exec pipe, and writes to it at most once.

use std::os::fd::OwnedFd;

use super::io::Stream;
use crate::limits::START_OUTCOME_BYTES_MAX;

/// The outcome of starting a container's command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StartOutcome {
    /// The pipe was closed without a message: the process executed the command, or was killed first.
    Closed,
    /// The container's command is running in a child of libcontainer's init process. The value is the child's
    /// PID.
    Successor(i32),
    /// The command failed to start, with this error.
    Failed(String),
}

impl StartOutcome {
    /// Sends the outcome to the shim. Long error messages are truncated.
    pub fn send(&self, pipe: &OwnedFd) -> rustix::io::Result<()> {
        let text = match self {
            Self::Closed => return Ok(()),
            Self::Successor(pid) => format!("pid {pid}"),
            Self::Failed(why) => why.clone(),
        };
        let end = text.floor_char_boundary(START_OUTCOME_BYTES_MAX);
        rustix::io::write(pipe, &text.as_bytes()[..end]).map(|_| ())
    }

    /// Waits for libcontainer's init process to report the outcome of the container start on `pipe`.
    pub async fn receive(pipe: Stream) -> Self {
        let mut bytes = vec![0; START_OUTCOME_BYTES_MAX];
        let count = pipe.read(&mut bytes).await.unwrap_or(0);
        let text = String::from_utf8_lossy(&bytes[..count]);
        match text.strip_prefix("pid ").map(str::parse) {
            Some(Ok(pid)) => Self::Successor(pid),
            _ if text.is_empty() => Self::Closed,
            _ => Self::Failed(text.into_owned()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shim::io::pipe;

    async fn received(outcome: &StartOutcome) -> StartOutcome {
        let (read, write) = pipe().unwrap();
        outcome.send(&write).unwrap();
        drop(write);
        StartOutcome::receive(Stream::new(read).unwrap()).await
    }

    #[tokio::test]
    async fn outcomes_round_trip_and_long_errors_are_truncated() {
        for outcome in
            [StartOutcome::Closed, StartOutcome::Successor(7), StartOutcome::Failed("no such file".into())]
        {
            assert_eq!(received(&outcome).await, outcome);
        }
        let cut = StartOutcome::Failed("€".repeat(START_OUTCOME_BYTES_MAX / 3));
        assert_eq!(received(&StartOutcome::Failed("€".repeat(100_000))).await, cut);
    }
}
