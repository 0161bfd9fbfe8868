//! Gives fuzz targets access to the private code that parses untrusted client requests and backups. Not part
//! of the public API.

pub mod etcd;

use std::ops::ControlFlow;
use std::path::Path;

use async_recursion::async_recursion as boxed;
use bytes::{Buf, Bytes};
use prost::Message;
use proto::etcd::etcdserverpb as pb;
use sha2::{Digest, Sha256};
use store_client::{Txn, validate};
use tonic::transport::Endpoint;

use crate::backup::directory::{Directory, Manifest, Part, Retention};
use crate::backup::export::{Origin, export};
use crate::backup::image::{Decoder, Format, HEADER_BYTES};
use crate::engine::Engine;
use crate::member::bootstrap;
use crate::mvcc::hash::Content;
use crate::mvcc::layout;
use crate::options::Options;
use crate::service::convert;
pub use crate::service::json_paths;

/// Maximum number of operations per transaction. Matches etcd's default.
const OPS_MAX: usize = 128;

/// Decodes, converts and validates a request. The first byte selects the request type.
pub fn request(bytes: &[u8]) {
    let mut bytes = Bytes::copy_from_slice(bytes);
    if bytes.is_empty() {
        return;
    }
    let kind = bytes.get_u8();
    match kind % 5 {
        0 => {
            let Ok(request) = pb::RangeRequest::decode(bytes) else { return };
            if let Ok((range, _shaping)) = convert::range(request) {
                let _checked = validate::range(&range);
            }
        }
        1 => {
            let Ok(request) = pb::PutRequest::decode(bytes) else { return };
            let Ok(put) = convert::put(request) else { return };
            let txn = Txn { success: vec![put], ..Txn::default() };
            let _checked = validate::txn(&txn);
        }
        2 => {
            let Ok(request) = pb::DeleteRangeRequest::decode(bytes) else { return };
            if let Ok(op) = convert::delete(request) {
                let _checked = validate::txn(&Txn { success: vec![op], ..Txn::default() });
            }
        }
        3 => {
            let Ok(request) = pb::TxnRequest::decode(bytes) else { return };
            if let Ok((txn, _shaping)) = convert::txn(request, OPS_MAX, 0) {
                let _checked = validate::txn(&txn);
            }
        }
        _ => {
            let Ok(request) = pb::WatchRequest::decode(bytes) else { return };
            if let Some(pb::watch_request::RequestUnion::CreateRequest(create)) = request.request_union {
                let _checked = validate::keys(&convert::keys(create.key, create.range_end));
            }
        }
    }
}

/// Parses the common name of a certificate.
pub fn certificate(bytes: &[u8]) {
    let _name = crate::x509::common_name(bytes);
}

/// Reads an entire snapshot file, as a restore does. The first byte selects whether to fix up the checksums
/// first.
pub fn image(bytes: &[u8]) {
    let Some((how, rest)) = bytes.split_first() else { return };
    let content = if how % 2 == 0 { rest.to_vec() } else { with_checksums(rest.to_vec()) };
    let Ok(mut decoder) = Decoder::new(&content[..]) else { return };
    let header = decoder.header();
    let mut state = Content::new(header.compacted, header.revision);
    while let Ok(Some(entries)) = decoder.chunk() {
        for (key, value) in entries {
            if key.first() == Some(&layout::VERSIONS) && state.push(&key, &value).is_err() {
                return;
            }
        }
    }
    let _found = (state.hash(), state.keys());
}

