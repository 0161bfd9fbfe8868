//! The console's static files. They contain no cluster data and are served without authentication.

use std::{borrow::Cow, collections::HashMap, fmt, io::Write as _, path::PathBuf, sync::Arc};

use api::Status;
use aws_lc_rs::digest;
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use bytes::Bytes;
use flate2::{Compression, write::GzEncoder};
use http::{HeaderMap, Response, StatusCode, header};
use parking_lot::Mutex;

use crate::headers;

const INDEX: &str = "index.html";
/// The directory for static files whose names contain a content hash.
const ASSETS: &str = "assets/";
const MEDIA_TYPES: [(&str, &str); 7] = [
    ("html", "text/html; charset=utf-8"),
    ("js", "text/javascript; charset=utf-8"),
    ("css", "text/css; charset=utf-8"),
    ("svg", "image/svg+xml"),
    ("png", "image/png"),
    ("woff2", "font/woff2"),
    ("txt", "text/plain; charset=utf-8"),
];

/// The location of the static files built by `web/build.sh`.
#[derive(Clone)]
pub enum Files {
    /// Embedded in the binary, as pairs of relative path and contents.
    Embedded(&'static [(&'static str, &'static [u8])]),
    /// In a directory that is read on every request.
    Directory(PathBuf),
}

impl fmt::Debug for Files {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Embedded(all) => write!(formatter, "{} embedded files", all.len()),
            Self::Directory(path) => write!(formatter, "{}", path.display()),
        }
    }
}

/// Serves the static files, compressing each on first request.
pub(crate) struct Pages {
    files: Files,
    prepared: Mutex<HashMap<String, Arc<File>>>,
}

struct File {
    plain: Bytes,
    gzip: Bytes,
    tag: String,
}

impl Pages {
    pub(crate) fn new(files: Files) -> Self {
        Self { files, prepared: Mutex::default() }
    }

    /// Serves a GET request. A missing file under `assets/` returns 404. Any other unmatched path is a
    /// client-side route and gets `index.html`. May block.
    pub(crate) fn serve(&self, path: &str, request_headers: &HeaderMap) -> Result<Response<Bytes>, Status> {
        let name = path.strip_prefix('/').unwrap_or(path);
        let is_asset = name.starts_with(ASSETS);
        let found = self.file(name).map(|file| (name, file));
        let found = found.or_else(|| Some((INDEX, self.file(INDEX).filter(|_| !is_asset)?)));
        let (name, file) = found.ok_or_else(Status::no_such_resource)?;
        let extension = name.rsplit('.').next().unwrap_or_default();
        let media = MEDIA_TYPES.iter().find(|(known, _)| *known == extension);
        let response = Response::builder()
            .header(header::CONTENT_TYPE, media.map_or("application/octet-stream", |(_, media)| *media))
            .header(header::CACHE_CONTROL, if is_asset { "max-age=31536000, immutable" } else { "no-cache" })
            .header(header::VARY, "Accept-Encoding")
            .header(header::ETAG, file.tag.as_str());
        let response =
            if headers::items(request_headers, header::IF_NONE_MATCH, b',').any(|tag| tag == file.tag) {
                response.status(StatusCode::NOT_MODIFIED).body(Bytes::new())
            } else if headers::items(request_headers, header::ACCEPT_ENCODING, b',')
                .any(|coding| coding == "gzip")
            {
                response.header(header::CONTENT_ENCODING, "gzip").body(file.gzip.clone())
            } else {
                response.body(file.plain.clone())
            };
        response.map_err(Status::internal)
    }

    fn file(&self, name: &str) -> Option<Arc<File>> {
        let plain = match self.read(name)? {
            Cow::Borrowed(bytes) => Bytes::from_static(bytes),
            Cow::Owned(bytes) => Bytes::from(bytes),
        };
        // Hold the lock while compressing, so that concurrent requests compress a file only once.
        let mut prepared = self.prepared.lock();
        if let Some(known) = prepared.get(name).filter(|known| known.plain == plain) {
            return Some(known.clone());
        }
        let mut encoder = GzEncoder::new(Vec::new(), Compression::best());
        let gzip = encoder.write_all(&plain).and_then(|()| encoder.finish()).ok()?.into();
        let tag = format!("W/\"{}\"", URL_SAFE_NO_PAD.encode(digest::digest(&digest::SHA256, &plain)));
        let file = Arc::new(File { plain, gzip, tag });
        prepared.insert(name.to_owned(), file.clone());
        Some(file)
    }

    fn read(&self, name: &str) -> Option<Cow<'static, [u8]>> {
        match &self.files {
            Files::Embedded(all) => {
                all.iter().find(|(own, _)| *own == name).map(|(_, bytes)| Cow::Borrowed(*bytes))
            }
            Files::Directory(root) => {
                let is_below = name.split('/').all(|part| !part.is_empty() && !part.starts_with('.'));
                is_below.then(|| std::fs::read(root.join(name)).ok().map(Cow::Owned))?
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ALL: &[(&str, &[u8])] = &[("index.html", b"page"), ("assets/a-1.js", b"script")];

    #[test]
    fn only_non_asset_paths_fall_back_to_the_index() {
        let pages = Pages::new(Files::Embedded(ALL));
        let get =
            |path| pages.serve(path, &HeaderMap::new()).map(Response::into_body).map_err(|why| why.code);
        assert_eq!(get("/r/apps/deployments/a/b.js"), Ok("page".into()));
        assert_eq!(get("/assets/a-1.js"), Ok("script".into()));
        assert_eq!(get("/assets/a-2.js"), Err(404));

        let tag = pages.serve("/", &HeaderMap::new()).unwrap().headers()[header::ETAG].clone();
        let again = pages.serve("/", &HeaderMap::from_iter([(header::IF_NONE_MATCH, tag)])).unwrap();
        assert_eq!(again.status(), StatusCode::NOT_MODIFIED);
    }

    #[test]
    fn a_directory_is_reread_and_cannot_be_escaped() {
        let dir = tempfile::tempdir().unwrap();
        let (root, secret) = (dir.path().join("pages"), dir.path().join("secret"));
        std::fs::create_dir(&root).unwrap();
        std::fs::write(&secret, "secret").unwrap();
        let pages = Pages::new(Files::Directory(root.clone()));
        for text in ["first", "second"] {
            std::fs::write(root.join(INDEX), text).unwrap();
            for path in ["/", "/../secret", &format!("/{}", secret.display())] {
                assert_eq!(pages.serve(path, &HeaderMap::new()).unwrap().into_body(), text, "{path}");
            }
        }
    }
}
