//! Tests for image pulls from slow and authenticated registries.

use std::collections::BTreeMap;
use std::sync::Arc;

use kontiki_runtime::Error;
use kontiki_runtime::image::progress::{Progress, Pulls};
use kontiki_runtime::image::pull::Puller;
use kontiki_runtime::image::store::digest_of;
use kontiki_runtime::image::{Reference, Store, config};
use parking_lot::Mutex;
use proto::cri::{AuthConfig, ImageSpec, ImageStatusRequest, PullImageRequest, RemoveImageRequest};
use serde_json::json;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpListener;
use tokio::sync::Notify;

use crate::support::{Node, on_a_node, until};

/// Size of the image's only layer, an empty archive.
const LAYER_BYTES: usize = 1024;

/// Serves one image, and withholds the second half of its layer until `go_on` is notified.
async fn serve(listener: TcpListener, configuration: &[u8], go_on: &Notify) {
    let layer = vec![0; LAYER_BYTES];
    let describe = |kind: &str, bytes: &[u8]| json!({"mediaType": kind, "digest": digest_of(bytes), "size": bytes.len()});
    let manifest = json!({
        "schemaVersion": 2, "mediaType": config::MANIFEST, "config": describe(config::CONFIG, configuration),
        "layers": [describe("application/vnd.oci.image.layer.v1.tar", &layer)],
    })
    .to_string();
    loop {
        let mut stream = BufReader::new(listener.accept().await.unwrap().0);
        let mut request = String::new();
        while !request.ends_with("\r\n\r\n") && stream.read_line(&mut request).await.unwrap() > 0 {}
        let is_layer = request.contains(&digest_of(&layer));
        let body = match (is_layer, request.contains("/blobs/")) {
            (true, _) => &layer[..],
            (false, true) => configuration,
            (false, false) => manifest.as_bytes(),
        };
        let head = format!("HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: {}\r\n\r\n", body.len());
        let (first, second) = body.split_at(if is_layer { LAYER_BYTES / 2 } else { body.len() });
        stream.write_all(&[head.as_bytes(), first].concat()).await.unwrap();
        if is_layer {
            go_on.notified().await;
            stream.write_all(second).await.unwrap();
        }
    }
}

fn without_pods(name: &str, test: impl AsyncFnOnce(&mut Node)) {
    on_a_node(name, async |node| {
        // The final cleanup check reads this directory, which the first pod would normally create.
        std::fs::create_dir(node.path("runtime/sandboxes")).unwrap();
        test(node).await;
    });
}

#[test]
fn a_pull_counts_received_bytes() {
    without_pods("count", async |node| {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let rootfs = json!({"type": "layers", "diff_ids": [digest_of(&[0; LAYER_BYTES])]});
        let configuration =
            json!({"architecture": "amd64", "os": "linux", "config": {}, "rootfs": rootfs}).to_string();
        let store = Arc::new(Store::open(node.path("store")).unwrap());
        let name = Reference::parse(&format!("{address}/app:1")).unwrap();
        let file = node.path("mirrors.yaml");
        std::fs::write(
            &file,
            json!({"mirrors": {&address: {"endpoint": [format!("http://{address}")]}}}).to_string(),
        )
        .unwrap();
        let puller = Puller::new(store, vec![file], Default::default());
        let (pulls, go_on) = (Pulls::default(), Notify::new());
        let progress = pulls.begin(&name);
        let total_bytes = (configuration.len() + LAYER_BYTES) as u64;
        let halfway = Progress { downloaded_bytes: total_bytes - LAYER_BYTES as u64 / 2, total_bytes };
        let pulled = async { puller.pull(&name, None, &progress).await.unwrap() };
        let watched = async {
            until("half of the layer", async || pulls.of(&name) == Some(halfway)).await;
            go_on.notify_one();
        };
        tokio::select! {
            () = serve(listener, configuration.as_bytes(), &go_on) => {}
            _ = async { tokio::join!(pulled, watched) } => {}
        }
        assert_eq!(pulls.of(&name), Some(Progress { downloaded_bytes: total_bytes, total_bytes }));
    });
}

