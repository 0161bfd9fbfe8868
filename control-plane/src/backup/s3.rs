//! A blocking client for one S3 bucket, with path-style URLs.
//!
//! Objects are written and read in parts. So each request has a bounded body and a timeout, and can be repeated.

use std::{
    collections::BTreeMap,
    io::{self, Read},
    rc::Rc,
    sync::Arc,
    time::Duration,
};

use bytes::{Buf as _, Bytes};
use client::error::chain;
use http::{HeaderMap, StatusCode, Uri};
use http_body_util::{BodyExt as _, Limited};
use http_client::{BoxError, Client, tls::Trust};
use tracing::warn;

use super::{
    Error, Options, read,
    signature::{Credentials, Request, encode, sign},
};

/// Size of a part: the least that S3 takes.
const PART_BYTES: usize = 5 << 20;
/// Larger objects get larger parts. S3 allows 10,000; the rest is for what an archive adds to its snapshot.
const PARTS_MAX: u64 = 9000;
/// Pages of a listing that are read, each of up to 1,000 objects.
const PAGES_MAX: usize = 100;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);
/// The waits before a request is repeated that was not answered, or answered with a server error.
const RETRIES: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(4)];

/// A bucket. Its methods must not be called from async code.
pub(super) struct Bucket {
    client: Client,
    runtime: tokio::runtime::Runtime,
    scheme: String,
    host: String,
    name: String,
    region: String,
    credentials: Credentials,
}

type Answer = (StatusCode, HeaderMap, Bytes);

impl Bucket {
    pub(super) fn new(name: &str, options: &Options) -> Result<Self, Error> {
        let region = options.s3_region.clone().unwrap_or_else(|| "us-east-1".to_owned());
        let endpoint =
            options.s3_endpoint.clone().unwrap_or_else(|| format!("https://s3.{region}.amazonaws.com"));
        let uri = endpoint.parse::<Uri>().unwrap_or_default();
        let (Some(scheme @ ("http" | "https")), Some(host), "/") =
            (uri.scheme_str(), uri.authority(), uri.path())
        else {
            return Err(Error::S3(format!("the endpoint {endpoint:?} is not like https://HOST:PORT")));
        };
        let credentials = match &options.s3_credentials_file {
            Some(path) => Credentials::from_file(&String::from_utf8_lossy(&read(path)?)),
            None => Credentials::from_variables(&|name| std::env::var(name.to_uppercase()).ok()),
        };
        let missing =
            "no credentials: --backup-s3-credentials-file needs aws_access_key_id and aws_secret_access_key";
        let credentials = credentials.ok_or_else(|| Error::S3(missing.to_owned()))?;
        let trust = match &options.s3_ca_file {
            Some(path) => Trust::bundle(&read(path)?).map_err(|why| Error::S3(chain(&why)))?,
            None => Trust::system(),
        };
        let client = options
            .http_proxy
            .configure(Client::builder(Arc::new(trust.anonymous())))
            .connect_timeout(CONNECT_TIMEOUT)
            .build();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(|why| Error::S3(chain(&why)))?;
        let (scheme, host, name) = (scheme.to_owned(), host.to_string(), name.to_owned());
        Ok(Self { client, runtime, scheme, host, name, region, credentials })
    }

    /// The last segment of the key, and the size, of each object that begins with `prefix` and has no further slash.
    pub(super) fn list(&self, prefix: &str) -> Result<Vec<(String, u64)>, Error> {
        let (mut objects, mut token) = (Vec::new(), None::<String>);
        for _ in 0..PAGES_MAX {
            let mut query = vec![("delimiter", "/"), ("list-type", "2"), ("prefix", prefix)];
            query.extend(token.as_deref().map(|token| ("continuation-token", token)));
            let (_, _, body) = self.call("GET", "", &query, None, Bytes::new())?;
            let page = String::from_utf8_lossy(&body);
            objects.extend(page.split("<Contents>").skip(1).filter_map(|object| {
                let name = element(object, "Key")?.rsplit('/').next()?.to_owned();
                Some((name, element(object, "Size")?.parse::<u64>().ok()?))
            }));
            token = element(&page, "NextContinuationToken").filter(|token| !token.is_empty());
            if token.is_none() {
                return Ok(objects);
            }
        }
        Err(Error::S3(format!("too many objects begin with {prefix}")))
    }

