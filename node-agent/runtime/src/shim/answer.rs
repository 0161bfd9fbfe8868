//! How the process that the container library made tells the shim what became of the container's program.
//!
//! It has the end of a pipe that the kernel closes when a program takes its place, and writes there at most once.

use std::os::fd::OwnedFd;

use super::io::Stream;
use crate::limits::START_ANSWER_BYTES_MAX;

/// What the shim hears.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// The pipe was closed: the process has become the program, or was killed before.
    Nothing,
    /// The program runs as this other process.
    Successor(i32),
    /// Why there is no program.
    Failed(String),
}

impl Answer {
    /// Tells the shim. A reason that is too long is cut.
    pub fn send(&self, pipe: &OwnedFd) -> rustix::io::Result<()> {
        let text = match self {
            Self::Nothing => return Ok(()),
            Self::Successor(pid) => format!("pid {pid}"),
            Self::Failed(why) => why.clone(),
        };
        let end = text.floor_char_boundary(START_ANSWER_BYTES_MAX);
        rustix::io::write(pipe, &text.as_bytes()[..end]).map(|_| ())
    }

    /// Waits for the answer.
    pub async fn receive(pipe: Stream) -> Self {
        let mut bytes = vec![0; START_ANSWER_BYTES_MAX];
        let count = pipe.read(&mut bytes).await.unwrap_or(0);
        let text = String::from_utf8_lossy(&bytes[..count]);
        match text.strip_prefix("pid ").map(str::parse) {
            Some(Ok(pid)) => Self::Successor(pid),
            _ if text.is_empty() => Self::Nothing,
            _ => Self::Failed(text.into_owned()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shim::io::pipe;

    async fn heard(answer: &Answer) -> Answer {
        let (read, write) = pipe().unwrap();
        answer.send(&write).unwrap();
        drop(write);
        Answer::receive(Stream::new(read).unwrap()).await
    }

    #[tokio::test]
    async fn answers_arrive_and_long_ones_are_cut() {
        for answer in [Answer::Nothing, Answer::Successor(7), Answer::Failed("no such file".into())] {
            assert_eq!(heard(&answer).await, answer);
        }
        let cut = Answer::Failed("€".repeat(START_ANSWER_BYTES_MAX / 3));
        assert_eq!(heard(&Answer::Failed("€".repeat(100_000))).await, cut);
    }
}
