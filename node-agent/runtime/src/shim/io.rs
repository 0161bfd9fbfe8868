//! Async I/O for pipes and terminals.

use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};

use nix::libc;
use rustix::fs::OFlags;
use rustix::io::Errno;
use rustix::termios::Winsize;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use crate::error::{Error, Result};
use crate::sys::sockets;

/// One end of a pipe, or the master side of a terminal.
#[derive(Debug)]
pub struct Stream {
    inner: AsyncFd<OwnedFd>,
}

impl Stream {
    /// Makes a descriptor non-blocking and registers it with the event loop.
    pub fn new(descriptor: OwnedFd) -> Result<Self> {
        let flags = rustix::fs::fcntl_getfl(&descriptor).map_err(Error::system("reading flags"))?;
        rustix::fs::fcntl_setfl(&descriptor, flags | OFlags::NONBLOCK)
            .map_err(Error::system("setting flags"))?;
        Ok(Self { inner: watch(descriptor).map_err(Error::system("watching a descriptor"))? })
    }

    /// Reads into `buffer`, returning 0 at EOF. `EIO` from a closed terminal is treated as EOF.
    pub async fn read(&self, buffer: &mut [u8]) -> io::Result<usize> {
        match self.transfer(Interest::READABLE, |from| rustix::io::read(from, &mut *buffer)).await {
            Err(error) if error.raw_os_error() == Some(Errno::IO.raw_os_error()) => Ok(0),
            result => result,
        }
    }

    /// Writes all bytes.
    pub async fn write_all(&self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            let count = self.transfer(Interest::WRITABLE, |to| rustix::io::write(to, bytes)).await?;
            bytes = &bytes[count..];
        }
        Ok(())
    }

    /// Retries a read or write until it does not block. Fails with `EIO` if it would block after a hangup.
    ///
    /// A terminal can return `EAGAIN` after a hangup, but tokio considers it ready from then on, so
    /// `AsyncFd::async_io` would loop forever without yielding.
    async fn transfer(
        &self,
        interest: Interest,
        mut call: impl FnMut(&OwnedFd) -> rustix::io::Result<usize>,
    ) -> io::Result<usize> {
        loop {
            tokio::task::coop::consume_budget().await;
            let mut guard = self.inner.ready(interest).await?;
            let is_closed = guard.ready().is_read_closed() || guard.ready().is_write_closed();
            match call(self.inner.get_ref()) {
                Err(Errno::AGAIN) if is_closed => return Err(Errno::IO.into()),
                Err(Errno::AGAIN) => guard.clear_ready(),
                result => return Ok(result?),
            }
        }
    }

    /// Opens the process's side of a terminal. Returns `None` for a pipe.
    #[expect(unsafe_code, reason = "nix has no TIOCGPTPEER")]
    pub fn open_peer(&self) -> Option<OwnedFd> {
        let flags = libc::O_RDWR | libc::O_NOCTTY | libc::O_CLOEXEC;
        // SAFETY: this request takes an integer, and accesses no memory.
        let peer = unsafe { libc::ioctl(self.inner.as_raw_fd(), libc::TIOCGPTPEER, flags) };
        // SAFETY: the descriptor is new, so it has no other owner.
        (peer >= 0).then(|| unsafe { OwnedFd::from_raw_fd(peer) })
    }

    /// Changes the size of a terminal; on a pipe this does nothing.
    pub fn resize(&self, columns: u16, rows: u16) {
        let size = Winsize { ws_col: columns, ws_row: rows, ws_xpixel: 0, ws_ypixel: 0 };
        // This fails if the stream is not a terminal, in which case there is nothing to resize.
        let _ = rustix::termios::tcsetwinsize(self.inner.get_ref(), size);
    }
}

#[expect(unsafe_code, reason = "the AsyncFd has exclusive ownership of the descriptor")]
fn watch(descriptor: OwnedFd) -> io::Result<AsyncFd<OwnedFd>> {
    // SAFETY: the `AsyncFd` owns the descriptor, which stays open and unchanged until it is dropped.
    unsafe { AsyncFd::register(descriptor) }.map_err(io::Error::from)
}

/// Creates a close-on-exec pipe.
pub fn pipe() -> Result<(OwnedFd, OwnedFd)> {
    rustix::pipe::pipe_with(rustix::pipe::PipeFlags::CLOEXEC).map_err(Error::system("creating a pipe"))
}

/// Receives the terminal that libcontainer sent to the console socket while creating the process.
pub fn receive_terminal(listener: &std::os::unix::net::UnixListener) -> Result<OwnedFd> {
    let (connection, _) = listener.accept().map_err(Error::system("receiving the terminal"))?;
    connection.set_nonblocking(false).map_err(Error::system("receiving the terminal"))?;
    sockets::receive_descriptor(&connection).map_err(Error::system("receiving the terminal"))
}
