//! Releases the memory of code pages that are needed only at startup.
//!
//! The kernel maps code from the binary on demand, and each touched page stays resident along with up to 15
//! neighbors. Startup touches most of the code, which makes up two thirds of an idle member's memory. After
//! `MADV_DONTNEED`, pages are mapped back from the page cache on their next use.

use std::fs;
use std::io;
use std::ops::Range;

use nix::libc;

/// Unmaps all unmodified, read-only file-backed pages, and returns their resident size in bytes.
#[expect(unsafe_code, reason = "madvise takes raw addresses")]
pub fn release() -> io::Result<usize> {
    let mut bytes = 0;
    for Mapping { addresses, resident_bytes } in clean_mappings(&fs::read_to_string("/proc/self/smaps")?) {
        // SAFETY: these pages are unmodified and read-only, so reloading them from the file yields the same
        // contents.
        let done = unsafe { libc::madvise(addresses.start as *mut _, addresses.len(), libc::MADV_DONTNEED) };
        if done == 0 {
            bytes += resident_bytes;
        }
    }
    Ok(bytes)
}

/// A file-backed memory mapping.
#[derive(Debug, PartialEq, Eq)]
struct Mapping {
    addresses: Range<usize>,
    resident_bytes: usize,
}

/// Finds the unmodified, read-only file mappings in
/// [proc_pid_smaps(5)](https://man7.org/linux/man-pages/man5/proc_pid_smaps.5.html) output.
fn clean_mappings(smaps: &str) -> Vec<Mapping> {
    let mut found = Vec::new();
    let mut current = None;
    for line in smaps.lines() {
        let mut words = line.split_ascii_whitespace();
        let (first, second) = (words.next().unwrap_or_default(), words.next().unwrap_or_default());
        let kilobytes = || second.parse::<usize>().map_or(0, |number| number * 1024);
        match first {
            "Rss:" => {
                if let Some(Mapping { resident_bytes, .. }) = &mut current {
                    *resident_bytes = kilobytes();
                }
            }
            // Skip mappings that the loader modified before making them read-only.
            "Anonymous:" => current = current.filter(|_| kilobytes() == 0),
            "Swap:" => found.extend(current.take().filter(|_| kilobytes() == 0)),
            _ if first.ends_with(':') => {}
            _ => {
                let addresses = first.split_once('-').and_then(|(start, end)| {
                    let address = |text| usize::from_str_radix(text, 16).ok();
                    Some(address(start)?..address(end)?)
                });
                let is_file = words.nth(3).is_some_and(|name| name.starts_with('/'));
                let is_fixed = matches!(second, "r--p" | "r-xp");
                let addresses = addresses.filter(|_| is_file && is_fixed);
                current = addresses.map(|addresses| Mapping { addresses, resident_bytes: 0 });
            }
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    const SMAPS: &str = "\
1000-3000 r-xp 00001000 fe:00 1234                       /usr/bin/kontiki store
Size:                  8 kB
Rss:                   4 kB
Anonymous:             0 kB
Swap:                  0 kB
VmFlags: rd ex mr mw me
3000-4000 r--p 00003000 fe:00 1234                       /usr/bin/kontiki store
Rss:                   4 kB
Anonymous:             4 kB
Swap:                  0 kB
3800-4000 r--p 00003800 fe:00 1234                       /usr/bin/kontiki store
Rss:                   0 kB
Anonymous:             0 kB
Swap:                  4 kB
4000-5000 rw-p 00004000 fe:00 1234                       /usr/bin/kontiki store
Rss:                   4 kB
Anonymous:             0 kB
Swap:                  0 kB
5000-6000 r--p 00000000 00:00 0
Rss:                   4 kB
Anonymous:             0 kB
Swap:                  0 kB
6000-7000 r-xp 00000000 00:00 0                          [vdso]
Rss:                   4 kB
Anonymous:             0 kB
Swap:                  0 kB
7000-8000 r--p 00000000 fe:00 5678                       /usr/lib/libc.so.6
Rss:                   0 kB
Anonymous:             0 kB
Swap:                  0 kB
";

    #[test]
    fn only_unmodified_file_mappings_are_released() {
        let of = |start, end, resident_bytes| Mapping { addresses: start..end, resident_bytes };
        assert_eq!(clean_mappings(SMAPS), [of(0x1000, 0x3000, 4096), of(0x7000, 0x8000, 0)]);
    }

    #[test]
    fn released_code_pages_are_reloaded() {
        let before = release().unwrap();
        assert!(before > 0);
        assert_eq!(clean_mappings(SMAPS).len(), 2, "it comes back");
    }
}
