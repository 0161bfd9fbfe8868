//! Blocking access to one S3 bucket, through `object_store`.
//!
//! Objects are transferred in parts, so each request has a bounded body and a timeout, and can be retried.

use std::{
    fmt,
    io::{self, Read},
    rc::Rc,
    sync::Arc,
    time::Duration,
};

use bytes::{Buf as _, Bytes};
use client::error::chain;
use http_body_util::{BodyExt as _, Limited};
use http_client::{BoxError, Client, tls::Trust};
use object_store::{
    BackoffConfig, ClientOptions, GetOptions, MultipartUpload, ObjectStore as _, ObjectStoreExt as _,
    RetryConfig, StaticCredentialProvider,
    aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey, AwsCredential},
    client::{
        HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpResponseBody,
        HttpService,
    },
    list::{PaginatedListOptions, PaginatedListStore as _},
    path::Path,
};
use tracing::warn;

use super::{Error, Options};
use crate::files::read;

/// Part size: the minimum that S3 accepts.
const PART_BYTES: usize = 5 << 20;
/// Target maximum number of parts; larger objects use larger parts. S3 allows 10,000, which leaves room for
/// archive overhead.
const PARTS_MAX: u64 = 9000;
/// Maximum number of list pages, each with up to 1,000 objects.
const PAGES_MAX: usize = 100;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for one request.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);
/// Retries a request twice after a transport or server error.
const RETRY: RetryConfig = RetryConfig {
    backoff: BackoffConfig {
        init_backoff: Duration::from_secs(1),
        max_backoff: Duration::from_secs(4),
        base: 4.0,
    },
    max_retries: 2,
    retry_timeout: Duration::from_secs(300),
};

/// An error accessing an S3 bucket.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum S3Error {
    /// The location has no bucket name.
    #[error("{0} has no bucket name")]
    NoBucket(String),
    /// The endpoint is not a valid URL, or includes a path.
    #[error("the endpoint {0:?} must have the form https://HOST:PORT")]
    Endpoint(String),
    /// The credentials file has no access key.
    #[error("no credentials: --backup-s3-credentials-file needs aws_access_key_id and aws_secret_access_key")]
    Credentials,
    /// The CA file is unusable.
    #[error("{}", chain(.0))]
    Trust(http_client::tls::Error),
    /// The runtime for requests cannot be started.
    #[error("cannot start the client: {0}")]
    Runtime(io::Error),
    /// Listing this prefix exceeded the page limit.
    #[error("too many objects with prefix {0}")]
    TooManyObjects(String),
    /// A request failed. The message includes its causes.
    #[error("{0}")]
    Request(object_store::Error),
}

impl From<S3Error> for Error {
    fn from(error: S3Error) -> Self {
        Self::S3(error)
    }
}

/// A bucket. Its methods must not be called from async code.
pub(super) struct Bucket {
    store: AmazonS3,
    runtime: tokio::runtime::Runtime,
}

impl Bucket {
    pub(super) fn new(name: &str, options: &Options) -> Result<Self, Error> {
        let store = connect(name, options, PART_BYTES)?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        Ok(Self { store, runtime: runtime.map_err(S3Error::Runtime)? })
    }

    /// Lists the file name and size of each object whose key starts with `prefix`, non-recursively.
    pub(super) fn list(&self, prefix: &str) -> Result<Vec<(String, u64)>, Error> {
        let mut objects = Vec::new();
        let mut options =
            PaginatedListOptions { delimiter: Some("/".into()), ..PaginatedListOptions::default() };
        for _ in 0..PAGES_MAX {
            let page = self.run(self.store.list_paginated(Some(prefix), options.clone()))?;
            let found = page.result.objects.iter();
            objects.extend(found.filter_map(|one| Some((one.location.filename()?.to_owned(), one.size))));
            options.page_token = page.page_token.filter(|token| !token.is_empty());
            if options.page_token.is_none() {
                return Ok(objects);
            }
        }
        Err(S3Error::TooManyObjects(prefix.to_owned()).into())
    }

