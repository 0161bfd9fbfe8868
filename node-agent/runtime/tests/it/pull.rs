//! Pulls from registries that take their time.

use std::sync::Arc;
use std::time::Duration;

use kontiki_runtime::Registries;
use kontiki_runtime::image::progress::{Progress, Pulls};
use kontiki_runtime::image::store::digest_of;
use kontiki_runtime::image::{Reference, Store, config, pull};
use proto::cri::{ImageSpec, ImageStatusRequest, PullImageRequest};
use serde_json::json;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpListener;
use tokio::sync::Notify;

use crate::support::{Node, PATIENCE, on_a_node};

/// Bytes of the one layer: an archive without files.
const LAYER_BYTES: usize = 1024;

/// Serves one image, and holds the second half of its layer back until it is told to go on.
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
        // The first pod would make it, and it is looked at in the end.
        std::fs::create_dir(node.path("runtime/sandboxes")).unwrap();
        test(node).await;
    });
}

async fn until(what: &str, mut holds: impl AsyncFnMut() -> bool) {
    let deadline = tokio::time::Instant::now() + PATIENCE;
    while !holds().await {
        assert!(tokio::time::Instant::now() < deadline, "{what} never held");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[test]
fn a_pull_counts_what_has_arrived() {
    without_pods("count", async |node| {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let rootfs = json!({"type": "layers", "diff_ids": [digest_of(&[0; LAYER_BYTES])]});
        let configuration =
            json!({"architecture": "amd64", "os": "linux", "config": {}, "rootfs": rootfs}).to_string();
        let store = Arc::new(Store::open(node.path("store")).unwrap());
        let name = Reference::parse(&format!("{address}/app:1")).unwrap();
        let registries = Registries { plain_http: vec![address], ..Registries::default() };
        let (pulls, go_on) = (Pulls::default(), Notify::new());
        let progress = pulls.begin(&name);
        let total_bytes = (configuration.len() + LAYER_BYTES) as u64;
        let halfway = Progress { downloaded_bytes: total_bytes - LAYER_BYTES as u64 / 2, total_bytes };
        let pulled = async { pull::pull(&store, &registries, &name, None, &progress).await.unwrap() };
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
fn the_verbose_status_of_an_image_tells_of_its_pull_until_that_is_given_up() {
    without_pods("pull", async |node| {
        let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let name = format!("{}/app:1", silent.local_addr().unwrap());
        let image = Some(ImageSpec { image: name, ..ImageSpec::default() });
        let told = async || {
            let request = ImageStatusRequest { image: image.clone(), verbose: true };
            node.images.clone().image_status(request).await.unwrap().into_inner().info.remove("pullProgress")
        };
        let request = PullImageRequest { image: image.clone(), ..PullImageRequest::default() };
        let mut images = node.images.clone();
        let begun = async || told().await.as_deref() == Some(r#"{"downloadedBytes":0,"totalBytes":0}"#);
        tokio::select! {
            pulled = images.pull_image(request) => panic!("nobody has answered: {pulled:?}"),
            () = until("the pull is told", begun) => {}
        }
        until("the pull is forgotten", async || told().await.is_none()).await;
    });
}