    pub(super) fn delete(&self, key: &str) -> Result<(), Error> {
        self.call("DELETE", key, &[], None, Bytes::new()).map(drop)
    }

    fn call(
        &self,
        method: &str,
        key: &str,
        query: &[(&str, &str)],
        range: Option<String>,
        body: Bytes,
    ) -> Result<Answer, Error> {
        let segments =
            [self.name.as_str()].into_iter().chain(key.split('/').filter(|segment| !segment.is_empty()));
        let path: String = segments.map(|segment| format!("/{}", encode(segment))).collect();
        let mut query: Vec<String> =
            query.iter().map(|(name, value)| format!("{name}={}", encode(value))).collect();
        query.sort();
        let (url, query) = (format!("{}://{}{path}", self.scheme, self.host), query.join("&"));
        let mut headers = BTreeMap::from([("host", self.host.clone())]);
        headers.extend(range.map(|range| ("range", range)));
        let request = Request { method, path: &path, query: &query, headers, body: &body };
        let headers = sign(request, &self.credentials, &self.region, jiff::Timestamp::now());
        let uri = if query.is_empty() { url.clone() } else { format!("{url}?{query}") };
        let mut retries = RETRIES.into_iter();
        loop {
            let (why, is_transient) = match self.send(method, &uri, &headers, body.clone()) {
                Ok(answer) if answer.0.is_success() => return Ok(answer),
                Ok((status, _, body)) => (format!("{status} {}", refusal(&body)), status.as_u16() >= 429),
                Err(why) => (chain(&*why), true),
            };
            match retries.next().filter(|_| is_transient) {
                Some(wait) => std::thread::sleep(wait),
                None => return Err(Error::S3(format!("{method} {url}: {why}"))),
            }
        }
    }

    fn send(
        &self,
        method: &str,
        uri: &str,
        headers: &BTreeMap<&'static str, String>,
        body: Bytes,
    ) -> Result<Answer, BoxError> {
        let mut request = http::Request::builder().method(method).uri(uri);
        if matches!(method, "PUT" | "POST") {
            // S3 wants it for an empty body too.
            request = request.header("content-length", body.len());
        }
        let request =
            headers.iter().fold(request, |request, (name, value)| request.header(*name, value.as_str()));
        let request = request.body(http_client::full(body))?;
        let exchange = async {
            let (head, body) = self.client.request(request).await?.into_parts();
            let body = Limited::new(body, PART_BYTES).collect().await?.to_bytes();
            Ok::<Answer, BoxError>((head.status, head.headers, body))
        };
        self.runtime.block_on(async { tokio::time::timeout(REQUEST_TIMEOUT, exchange).await })?
    }
}

/// A multipart upload. The object appears at [`finish`](Self::finish); dropping it before aborts the upload.
pub(super) struct Upload {
    bucket: Rc<Bucket>,
    key: String,
    id: String,
    part_bytes: usize,
    pending: Vec<u8>,
    etags: Vec<String>,
    is_finished: bool,
}

impl Upload {
    /// Begins an object of about `bytes`.
    pub(super) fn begin(bucket: Rc<Bucket>, key: String, bytes: u64) -> Result<Self, Error> {
        let (_, _, body) = bucket.call("POST", &key, &[("uploads", "")], None, Bytes::new())?;
        let id = element(&String::from_utf8_lossy(&body), "UploadId");
        let id =
            id.ok_or_else(|| Error::S3("the server has begun no upload: check the endpoint".to_owned()))?;
        let part_bytes = PART_BYTES.max((bytes / PARTS_MAX) as usize);
        Ok(Self { bucket, key, id, part_bytes, pending: Vec::new(), etags: Vec::new(), is_finished: false })
    }