/// Recomputes the checksums of the well-formed part of an image. See [`image`](crate::backup::image) for the
/// layout.
fn with_checksums(mut image: Vec<u8>) -> Vec<u8> {
    let word = |image: &[u8], at: usize| {
        image.get(at..at + 4).and_then(|word| word.try_into().ok()).map(u32::from_le_bytes)
    };
    if image.len() < HEADER_BYTES {
        return image;
    }
    let mut at = HEADER_BYTES;
    for number in 0_u64.. {
        let Some(length) = word(&image, at) else { break };
        let end = at + 8 + length as usize;
        let Some(payload) = image.get(at + 8..end) else { break };
        let crc = crc32c::crc32c_append(crc32c::crc32c(&number.to_le_bytes()), payload);
        image[at + 4..at + 8].copy_from_slice(&crc.to_le_bytes());
        at = end;
        if length == 0 {
            break;
        }
    }
    image.truncate(at);
    image.resize(at.next_multiple_of(512), 0);
    let bytes = image.len() as u64 + 32;
    image[72..80].copy_from_slice(&bytes.to_le_bytes());
    let crc = crc32c::crc32c(&image[..HEADER_BYTES - 4]);
    image[HEADER_BYTES - 4..HEADER_BYTES].copy_from_slice(&crc.to_le_bytes());
    let digest = Sha256::digest(&image);
    image.extend_from_slice(&digest);
    image
}

/// Returns fuzzing seeds for [`image`]: a snapshot of `engine`, once for each format and each value of the
/// leading mode byte.
pub fn image_seeds(engine: &dyn Engine) -> Vec<Vec<u8>> {
    let origin = Origin { cluster_id: 1, member_id: 2, made_unix_ms: 1_700_000_000_000 };
    let seeds = |format| {
        let mut image = Vec::new();
        let result = export(engine.reader().as_ref(), origin, format, &mut |bytes, _| {
            image.extend_from_slice(&bytes);
            ControlFlow::Continue(())
        });
        let header = result.expect("the engine can be read").expect("the sink never aborts");
        assert_eq!(header.bytes, image.len() as u64);
        assert_eq!(with_checksums(image.clone()), image, "its checksums are correct");
        [0, 1].map(|how| [&[how], &image[..]].concat())
    };
    [Format::Plain, Format::Compressed].map(seeds).concat()
}

/// Reads the identity file in a data directory, as at startup. Returns the member and cluster IDs.
#[boxed]
pub async fn identity(directory: &Path) -> Option<(u64, u64)> {
    let (options, dial) = (Options::single(directory), |endpoint: Endpoint| endpoint.connect_lazy());
    let found = bootstrap::identify(&options, dial, bootstrap::Stored::State).await.ok()?;
    Some((found.id.0, found.cluster_id))
}

/// Verifies and prunes a backup directory with this manifest. The directory is created in the empty directory
/// `around`, and nothing may be written outside it.
pub fn manifest(bytes: &[u8], around: &Path) {
    let root = around.join("backups");
    let directory = Directory::open(&root).expect("it is empty");
    let path = root.join("backups").join("00000000000001-1.json");
    std::fs::write(path, bytes).expect("there is space");
    let file = root.join("files").join("e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855");
    std::fs::write(file, b"").expect("there is space");
    let mut wrong = 0;
    let whole = directory.verify(|_, _| wrong += 1).expect("the directory can be read");
    assert!(whole == 1 || wrong > 0, "the backup is intact, or an error is reported");
    // If a manifest is unreadable, no files are deleted, because it may reference any of them.
    let _kept = directory.retain(Retention::Count(1), 0).expect("pruning succeeds");
    let names = std::fs::read_dir(around).expect("the directory exists").count();
    assert_eq!(names, 1, "a file was written outside the backup directory");
}

/// Returns seed manifests: one without files, one with an empty file, and one that attempts path traversal.
pub fn manifest_seeds() -> Vec<Vec<u8>> {
    let part = |name: &str, sha256: &str| Part {
        name: name.to_owned(),
        size: 0,
        sha256: sha256.to_owned(),
        place: (7, 1_700_000_000, 0),
    };
    let empty = "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";
    let lists = [
        vec![],
        vec![part("000007.sst", empty)],
        vec![part("../outside", empty), part("CURRENT", "../../x")],
    ];
    let manifest = |files| Manifest {
        format: 1,
        cluster_id: 1,
        member_id: 2,
        made_unix_ms: 1_700_000_000_000,
        revision: 7,
        compacted: 3,
        files,
    };
    lists.map(|files| serde_json::to_vec(&manifest(files)).expect("plain fields")).into()
}