    pub(super) fn delete(&self, key: &str) -> Result<(), Error> {
        self.run(async { self.store.delete(&Path::parse(key)?).await })
    }

    fn run<T>(&self, request: impl Future<Output = object_store::Result<T>>) -> Result<T, Error> {
        Ok(self.runtime.block_on(request).map_err(S3Error::Request)?)
    }
}

/// Creates an S3 client. `options` overrides the `AWS_*` environment variables. If neither provides an access
/// key, the instance role is used.
pub fn connect(name: &str, options: &Options, response_bytes_max: usize) -> Result<AmazonS3, Error> {
    // Not every S3 server has bulk deletion.
    let mut builder =
        AmazonS3Builder::from_env().with_bucket_name(name).with_retry(RETRY).with_disable_bulk_delete(true);
    if let Some(region) = &options.s3_region {
        builder = builder.with_region(region);
    }
    if let Some(endpoint) = &options.s3_endpoint {
        let uri = endpoint.parse::<http::Uri>().unwrap_or_default();
        if !matches!((uri.scheme_str(), uri.path()), (Some("http" | "https"), "/")) {
            return Err(S3Error::Endpoint(endpoint.clone()).into());
        }
        builder = builder.with_config(AmazonS3ConfigKey::S3Endpoint, endpoint);
    }
    if let Some(path) = &options.s3_credentials_file {
        let found = credentials(&String::from_utf8_lossy(&read(path)?)).ok_or(S3Error::Credentials)?;
        builder = builder.with_credentials(Arc::new(StaticCredentialProvider::new(found)));
    }
    let trust = match &options.s3_ca_file {
        Some(path) => Trust::bundle(&read(path)?).map_err(S3Error::Trust)?,
        None => Trust::system(),
    };
    let client = options.http_proxy.configure(Client::builder(Arc::new(trust.anonymous())));
    let transport = Transport(client.connect_timeout(CONNECT_TIMEOUT).build(), response_bytes_max);
    Ok(builder.with_http_connector(transport).build().map_err(S3Error::Request)?)
}

/// Parses an AWS credentials file, using the `default` profile or the lines before any profile.
fn credentials(text: &str) -> Option<AwsCredential> {
    let text = text.split_once("[default]").map_or(text, |(_, profile)| profile);
    let get = |name| {
        let lines = text.lines().take_while(|line| !line.starts_with('['));
        let mut pairs = lines.filter_map(|line| line.split_once('='));
        Some(pairs.find(|(key, _)| key.trim().eq_ignore_ascii_case(name))?.1.trim().to_owned())
    };
    let (key_id, secret_key) = (get("aws_access_key_id")?, get("aws_secret_access_key")?);
    Some(AwsCredential { key_id, secret_key, token: get("aws_session_token") })
}

/// A request extension that disables buffering of a successful response. The caller must limit the time that
/// it waits for the body.
#[derive(Clone, Copy)]
pub struct Unbuffered;

/// Sends requests with the shared HTTP client. The default `object_store` client would reject a self-signed
/// CA used as a server certificate, send instance credential requests through the proxy, and read unbounded
/// responses.
#[derive(Clone)]
struct Transport(Client, usize);

impl fmt::Debug for Transport {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("Transport")
    }
}

