//! Reads standard input without blocking the runtime or delaying process exit.

use std::io::{self, Read};

use bytes::Bytes;
use futures::StreamExt;
use tokio::io::AsyncBufRead;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::io::StreamReader;

/// The read buffer size, which matches the Linux pipe capacity.
const PIECE_BYTES: usize = 64 << 10;

/// Opens standard input lazily, so that commands that do not need it leave it unread for the calling script.
pub fn open() -> impl AsyncBufRead + Send + Unpin {
    let pieces = futures::stream::once(async { ReceiverStream::new(start_reading()) }).flatten();
    StreamReader::new(Box::pin(pieces))
}

/// Reads on a detached thread, because a terminal read cannot be interrupted. The thread ends at EOF or
/// process exit.
fn start_reading() -> mpsc::Receiver<io::Result<Bytes>> {
    let (pieces, queue) = mpsc::channel(1);
    std::thread::spawn(move || {
        let mut input = io::stdin();
        let mut piece = vec![0; PIECE_BYTES];
        loop {
            let read = match input.read(&mut piece) {
                Ok(0) => return,
                Ok(length) => Ok(Bytes::copy_from_slice(&piece[..length])),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) => Err(error),
            };
            let failed = read.is_err();
            if pieces.blocking_send(read).is_err() || failed {
                return;
            }
        }
    });
    queue
}
