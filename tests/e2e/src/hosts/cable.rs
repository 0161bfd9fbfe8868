//! A link with added latency between two network namespaces. It uses two TAP devices, because not every
//! kernel has netem.

use std::{
    fs::File,
    io::{Read, Write},
    os::fd::AsRawFd,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
        mpsc::sync_channel,
    },
    thread,
    time::{Duration, Instant},
};

use anyhow::Context;
use nix::libc::{IFF_NO_PI, IFF_TAP, IFNAMSIZ, TUNSETIFF, ioctl};

/// Maximum number of frames in flight per direction. Further frames are dropped.
const FRAMES_MAX: usize = 4096;
/// Text in the example image's HTTP response.
const GREETING: &[u8] = b"Hello from Kontiki";

/// A link that forwards frames until its namespaces are deleted.
pub struct Cable {
    greetings: Arc<AtomicUsize>,
}

impl Cable {
    /// Connects `eth0` of a host to an interface with the host's name in the test's namespace.
    pub fn new(host: &str, delay: Duration) -> anyhow::Result<Self> {
        let (one, other) = (Arc::new(tap(host)?), Arc::new(tap("eth0")?));
        harness::process::run(&format!("ip link set eth0 netns {host}"))?;
        let cable = Self { greetings: Arc::default() };
        cable.carry(Arc::clone(&one), Arc::clone(&other), delay);
        cable.carry(other, one, delay);
        Ok(cable)
    }

    /// Returns the number of the example image's responses that crossed the link unencrypted.
    pub fn greetings(&self) -> usize {
        self.greetings.load(Ordering::Relaxed)
    }

    fn carry(&self, from: Arc<File>, to: Arc<File>, delay: Duration) {
        let (send, receive) = sync_channel(FRAMES_MAX);
        let greetings = Arc::clone(&self.greetings);
        thread::spawn(move || {
            let mut buffer = [0; 2048];
            while let Ok(length) = (&*from).read(&mut buffer) {
                let frame = buffer[..length].to_vec();
                if frame.windows(GREETING.len()).any(|part| part == GREETING) {
                    greetings.fetch_add(1, Ordering::Relaxed);
                }
                drop(send.try_send((Instant::now() + delay, frame)));
            }
        });
        thread::spawn(move || {
            for (due, frame) in receive {
                thread::sleep(due.saturating_duration_since(Instant::now()));
                // Writes fail while the link is down.
                drop((&*to).write(&frame));
            }
        });
    }
}

#[expect(unsafe_code, reason = "a TAP device can only be opened by an ioctl")]
fn tap(name: &str) -> anyhow::Result<File> {
    let file = File::options().read(true).write(true).open("/dev/net/tun").context("opening /dev/net/tun")?;
    // A `struct ifreq`: the name, and then the flags.
    let mut request = [0_u8; 40];
    request[..name.len()].copy_from_slice(name.as_bytes());
    request[IFNAMSIZ..IFNAMSIZ + 2].copy_from_slice(&i16::try_from(IFF_TAP | IFF_NO_PI)?.to_ne_bytes());
    // SAFETY: the file is open, and the kernel reads and writes no more than the 40 bytes of the request.
    if unsafe { ioctl(file.as_raw_fd(), TUNSETIFF, request.as_mut_ptr()) } < 0 {
        return Err(std::io::Error::last_os_error()).context("making a TAP device");
    }
    Ok(file)
}