impl HttpConnector for Transport {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait::async_trait]
impl HttpService for Transport {
    async fn call(&self, mut request: HttpRequest) -> Result<HttpResponse, HttpError> {
        if matches!(request.method().as_str(), "PUT" | "POST") {
            // S3 requires `Content-Length` even for an empty body.
            let length = request.body().content_length();
            request.headers_mut().insert(http::header::CONTENT_LENGTH, length.into());
        }
        let is_unbuffered = request.extensions().get::<Unbuffered>().is_some();
        let response = self.0.request(request.map(|body| body.map_err(BoxError::from).boxed_unsync()));
        let exchange = async {
            let (head, body) = response.await?.into_parts();
            if is_unbuffered && head.status.is_success() {
                let body = Limited::new(body, self.1).map_err(retryable);
                return Ok(HttpResponse::from_parts(head, HttpResponseBody::new(body)));
            }
            // Avoid `collect`, which would keep two copies of the body in memory.
            let length = head.headers.get(http::header::CONTENT_LENGTH);
            let length = length.and_then(|value| value.to_str().ok()?.parse::<usize>().ok()).unwrap_or(0);
            let mut content = Vec::<u8>::with_capacity(length.min(self.1));
            let mut body = std::pin::pin!(Limited::new(body, self.1));
            while let Some(frame) = body.frame().await {
                content.extend_from_slice(&frame?.into_data().unwrap_or_default());
            }
            Ok::<_, BoxError>(HttpResponse::from_parts(head, Bytes::from(content).into()))
        };
        let result =
            tokio::time::timeout(REQUEST_TIMEOUT, exchange).await.unwrap_or_else(|why| Err(why.into()));
        result.map_err(retryable)
    }
}

/// Converts to an error kind that `object_store` always retries. Flattens the error chain, because only the
/// outermost cause is printed.
fn retryable(why: BoxError) -> HttpError {
    HttpError::new(HttpErrorKind::Request, io::Error::other(chain(&*why)))
}

/// A multipart upload. The object becomes visible on [`finish`](Self::finish). Dropping an unfinished upload
/// aborts it.
pub(super) struct Upload {
    bucket: Rc<Bucket>,
    parts: Box<dyn MultipartUpload>,
    part_bytes: usize,
    pending: Vec<u8>,
    is_finished: bool,
}

impl Upload {
    /// Starts an upload with an estimated size of `bytes`.
    pub(super) fn begin(bucket: Rc<Bucket>, key: String, bytes: u64) -> Result<Self, Error> {
        let parts = bucket.run(async { bucket.store.put_multipart(&Path::parse(key)?).await })?;
        let part_bytes = PART_BYTES.max((bytes / PARTS_MAX) as usize);
        Ok(Self { bucket, parts, part_bytes, pending: Vec::new(), is_finished: false })
    }

    pub(super) fn write(&mut self, bytes: &[u8]) -> Result<(), Error> {
        self.pending.extend_from_slice(bytes);
        // Some servers require all parts except the last to have the same size.
        while self.pending.len() > self.part_bytes {
            self.send_part()?;
        }
        Ok(())
    }

    pub(super) fn finish(mut self) -> Result<(), Error> {
        self.send_part()?;
        self.bucket.run(self.parts.complete())?;
        self.is_finished = true;
        Ok(())
    }

    fn send_part(&mut self) -> Result<(), Error> {
        let rest = self.pending.split_off(self.part_bytes.min(self.pending.len()));
        self.bucket.run(self.parts.put_part(std::mem::replace(&mut self.pending, rest).into()))
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        if !self.is_finished
            && let Err(error) = self.bucket.run(self.parts.abort())
        {
            warn!(%error, "an unfinished upload remains in the bucket");
        }
    }
}

/// Reads an object with range requests.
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
            let options = GetOptions::new().with_range(Some(self.offset..self.offset + PART_BYTES as u64));
            let part = self.bucket.run(async {
                let part = self.bucket.store.get_opts(&Path::parse(&self.key)?, options).await?;
                Ok((part.meta.size, part.bytes().await?))
            });
            let (size, body) = part.map_err(io::Error::other)?;
            self.offset += body.len() as u64;
            self.has_more = self.offset < size;
            self.rest = body;
        }
        let count = buffer.len().min(self.rest.len());
        self.rest.copy_to_slice(&mut buffer[..count]);
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_are_those_of_the_default_profile() {
        let keys = |id| format!("aws_access_key_id = {id}\nAWS_SECRET_ACCESS_KEY=s=\n");
        for text in [keys("a"), format!("[other]\n{}[default]\n{}", keys("b"), keys("a"))] {
            let found = credentials(&text).unwrap();
            assert_eq!((&*found.key_id, &*found.secret_key, found.token), ("a", "s=", None));
        }
        assert!(credentials(&format!("[other]\n{}", keys("b"))).is_none());
    }
}