#[test]
fn verbose_image_status_reports_a_pull_until_it_is_canceled() {
    without_pods("pull", async |node| {
        let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let name = format!("{}/app:1", silent.local_addr().unwrap());
        let image = Some(ImageSpec { image: name, ..ImageSpec::default() });
        let reported = async || {
            let request = ImageStatusRequest { image: image.clone(), verbose: true };
            node.images.clone().image_status(request).await.unwrap().into_inner().info.remove("pullProgress")
        };
        let request = PullImageRequest { image: image.clone(), ..PullImageRequest::default() };
        let mut images = node.images.clone();
        let begun = async || reported().await.as_deref() == Some(r#"{"downloadedBytes":0,"totalBytes":0}"#);
        tokio::select! {
            pulled = images.pull_image(request) => panic!("the pull finished without a registry response: {pulled:?}"),
            () = until("the pull is told", begun) => {}
        }
        until("the pull is forgotten", async || reported().await.is_none()).await;
    });
}

fn sha512_of(bytes: &[u8]) -> String {
    format!("sha512:{:x}", <sha2::Sha512 as sha2::Digest>::digest(bytes))
}

/// Builds an image from empty layers of different sizes. Returns its manifest and its blobs by digest.
fn image(layer_bytes: &[usize]) -> (String, BTreeMap<String, Vec<u8>>) {
    image_with(layer_bytes, digest_of)
}

fn image_with(layer_bytes: &[usize], digest_of: fn(&[u8]) -> String) -> (String, BTreeMap<String, Vec<u8>>) {
    let layers: Vec<Vec<u8>> = layer_bytes.iter().map(|bytes| vec![0; *bytes]).collect();
    let diff_ids: Vec<String> = layers.iter().map(|layer| digest_of(layer)).collect();
    let configuration = json!({"rootfs": {"diff_ids": diff_ids}}).to_string().into_bytes();
    let describe = |bytes: &Vec<u8>| json!({"digest": digest_of(bytes), "size": bytes.len()});
    let manifest = json!({"config": describe(&configuration), "layers": layers.iter().map(describe).collect::<Vec<_>>()});
    (
        manifest.to_string(),
        layers.into_iter().chain([configuration]).map(|blob| (digest_of(&blob), blob)).collect(),
    )
}

/// Serves a registry with token authentication, like Docker Hub. The images `one` and `two` share their first
/// layer. The image `thief` references the layers of `one`, but its repository has no blobs.
async fn serve_with_tokens(listener: TcpListener, requests: &Mutex<Vec<String>>) {
    let address = listener.local_addr().unwrap();
    loop {
        let mut stream = BufReader::new(listener.accept().await.unwrap().0);
        if stream.fill_buf().await.unwrap().first().is_none_or(|byte| !byte.is_ascii_uppercase()) {
            // The client tries TLS first. Close that connection, so that it falls back to plain HTTP.
            continue;
        }
        let mut request = String::new();
        while !request.ends_with("\r\n\r\n") && stream.read_line(&mut request).await.unwrap() > 0 {}
        let words: Vec<&str> = request.split(' ').collect();
        let path: Vec<&str> = words[1].split('/').collect();
        let (manifest, blobs) = match path.get(2) {
            Some(&"two") => image(&[1024, 3072]),
            Some(&"sha512") => image_with(&[1024, 2048], sha512_of),
            _ => image(&[1024, 2048]),
        };
        let index = json!({"manifests": [
            {"digest": digest_of(b"other"), "platform": {"os": "plan9", "architecture": "386"}},
            {"digest": digest_of(manifest.as_bytes()), "platform": config::Platform::current()},
        ]});
        let body = match path[..] {
            // ann:secret
            [_, _] => {
                request.contains("Basic YW5uOnNlY3JldA==").then(|| br#"{"Token":"good"}"#.to_vec()).ok_or(401)
            }
            _ if !request.contains("Bearer good") => Err(401),
            [.., "manifests", "1" | "3"] => {
                requests.lock().push(format!("{} manifest", words[0]));
                Ok(index.to_string().into_bytes())
            }
            [.., "manifests", _] => Ok(manifest.into_bytes()),
            [.., repository, _, digest] => {
                requests.lock().push(format!("{} {digest}", words[0]));
                blobs.get(digest).filter(|blob| repository != "thief" || blob[0] != 0).cloned().ok_or(404)
            }
            _ => Err(404),
        };
        let (status, body) = body.map_or_else(|status| (status, Vec::new()), |body| (200, body));
        let head = format!(
            "HTTP/1.1 {status} X\r\nConnection: close\r\nContent-Length: {}\r\nDocker-Content-Digest: {}\r\n\
             WWW-Authenticate: Bearer realm=\"http://{address}/token\"\r\n\r\n",
            body.len(),
            digest_of(&body)
        );
        let body = if words[0] == "HEAD" { &[][..] } else { &body[..] };
        stream.write_all(&[head.as_bytes(), body].concat()).await.unwrap();
    }
}

#[tokio::test]
async fn a_layer_is_downloaded_once_and_reused_only_by_authorized_pulls() {
    let directory = tempfile::tempdir().unwrap();
    let store = Arc::new(Store::open(directory.path().to_path_buf()).unwrap());
    let puller = Puller::new(store.clone(), Vec::new(), Default::default());
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (address, requests) = (listener.local_addr().unwrap(), Mutex::new(Vec::new()));
    let pull = async |image: &str, password: &str| {
        let auth = AuthConfig { username: "ann".into(), password: password.into(), ..AuthConfig::default() };
        let name = Reference::parse(&format!("{address}/{image}")).unwrap();
        puller.pull(&name, Some(&auth), &Mutex::default()).await
    };
    let test = async {
        let at_once = ["one:1", "one:1", "two:1", "one:1"].map(|image| pull(image, "secret"));
        futures::future::try_join_all(at_once).await.unwrap();
        let digest = digest_of(image(&[1024, 2048]).0.as_bytes());
        pull(&format!("one:2@{digest}"), "secret").await.unwrap();
        assert!(store.find(&format!("{address}/one:2")).is_none(), "nobody asked what the tag means");
        for bytes in [1024, 2048, 3072] {
            let download = format!("GET {}", digest_of(&vec![0; bytes]));
            assert_eq!(requests.lock().iter().filter(|request| **request == download).count(), 1, "{bytes}");
        }
        requests.lock().clear();
        let again = pull("one:3", "secret").await.unwrap();
        assert_eq!(*requests.lock(), ["HEAD manifest"], "a stored image does not count against rate limits");
        assert_eq!(store.find(&format!("{address}/one:3")), Some(again));
        assert!(matches!(pull("one:1", "wrong").await, Err(Error::Unauthorized(_))));
        assert!(matches!(pull("thief:1", "secret").await, Err(Error::ImageNotFound(_))));

        let name = format!("sha512@{}", sha512_of(image_with(&[1024, 2048], sha512_of).0.as_bytes()));
        let pulled = pull(&name, "secret").await.unwrap();
        assert!(pulled.layers.iter().all(|layer| !layer.contains(':')), "overlayfs splits paths at a colon");
        assert_eq!(store.find(&format!("{address}/{name}")), Some(pulled));
        assert!(pull(&format!("sha512@{}", sha512_of(b"other")), "secret").await.is_err());
    };
    tokio::select! {
        () = serve_with_tokens(listener, &requests) => {}
        () = test => {}
    }
}

#[test]
fn removing_an_image_by_tag_removes_its_other_tags() {
    without_pods("tags", async |node| {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let server = tokio::spawn(async move { serve_with_tokens(listener, &Mutex::default()).await });
        let spec =
            |tag: &str| Some(ImageSpec { image: format!("{address}/one:{tag}"), ..ImageSpec::default() });
        let auth = AuthConfig { username: "ann".into(), password: "secret".into(), ..AuthConfig::default() };
        for tag in ["1", "3"] {
            let request =
                PullImageRequest { image: spec(tag), auth: Some(auth.clone()), ..Default::default() };
            node.images.pull_image(request).await.unwrap();
        }
        server.abort();
        let request = ImageStatusRequest { image: spec("3"), verbose: false };
        let image = node.images.image_status(request.clone()).await.unwrap().into_inner().image.unwrap();
        assert_eq!((image.repo_tags.len(), image.uid), (2, None), "the image names no user");
        node.images.remove_image(RemoveImageRequest { image: spec("1") }).await.unwrap();
        assert_eq!(node.images.image_status(request).await.unwrap().into_inner().image, None);
    });
}

/// Serves an image with one layer, and breaks its downloads after the numbers of bytes in `cuts`, in turn.
async fn serve_in_pieces(listener: TcpListener, layer_bytes: usize, cuts: &[usize], has_ranges: bool) {
    let (manifest, blobs) = image(&[layer_bytes]);
    let mut turn = 0;
    loop {
        let mut stream = BufReader::new(listener.accept().await.unwrap().0);
        if stream.fill_buf().await.unwrap().first() != Some(&b'G') {
            continue;
        }
        let mut request = String::new();
        while !request.ends_with("\r\n\r\n") && stream.read_line(&mut request).await.unwrap() > 0 {}
        let blob = blobs.iter().find(|(digest, _)| request.contains(digest.as_str()));
        let body = blob.map_or(manifest.as_bytes(), |(_, blob)| blob.as_slice());
        let range = request.lines().find_map(|line| line.strip_prefix("range: bytes=")?.strip_suffix('-'));
        let bytes_max = if body.len() == layer_bytes { cuts[turn % cuts.len()] } else { body.len() };
        turn += usize::from(body.len() == layer_bytes);
        let (status, body) = range
            .filter(|_| has_ranges)
            .map_or((200, body), |start| (206, &body[start.parse::<usize>().unwrap()..]));
        let head =
            format!("HTTP/1.1 {status} X\r\nConnection: close\r\nContent-Length: {}\r\n\r\n", body.len());
        stream.write_all(&[head.as_bytes(), &body[..body.len().min(bytes_max)]].concat()).await.unwrap();
    }
}

#[tokio::test]
async fn an_interrupted_download_resumes_only_while_it_makes_progress() {
    for (cuts, has_ranges, is_pulled) in [
        (&[300_000][..], true, true),
        (&[0, 10, 300_000], true, true),
        (&[300_000, 1 << 20], false, true),
        (&[300_000], false, false),
        (&[1000], true, false),
    ] {
        let directory = tempfile::tempdir().unwrap();
        let store = Arc::new(Store::open(directory.path().to_path_buf()).unwrap());
        let puller = Puller::new(store, Vec::new(), Default::default());
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let name = Reference::parse(&format!("{}/app:1", listener.local_addr().unwrap())).unwrap();
        tokio::spawn(serve_in_pieces(listener, 1 << 20, cuts, has_ranges));
        let pulled = puller.pull(&name, None, &Mutex::default()).await.map(drop);
        assert_eq!(pulled.is_ok(), is_pulled, "{pulled:?}");
    }
}

/// Serves the manifest or the blobs of an image, depending on `kind`, and 404 otherwise.
async fn serve_only(listener: TcpListener, kind: &str) {
    let (manifest, blobs) = image(&[1024]);
    loop {
        let mut stream = BufReader::new(listener.accept().await.unwrap().0);
        let mut request = String::new();
        while !request.ends_with("\r\n\r\n") && stream.read_line(&mut request).await.unwrap() > 0 {}
        let blob = blobs.iter().find(|(digest, _)| request.contains(digest.as_str()));
        let body = blob.map_or(manifest.as_bytes(), |(_, blob)| blob.as_slice());
        let status = if request.contains(kind) { 200 } else { 404 };
        let head =
            format!("HTTP/1.1 {status} X\r\nConnection: close\r\nContent-Length: {}\r\n\r\n", body.len());
        stream.write_all(&[head.as_bytes(), body].concat()).await.unwrap();
    }
}

#[tokio::test]
async fn a_blob_that_a_mirror_lacks_comes_from_the_next_endpoint() {
    let directory = tempfile::tempdir().unwrap();
    let mut endpoints = Vec::new();
    for kind in ["/manifests/", "/blobs/"] {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        endpoints.push(format!("http://{}", listener.local_addr().unwrap()));
        tokio::spawn(serve_only(listener, kind));
    }
    let file = directory.path().join("registries.yaml");
    std::fs::write(&file, json!({"mirrors": {"*": {"endpoint": endpoints}}}).to_string()).unwrap();
    let store = Arc::new(Store::open(directory.path().join("store")).unwrap());
    let name = Reference::parse("127.0.0.1:1/app").unwrap();
    Puller::new(store, vec![file], Default::default()).pull(&name, None, &Mutex::default()).await.unwrap();
}
