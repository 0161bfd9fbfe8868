//! The `/logs` endpoint, which serves files from the node's `/var/log`.
//!
//! Pods with a hostPath volume can create arbitrary files there. Paths are therefore resolved with
//! `RESOLVE_BENEATH`, so symlinks cannot escape, and only regular files and directories are opened.

use std::{
    fs, io,
    os::fd::AsRawFd,
    path::{Path, PathBuf},
};

use bytes::Bytes;
use http::{HeaderValue, Response, StatusCode, header};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use rustix::{
    fs::{FileType, OFlags, fstat, readlinkat},
    io::Errno,
};
use tokio::io::AsyncReadExt;

use super::{
    lookup::Fault,
    route::{Body, full, response},
};
use crate::{host_paths, limits, sys::lookup};

/// A resolved path.
enum Entry {
    /// A file and its length when it was opened. Reading stops at that length, because a log may grow faster
    /// than it is read.
    File(fs::File, u64),
    /// An HTML directory listing.
    Directory(String),
}

/// Serves a file or a directory listing below `root`.
pub async fn serve(root: PathBuf, parts: &[&str]) -> Result<Response<Body>, Fault> {
    let path = PathBuf::from(format!("./{}", parts.join("/")));
    let found = tokio::task::spawn_blocking(move || open(&root, &path)).await;
    let found = found.unwrap_or_else(|why| Err(io::Error::other(why)));
    let (body, kind) = match found.map_err(|_| Fault::new(StatusCode::NOT_FOUND, "404 page not found"))? {
        Entry::Directory(page) => (full(page), "text/html; charset=utf-8"),
        Entry::File(file, length) => {
            let rest = tokio::fs::File::from_std(file).take(length);
            let frames = futures::stream::try_unfold(rest, |mut rest| async move {
                let mut chunk = Vec::with_capacity(limits::STREAM_BUFFER_BYTES);
                let read = rest.read_buf(&mut chunk).await?;
                Ok::<_, io::Error>((read > 0).then(|| (Frame::data(Bytes::from(chunk)), rest)))
            });
            (BodyExt::boxed_unsync(StreamBody::new(frames)), "text/plain; charset=utf-8")
        }
    };
    let mut reply = response(kind, body);
    reply.headers_mut().insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    Ok(reply)
}

fn open(root: &Path, path: &Path) -> io::Result<Entry> {
    let root = lookup::directory(root)?;
    let beneath = |path: &Path, flags: OFlags| lookup::beneath(&root, path, flags);
    let found = match beneath(path, OFlags::empty()) {
        // `RESOLVE_BENEATH` rejects symlinks with absolute targets, such as those in `/var/log/containers`,
        // so read the link and resolve its target separately.
        Err(Errno::XDEV) => {
            let target = readlinkat(beneath(path, OFlags::NOFOLLOW)?, c"", Vec::new())?;
            let target = Path::new(target.to_str().map_err(io::Error::other)?);
            beneath(target.strip_prefix(host_paths::LOGS).map_err(io::Error::other)?, OFlags::empty())?
        }
        found => found?,
    };
    let (status, opened) = (fstat(&found)?, format!("/proc/self/fd/{}", found.as_raw_fd()));
    match FileType::from_raw_mode(status.st_mode) {
        FileType::RegularFile => {
            Ok(Entry::File(fs::File::open(opened)?, u64::try_from(status.st_size).unwrap_or(0)))
        }
        FileType::Directory => Ok(Entry::Directory(listing(fs::read_dir(opened)?))),
        _ => Err(io::ErrorKind::InvalidInput.into()),
    }
}

/// Renders a directory listing in the format of Go's file server.
fn listing(entries: fs::ReadDir) -> String {
    let row = |entry: fs::DirEntry| {
        let slash = if entry.file_type().is_ok_and(|kind| kind.is_dir()) { "/" } else { "" };
        let byte = |byte: &u8| match byte {
            b'-' | b'.' | b'_' | b'0'..=b'9' | b'a'..=b'z' | b'A'..=b'Z' => char::from(*byte).to_string(),
            _ => format!("%{byte:02X}"),
        };
        let name: String = entry.file_name().as_encoded_bytes().iter().map(byte).collect();
        format!("<a href=\"{name}{slash}\">{name}{slash}</a>\n")
    };
    let mut rows: Vec<String> = entries.flatten().map(row).collect();
    rows.sort();
    format!("<!doctype html>\n<pre>\n{}</pre>\n", rows.concat())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[tokio::test]
    async fn nothing_outside_the_logs_is_served() {
        let dir = tempfile::tempdir().unwrap();
        let (root, secret) = (dir.path().join("log"), dir.path().join("secret"));
        fs::create_dir_all(root.join("pods")).unwrap();
        fs::write(&secret, "key").unwrap();
        fs::write(root.join("pods/0.log"), "line").unwrap();
        fs::write(root.join("pods/<b>"), "").unwrap();
        rustix::fs::mknodat(rustix::fs::CWD, root.join("pipe"), FileType::Fifo, rustix::fs::Mode::RUSR, 0)
            .unwrap();
        for (link, target) in [
            ("good", Path::new("/var/log/pods/0.log")),
            ("absolute", &secret),
            ("relative", Path::new("../secret")),
            ("disguised", Path::new("/var/log/../secret")),
            ("up", dir.path()),
        ] {
            symlink(target, root.join(link)).unwrap();
        }
        let get = async |path: &str| {
            let body = serve(root.clone(), &[path]).await.ok()?.into_body();
            Some(String::from_utf8(body.collect().await.unwrap().to_bytes().into()).unwrap())
        };
        assert_eq!(get("pods/0.log").await.as_deref(), Some("line"));
        assert_eq!(get("good").await.as_deref(), Some("line"));
        assert!(get("").await.unwrap().contains("<a href=\"pods/\">pods/</a>"));
        assert!(get("pods").await.unwrap().contains(">%3Cb%3E<"));
        let outside = secret.to_str().unwrap();
        for path in ["absolute", "relative", "disguised", "up/secret", "../secret", "..", outside, "pipe"] {
            assert_eq!(get(path).await, None, "{path}");
        }
    }
}
