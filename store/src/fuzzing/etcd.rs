//! Fuzzes the etcd snapshot reader, and generates small snapshots for seeds and tests.

use std::io::Cursor;
use std::sync::Arc;

use bytes::{BufMut, Bytes};
use prost::Message;
use proto::etcd::{authpb, mvccpb::KeyValue};

use crate::backup::bolt::write::{Layout, Link, Page, meta_page};
use crate::backup::etcd::{Database, Status, read::read, records::Lease};
use crate::engine::memory::MemoryEngine;
use crate::machine::Machine;
use crate::mvcc::{self, hash};

/// Page size in bytes.
const PAGE: usize = 512;
/// Entries per leaf page. As in bbolt, a smaller bucket is stored inline in its parent page.
const ENTRIES: usize = 3;

/// A bucket's name and sorted entries.
pub type Bucket = (&'static str, Vec<(Vec<u8>, Vec<u8>)>);

/// Builds a bbolt file with the given buckets.
pub fn database(buckets: Vec<Bucket>) -> Vec<u8> {
    let mut file = vec![0; 2 * PAGE];
    let mut add = |page: &Page| {
        let number = (file.len() / PAGE) as u64;
        file.extend(page.encode(number, PAGE));
        file.resize(file.len().next_multiple_of(PAGE), 0);
        number
    };
    let leaf = |entries: &[(Vec<u8>, Vec<u8>)]| {
        let mut leaf = Page::default();
        entries.iter().for_each(|(key, value)| leaf.add(Link::Value, key, value));
        leaf
    };
    let mut outermost = Page::default();
    for (name, entries) in buckets {
        let mut value = Vec::new();
        if entries.len() < ENTRIES {
            value.put_bytes(0, 16);
            value.extend(leaf(&entries).encode(0, PAGE));
        } else {
            let mut branch = Page::default();
            for entries in entries.chunks(ENTRIES) {
                branch.add(Link::Page(add(&leaf(entries))), &entries[0].0, &[]);
            }
            value.put_u64_le(add(&branch));
            value.put_u64_le(0);
        }
        outermost.add(Link::Bucket, name.as_bytes(), &value);
    }
    let root = add(&outermost);
    let layout = Layout { root, pages: (file.len() / PAGE) as u64 };
    for number in 0..2 {
        let meta = meta_page(number, layout, u64::MAX, PAGE);
        let at = number as usize * PAGE;
        file[at..at + meta.len()].copy_from_slice(&meta);
    }
    file
}

/// Builds an entry of etcd's `key` bucket. `number` is the sub-revision. `written` is (create revision,
/// version, lease, value), or `None` for a deletion.
pub fn change(
    revision: i64,
    number: i64,
    key: &str,
    written: Option<(i64, i64, i64, &str)>,
) -> (Vec<u8>, Vec<u8>) {
    let mut at = Vec::new();
    at.put_i64(revision);
    at.put_u8(b'_');
    at.put_i64(number);
    let mut kv = KeyValue { key: Bytes::copy_from_slice(key.as_bytes()), ..KeyValue::default() };
    match written {
        None => at.put_u8(b't'),
        Some((created, version, lease, value)) => {
            (kv.create_revision, kv.mod_revision, kv.version) = (created, revision, version);
            (kv.lease, kv.value) = (lease, Bytes::copy_from_slice(value.as_bytes()));
        }
    }
    (at, kv.encode_to_vec())
}

/// Returns the buckets of a member at revision 8, compacted at 4. `a` is written three times, `b` is deleted,
/// `c` is attached to a lease, and the last transaction writes and deletes `d`. The first revision is empty.
/// User `ann` has the password `secret`, with cost 4.
pub fn buckets() -> Vec<Bucket> {
    let hash = "$2a$04$abcdefghijklmnopqrstuu2r9OfJnfCsdneAXAGHnS4UpFFP8WIrW";
    // A user who had a password and may now only use certificates, and one without a password.
    let bob = authpb::User {
        name: "bob".into(),
        password: hash.into(),
        options: Some(authpb::UserAddOptions { no_password: true }),
        ..Default::default()
    };
    let cat = authpb::User { name: "cat".into(), ..Default::default() };
    let ann = authpb::User {
        name: "ann".into(),
        password: hash.into(),
        roles: vec!["reader".into()],
        options: None,
    };
    let permission = |perm_type, key: &'static str, range_end: &'static str| authpb::Permission {
        perm_type,
        key: key.into(),
        range_end: range_end.into(),
    };
    let permissions = vec![permission(0, "a", "c"), permission(2, "", "\0")];
    let reader = authpb::Role { name: "reader".into(), key_permission: permissions };
    let compacted = change(4, 0, "", None).0[..17].to_vec();
    vec![
        (
            "auth",
            vec![(b"authEnabled".into(), vec![1]), (b"authRevision".into(), 7_u64.to_be_bytes().into())],
        ),
        ("authRoles", vec![(b"reader".into(), reader.encode_to_vec())]),
        (
            "authUsers",
            vec![
                (b"ann".into(), ann.encode_to_vec()),
                (b"bob".into(), bob.encode_to_vec()),
                (b"cat".into(), cat.encode_to_vec()),
            ],
        ),
        (
            "key",
            vec![
                (change(1, 0, "", None).0[..17].to_vec(), Vec::new()),
                change(2, 0, "a", Some((2, 1, 0, "1"))),
                change(3, 0, "b", Some((3, 1, 0, "1"))),
                change(4, 0, "a", Some((2, 2, 0, "2"))),
                change(5, 0, "a", Some((2, 3, 0, "3"))),
                change(5, 1, "c", Some((5, 1, 77, "leased"))),
                change(6, 0, "b", None),
                change(7, 0, "long", Some((7, 1, 0, &"x".repeat(2 * PAGE)))),
                change(8, 0, "d", Some((8, 1, 0, "gone"))),
                change(8, 1, "d", None),
            ],
        ),
        ("lease", vec![(77_i64.to_be_bytes().into(), Lease { id: 77, ttl: 600 }.encode_to_vec())]),
        (
            "meta",
            vec![(b"finishedCompactRev".into(), compacted), (b"storageVersion".into(), b"3.6.0".into())],
        ),
    ]
}

/// Reads and restores a snapshot. If the restore succeeds, checks that a member can start from the result.
pub fn run(bytes: &[u8]) {
    let Ok(mut database) = Database::open(Cursor::new(bytes)) else { return };
    let _seen = Status::of(&mut database);
    let engine = MemoryEngine::new();
    let mut database = Database::open(Cursor::new(bytes)).expect("it was opened before");
    if read(&mut database, &engine).is_err() {
        return;
    }
    let reader = crate::engine::Engine::reader(&engine);
    let revisions = mvcc::meta::read(reader.as_ref()).expect("it was written");
    hash::content(reader.as_ref(), revisions.compacted, revisions.current).expect("the versions are intact");
    drop(Machine::open(Arc::new(engine)).expect("a member can start with it"));
}

/// A valid snapshot.
pub fn seeds() -> Vec<Vec<u8>> {
    vec![database(buckets())]
}