    pub(super) fn write(&mut self, bytes: &[u8]) -> Result<(), Error> {
        self.pending.extend_from_slice(bytes);
        // Some servers want all parts but the last to have the same size.
        while self.pending.len() > self.part_bytes {
            self.send_part()?;
        }
        Ok(())
    }

    pub(super) fn finish(mut self) -> Result<(), Error> {
        self.send_part()?;
        let part = |(number, etag): (u32, &String)| {
            format!("<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag></Part>")
        };
        let parts: String = (1..).zip(&self.etags).map(part).collect();
        let body = format!("<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>");
        let (_, _, body) =
            self.bucket.call("POST", &self.key, &[("uploadId", self.id.as_str())], None, body.into())?;
        // This request may fail after its status was sent.
        if String::from_utf8_lossy(&body).contains("<Error>") {
            return Err(Error::S3(format!("cannot complete {}: {}", self.key, refusal(&body))));
        }
        self.is_finished = true;
        Ok(())
    }

    fn send_part(&mut self) -> Result<(), Error> {
        let rest = self.pending.split_off(self.part_bytes.min(self.pending.len()));
        let (part, number) = (std::mem::replace(&mut self.pending, rest), (self.etags.len() + 1).to_string());
        let query = [("partNumber", number.as_str()), ("uploadId", self.id.as_str())];
        let (_, headers, _) = self.bucket.call("PUT", &self.key, &query, None, part.into())?;
        let etag = headers.get("etag").and_then(|etag| etag.to_str().ok());
        self.etags.push(etag.ok_or_else(|| Error::S3("a part has got no ETag".to_owned()))?.to_owned());
        Ok(())
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        if !self.is_finished
            && let Err(error) =
                self.bucket.call("DELETE", &self.key, &[("uploadId", self.id.as_str())], None, Bytes::new())
        {
            warn!(%error, "an unfinished upload remains in the bucket");
        }
    }
}

/// Reads an object by ranges.
pub(super) struct Download {
    bucket: Rc<Bucket>,
    key: String,
    offset: u64,
    has_more: bool,
    rest: Bytes,
}

impl Download {
    pub(super) fn new(bucket: Rc<Bucket>, key: String) -> Self {
        Self { bucket, key, offset: 0, has_more: true, rest: Bytes::new() }
    }
}

impl Read for Download {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.rest.is_empty() && self.has_more {
            let range = format!("bytes={}-{}", self.offset, self.offset + PART_BYTES as u64 - 1);
            let answer = self.bucket.call("GET", &self.key, &[], Some(range), Bytes::new());
            let (_, headers, body) = answer.map_err(io::Error::other)?;
            let range = headers.get("content-range").and_then(|range| range.to_str().ok());
            let size = range.and_then(|range| range.rsplit('/').next()?.parse::<u64>().ok());
            self.offset += body.len() as u64;
            self.has_more = size.is_some_and(|size| self.offset < size);
            self.rest = body;
        }
        let count = buffer.len().min(self.rest.len());
        self.rest.copy_to_slice(&mut buffer[..count]);
        Ok(count)
    }
}

/// What an error document says.
fn refusal(body: &[u8]) -> String {
    let text = String::from_utf8_lossy(body);
    let parts: Vec<String> = ["Code", "Message"].iter().filter_map(|name| element(&text, name)).collect();
    parts.join(": ").chars().take(500).collect()
}

/// The text of the first XML element with this name.
fn element(xml: &str, name: &str) -> Option<String> {
    let (_, rest) = xml.split_once(&format!("<{name}>"))?;
    let (text, _) = rest.split_once('<')?;
    let entities = [("&lt;", "<"), ("&gt;", ">"), ("&quot;", "\""), ("&apos;", "'"), ("&amp;", "&")];
    Some(entities.iter().fold(text.to_owned(), |text, (entity, plain)| text.replace(entity, plain)))
}
