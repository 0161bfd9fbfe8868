//! Tests for importing and unpacking images. Tests that create whiteout device nodes are skipped unless run
//! as root.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::path::Path;

use kontiki_runtime::image::build::{Content, Recipe, build};
use kontiki_runtime::image::store::digest_of;
use kontiki_runtime::image::{Store, archive, unpack};

fn is_root() -> bool {
    let root = rustix::process::geteuid().is_root();
    if !root {
        test_support::skip("root");
    }
    root
}

fn tar_of(entries: &[(&str, tar::EntryType, &str)]) -> Vec<u8> {
    let mut builder = tar::Builder::new(Vec::new());
    for (path, kind, content) in entries {
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(*kind);
        header.set_mode(0o644);
        header.set_uid(1000);
        header.set_gid(1001);
        header.set_mtime(12345);
        let is_link = matches!(kind, tar::EntryType::Symlink | tar::EntryType::Link);
        header.set_size(if is_link { 0 } else { content.len() as u64 });
        // Write the name directly, because the tar builder rejects malicious paths.
        header.as_mut_bytes()[..path.len()].copy_from_slice(path.as_bytes());
        if is_link {
            header.as_mut_bytes()[157..157 + content.len()].copy_from_slice(content.as_bytes());
        }
        header.set_cksum();
        builder.append(&header, if is_link { &[][..] } else { content.as_bytes() }).unwrap();
    }
    builder.into_inner().unwrap()
}

#[test]
fn layers_unpack_with_owners_times_and_whiteouts() {
    if !is_root() {
        return;
    }
    use tar::EntryType::{Directory, Link, Regular, Symlink};
    let layer = tar_of(&[
        ("./dir/", Directory, ""),
        ("dir/file", Regular, "content"),
        ("dir/hard", Link, "dir/file"),
        ("dir/soft", Symlink, "/etc/passwd"),
        ("dir/.wh.gone", Regular, ""),
        ("opaque/.wh..wh..opq", Regular, ""),
        ("opaque/kept", Regular, "k"),
    ]);
    let directory = tempfile::tempdir().unwrap();
    let unpacked = unpack::unpack(&layer[..], directory.path()).unwrap();
    assert_eq!(unpacked.diff_id, digest_of(&layer));
    let at = |path: &str| directory.path().join(path).symlink_metadata().unwrap();
    assert_eq!((at("dir/file").uid(), at("dir/file").gid(), at("dir/file").mtime()), (1000, 1001, 12345));
    assert_eq!(at("dir").mtime(), 12345, "files put into it came before");
    assert_eq!(at("dir/hard").ino(), at("dir/file").ino());
    assert_eq!(std::fs::read_link(directory.path().join("dir/soft")).unwrap(), Path::new("/etc/passwd"));
    assert!(at("dir/gone").file_type().is_char_device() && at("dir/gone").rdev() == 0);
    let mut value = [0; 8];
    let length =
        rustix::fs::getxattr(directory.path().join("opaque"), "trusted.overlay.opaque", &mut value).unwrap();
    assert_eq!(&value[..length], b"y");
    assert!(!directory.path().join("opaque/.wh..wh..opq").exists());
}

#[test]
fn compressed_layers_are_recognised() {
    if !is_root() {
        return;
    }
    let layer = tar_of(&[("file", tar::EntryType::Regular, "content")]);
    let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    gzip.write_all(&layer).unwrap();
    let frame = zstd::encode_all(&layer[..], 1).unwrap();
    let after_skippable = [&b"\x50\x2a\x4d\x18\0\0\0\0"[..], &frame[..]].concat();
    // A frame with a window of 512 MiB and one uncompressed block.
    let block = (layer.len() * 8 + 1).to_le_bytes();
    let long_window = [&b"\x28\xb5\x2f\xfd\0\x98"[..], &block[..3], &layer[..]].concat();
    for packed in [gzip.finish().unwrap(), frame, after_skippable, long_window] {
        let directory = tempfile::tempdir().unwrap();
        assert_eq!(unpack::unpack(&packed[..], directory.path()).unwrap().diff_id, digest_of(&layer));
        assert_eq!(std::fs::read_to_string(directory.path().join("file")).unwrap(), "content");
    }
}

#[test]
fn no_archive_writes_outside_of_its_layer() {
    if !is_root() {
        return;
    }
    use tar::EntryType::{Link, Regular, Symlink};
    let outside = tempfile::tempdir().unwrap();
    let target = outside.path().to_str().unwrap().to_string();
    let through_link = [("link", Symlink, target.as_str()), ("link/file", Regular, "evil")];
    let dots = [("../escape", Regular, "evil")];
    let hard = [("hard", Link, "/etc/passwd")];
    // A whiteout for `..` would target the directory that holds all layers.
    let whiteout = [
        ("file", Regular, "x"),
        (".wh...", Regular, ""),
        (".wh..", Regular, ""),
        ("deep/.wh...", Regular, ""),
    ];
    let cases = [("link", &through_link[..]), ("dots", &dots), ("hard", &hard), ("whiteout", &whiteout)];
    for (name, entries) in cases {
        let parent = tempfile::tempdir().unwrap();
        let directory = parent.path().join("layer");
        std::fs::create_dir(&directory).unwrap();
        std::fs::write(parent.path().join("neighbour"), "").unwrap();
        // Unpacking may fail or write inside the layer. Only an escape fails the test.
        let _ = unpack::unpack(&tar_of(entries)[..], &directory);
        assert!(!parent.path().join("escape").exists(), "{name}");
        assert!(parent.path().join("neighbour").exists() && directory.is_dir(), "{name}");
        assert_eq!(std::fs::read_dir(outside.path()).unwrap().count(), 0, "{name}");
        assert!(!directory.join("hard").exists(), "{name}");
    }
}

/// Builds an archive from `TYPE NAME CONTENT-OR-LINK` lines. Fuzzing raw archives would mostly produce
/// checksum errors.
fn tar_of_lines(lines: &[u8]) -> Vec<u8> {
    let text = String::from_utf8_lossy(lines);
    let entries: Vec<_> = text
        .lines()
        .filter(|line| line.len() < 100)
        .filter_map(|line| {
            let (kind, rest) = line.split_once(' ')?;
            let (name, content) = rest.split_once(' ').unwrap_or((rest, ""));
            Some((name, tar::EntryType::new(kind.bytes().next()?), content))
        })
        .collect();
    tar_of(&entries)
}

#[test]
fn fuzzed_archives_change_nothing_outside_of_their_layer() {
    if !is_root() {
        return;
    }
    let lines: [&[u8]; 4] = [
        b"5 dir/\n0 dir/file text\n1 dir/hard dir/file\n0 dir/.wh.gone\n0 dir/.wh..wh..opq\n6 pipe",
        b"5 outside/\n2 link ../outside\n0 link/file evil\n5 link/\n0 link/.wh.file",
        b"2 up ..\n0 up/outside/file evil\n1 hard up/outside/file\n0 up/.wh.outside",
        b"2 file ../outside/file\n1 hard file\n0 hard evil\n5 file/\n0 ../outside/file evil",
    ];
    let plain = tar_of_lines(lines[0]);
    let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    gzip.write_all(&plain).unwrap();
    let mut seeds = lines.map(<[u8]>::to_vec).to_vec();
    seeds.extend([gzip.finish().unwrap(), zstd::encode_all(&plain[..], 1).unwrap(), plain]);

    let parent = tempfile::tempdir().unwrap();
    let [layer, outside, file] = ["layer", "outside", "outside/file"].map(|name| parent.path().join(name));
    std::fs::create_dir(&outside).unwrap();
    std::fs::write(&file, "untouched").unwrap();
    let state = || {
        let attributes = [&outside, &file].map(|path| {
            let meta = path.symlink_metadata().unwrap();
            (meta.ino(), meta.mode(), meta.uid(), meta.nlink(), meta.len(), meta.mtime())
        });
        let entries = [parent.path(), outside.as_path()].map(|path| path.read_dir().unwrap().count());
        (attributes, entries)
    };
    let before = state();
    test_support::fuzz(seeds, &|input| {
        for archive in [input.to_vec(), tar_of_lines(input)] {
            std::fs::create_dir(&layer).unwrap();
            let _refused = unpack::unpack(&archive[..], &layer);
            std::fs::remove_dir_all(&layer).unwrap();
            assert_eq!(state(), before);
        }
    });
}

#[test]
fn no_image_metadata_damages_the_store() {
    if !is_root() {
        return;
    }
    // Each line is a document, and `@N` is the digest of line N. The last line is the archive's index.
    let config = r#"{"config":{"User":"1:2","Env":["A=b"],"Cmd":null},"rootfs":{"diff_ids":["@0"]}}"#;
    let oci = r#"{"config":{"digest":"@1","size":1},"layers":[{"digest":"@0"}]}
        {"manifests":[{"digest":"@2","annotations":{"io.containerd.image.name":"example.com:1/a/b:c"}}]}"#;
    let docker = r#"[{"Config":"1","RepoTags":["example.com:1/a/b:c","d@@1"],"Layers":["0"]}]"#;
    let seeds = [oci, docker].map(|rest| format!("{config}\n{rest}").into_bytes());

    // Each import syncs its file system, which is slow on a disk.
    let directory = tempfile::tempdir_in("/dev/shm").unwrap();
    let [file, root] = ["image.tar", "store"].map(|name| directory.path().join(name));
    let store = Store::open(root).unwrap();
    test_support::fuzz(seeds.to_vec(), &|input| {
        let mut blobs = vec!["\0".repeat(1024)];
        let mut digests = vec![digest_of(blobs[0].as_bytes())];
        for line in String::from_utf8_lossy(input).lines().take(4) {
            let resolve =
                |line: String, (n, digest): (usize, &String)| line.replace(&format!("@{n}"), digest);
            let blob = digests.iter().enumerate().fold(line.to_owned(), resolve);
            digests.push(digest_of(blob.as_bytes()));
            blobs.push(blob);
        }
        let mut paths: Vec<_> =
            digests.iter().map(|digest| format!("blobs/{}", digest.replace(':', "/"))).collect();
        *paths.last_mut().unwrap() = "index.json".into();
        if blobs.len() == 3 {
            paths = ["0", "1", "manifest.json"].map(String::from).into();
        }
        let entries =
            paths.iter().zip(&blobs).map(|(path, blob)| (&path[..], tar::EntryType::Regular, &blob[..]));
        std::fs::write(&file, tar_of(&entries.collect::<Vec<_>>())).unwrap();

        let imported = archive::import(&store, &file);
        assert!(imported.is_ok() || !seeds.iter().any(|seed| seed == input), "{imported:?}");
        for image in store.list() {
            assert!(store.layer_paths(&image).iter().all(|path| path.is_dir()));
            assert!(image.tags.iter().all(|tag| store.find(tag).as_ref() == Some(&image)), "{image:?}");
            store.remove(&image.id, &image.layers.iter().cloned().collect()).unwrap();
        }
        assert_eq!(store.list(), []);
    });
}

#[test]
fn a_small_archive_cannot_fill_the_disk() {
    if !is_root() {
        return;
    }
    let mut header = tar::Header::new_gnu();
    header.set_path("ones").unwrap();
    header.set_size(2 << 30);
    header.set_cksum();
    let ones = header.as_bytes().chain(std::io::repeat(1)).take(1 << 30);
    let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    std::io::copy(&mut { ones }, &mut gzip).unwrap();
    let directory = tempfile::tempdir().unwrap();
    let error = unpack::unpack(&gzip.finish().unwrap()[..], directory.path()).unwrap_err();
    let causes = format!("{error:?}");
    assert!(causes.contains("unpacks to more than"), "{causes}");
    let written = directory.path().join("ones").metadata().unwrap().len();
    assert!(written < 1 << 30, "{written} bytes were written");
}

#[test]
fn an_extension_header_cannot_fill_the_memory() {
    for kind in [tar::EntryType::XHeader, tar::EntryType::GNULongName, tar::EntryType::GNULongLink] {
        let archive = tar_of(&[("header", kind, &"a".repeat(5 << 20))]);
        let error = unpack::unpack(&archive[..], tempfile::tempdir().unwrap().path()).unwrap_err();
        assert!(format!("{error:?}").contains("too large"), "{error:?}");
    }
}

#[test]
fn a_file_replaces_a_directory_of_any_depth() {
    use rustix::fs::{Mode, OFlags, mkdirat, open, openat};
    if !is_root() {
        return;
    }
    // An archive can build this tree through symlinks, but far more slowly.
    let layer = tempfile::tempdir_in("/dev/shm").unwrap();
    let flags = OFlags::DIRECTORY | OFlags::CLOEXEC;
    let mut here = open(layer.path(), flags, Mode::empty()).unwrap();
    for _ in 0..20_000 {
        mkdirat(&here, "d", Mode::RWXU).unwrap();
        here = openat(&here, "d", flags, Mode::empty()).unwrap();
    }
    drop(here);
    unpack::unpack(&tar_of(&[("d", tar::EntryType::Regular, "")])[..], layer.path()).unwrap();
    assert!(layer.path().join("d").is_file());
}

fn small(name: &str, text: &str) -> Recipe {
    Recipe::new(name).file("etc/text", 0o600, Content::Bytes(text.into())).file(
        "bin/sh",
        0o777,
        Content::Link("busybox".into()),
    )
}

#[test]
fn built_images_are_imported_named_and_removed() {
    if !is_root() {
        return;
    }
    let directory = tempfile::tempdir().unwrap();
    let (first, second) = (directory.path().join("1.tar"), directory.path().join("2.tar"));
    build(&small("app:1", "one"), &first).unwrap();
    build(&small("app:1", "one"), &second).unwrap();
    assert_eq!(
        std::fs::read(&first).unwrap(),
        std::fs::read(&second).unwrap(),
        "the same recipe, the same bytes"
    );
    build(&small("app:2", "two"), &second).unwrap();

    let store = Store::open(directory.path().join("store")).unwrap();
    let one = archive::import(&store, &first).unwrap().remove(0);
    let two = archive::import(&store, &second).unwrap().remove(0);
    assert!(store.list().iter().all(|image| image.pinned), "it may not be possible to pull them");
    for name in ["app:1", "docker.io/library/app:1", &one.id, &one.id[7..20], one.digests.first().unwrap()] {
        assert_eq!(store.find(name).unwrap().id, one.id, "{name}");
    }
    assert!(store.find("app:3").is_none());
    let file = store.layer_paths(&one)[0].join("etc/text");
    assert_eq!(std::fs::read_to_string(&file).unwrap(), "one");
    assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o600);

    // A tag moves to the most recently imported image.
    build(&small("app:2", "three"), &second).unwrap();
    let three = archive::import(&store, &second).unwrap().remove(0);
    assert_eq!(store.find("app:2").unwrap().id, three.id);
    assert!(!store.find(&two.id).unwrap().pinned, "a replaced image is unpinned");

    // Images persist when the store is reopened, and a container's layers outlive their image.
    drop(store);
    let store = Store::open(directory.path().join("store")).unwrap();
    assert_eq!(store.find("app:1").unwrap(), one);
    let in_use: BTreeSet<_> = one.layers.iter().cloned().collect();
    store.remove("app:1", &in_use).unwrap();
    assert!(store.find("app:1").is_none() && file.exists());
    store.sweep(&BTreeSet::new()).unwrap();
    assert!(!file.exists());
    store.remove("app:1", &BTreeSet::new()).unwrap();
}

#[test]
fn docker_archives_are_distinguished_from_corrupt_ones() {
    if !is_root() {
        return;
    }
    let directory = tempfile::tempdir().unwrap();
    let store = Store::open(directory.path().join("store")).unwrap();
    let layer = tar_of(&[("file", tar::EntryType::Regular, "from docker")]);
    let config = serde_json::json!({
        "architecture": "amd64", "os": "linux", "config": {"Cmd": ["/file"], "Env": null},
        "rootfs": {"type": "layers", "diff_ids": [digest_of(&layer)]},
    });
    let manifest =
        serde_json::json!([{"Config": "c.json", "RepoTags": ["team/app:v1"], "Layers": ["l/layer.tar"]}]);
    let write = |path: &Path, layer: &[u8]| {
        let mut builder = tar::Builder::new(std::fs::File::create(path).unwrap());
        for (name, bytes) in [
            ("manifest.json", manifest.to_string().as_bytes()),
            ("c.json", config.to_string().as_bytes()),
            ("l/layer.tar", layer),
        ] {
            let mut header = tar::Header::new_gnu();
            header.set_size(bytes.len() as u64);
            header.set_mode(0o644);
            builder.append_data(&mut header, name, bytes).unwrap();
        }
        builder.finish().unwrap();
    };
    let path = directory.path().join("docker.tar");
    write(&path, &tar_of(&[("file", tar::EntryType::Regular, "something else")]));
    let error = archive::import(&store, &path).unwrap_err().to_string();
    assert!(error.contains("but should be"), "{error}");
    assert!(store.list().is_empty());
    write(&path, &layer);
    let image = archive::import(&store, &path).unwrap().remove(0);
    assert_eq!(image.tags.first().unwrap(), "docker.io/team/app:v1");
    assert_eq!(image.defaults.cmd, ["/file"]);
    std::fs::write(&path, "no archive at all").unwrap();
    assert!(archive::import(&store, &path).is_err());
}

#[test]
fn layers_that_a_power_cut_may_have_damaged_are_forgotten() {
    if !is_root() {
        return;
    }
    let directory = tempfile::tempdir().unwrap();
    let archive_path = directory.path().join("app.tar");
    build(&small("app:1", "one"), &archive_path).unwrap();
    let root = directory.path().join("store");
    let store = Store::open(root.clone()).unwrap();
    let image = archive::import(&store, &archive_path).unwrap().remove(0);
    let record = root.join("layers").join(format!("{}.json", image.layers[0]));
    // Wait for the background flush to clear `unflushed_in` before the test sets it.
    let deadline = std::time::Instant::now() + std::time::Duration::from_secs(60);
    while std::fs::read_to_string(&record).unwrap().contains("unflushed_in") {
        assert!(std::time::Instant::now() < deadline, "layers are never flushed");
        std::thread::yield_now();
    }
    assert!(Store::open(root.clone()).unwrap().find("app:1").is_some());
    let mut marked: serde_json::Value = serde_json::from_slice(&std::fs::read(&record).unwrap()).unwrap();
    marked["unflushed_in"] = "another boot".into();
    std::fs::write(&record, marked.to_string()).unwrap();
    let store = Store::open(root).unwrap();
    assert!(store.find("app:1").is_none() && !record.exists());
    archive::import(&store, &archive_path).unwrap();
    assert!(store.find("app:1").is_some());
}

#[test]
fn an_imported_multi_platform_image_is_found_by_both_digests() {
    use kontiki_runtime::image::config::{CONFIG, CONTAINERD_NAME, INDEX, MANIFEST};
    use serde_json::json;
    if !is_root() {
        return;
    }
    let mut files = Vec::new();
    let mut blob = |kind: &str, text: String| {
        let digest = digest_of(text.as_bytes());
        let descriptor = json!({"mediaType": kind, "digest": digest, "size": text.len()});
        files.push((format!("blobs/{}", digest.replace(':', "/")), text));
        descriptor
    };
    let layer = blob("application/vnd.oci.image.layer.v1.tar", "\0".repeat(1024));
    let rootfs = json!({"type": "layers", "diff_ids": [layer["digest"]]});
    let config = blob(
        CONFIG,
        json!({"architecture": "amd64", "os": "linux", "config": {}, "rootfs": rootfs}).to_string(),
    );
    let manifest =
        blob(MANIFEST, json!({"schemaVersion": 2, "config": config, "layers": [layer]}).to_string());
    let mut index = blob(INDEX, json!({"schemaVersion": 2, "manifests": [manifest]}).to_string());
    index["annotations"] = json!({CONTAINERD_NAME: "example.com/app:1"});
    files.push(("index.json".into(), json!({"schemaVersion": 2, "manifests": [index]}).to_string()));
    let entries: Vec<_> =
        files.iter().map(|(path, text)| (&**path, tar::EntryType::Regular, &**text)).collect();
    let directory = tempfile::tempdir().unwrap();
    std::fs::write(directory.path().join("app.tar"), tar_of(&entries)).unwrap();

    let store = Store::open(directory.path().join("store")).unwrap();
    archive::import(&store, &directory.path().join("app.tar")).unwrap();
    let [by_index, by_manifest] =
        [index, manifest].map(|blob| format!("example.com/app@{}", blob["digest"].as_str().unwrap()));
    for name in ["example.com/app:1", &by_index, &by_manifest] {
        assert_eq!(store.find(name).unwrap().digests, BTreeSet::from([by_index.clone()]));
    }
}

#[test]
fn runs_of_zeros_become_holes() {
    if !is_root() {
        return;
    }
    let content = format!("x{0}y{0}", "\0".repeat((1 << 20) - 1));
    let directory = tempfile::tempdir().unwrap();
    let layer = tar_of(&[("lastlog", tar::EntryType::Regular, &content)]);
    let unpacked = unpack::unpack(&layer[..], directory.path()).unwrap();
    let path = directory.path().join("lastlog");
    assert!(std::fs::read(&path).unwrap() == content.as_bytes());
    assert!(unpacked.bytes < 256 << 10 && path.metadata().unwrap().blocks() * 512 < 1 << 20);
}

#[test]
fn unlisted_directories_inherit_their_owner_and_mode() {
    if !is_root() {
        return;
    }
    use tar::EntryType::{Directory, Regular, Symlink};
    let [lower, middle, upper] = [(); 3].map(|()| tempfile::tempdir().unwrap());
    let base = tar_of(&[("tmp/", Directory, ""), ("link", Symlink, "tmp"), ("listed/a", Regular, "")]);
    unpack::unpack(&base[..], lower.path()).unwrap();
    let top = tar_of(&[
        ("tmp/a", Regular, ""),
        ("link/a", Regular, ""),
        ("listed/b", Regular, ""),
        ("listed/", Directory, ""),
    ]);
    let implicit = unpack::unpack(&top[..], upper.path()).unwrap().implicit;
    implicit.inherit(upper.path(), &[lower.path().into(), middle.path().into()]).unwrap();
    let at = |path: &str| upper.path().join(path).metadata().unwrap();
    assert_eq!(["tmp", "link", "listed"].map(|path| at(path).uid()), [1000, 0, 1000]);
    assert_eq!(at("tmp").mode() & 0o7777, 0o644);
}

/// Encodes PAX records of 7 to 96 bytes each.
fn pax(records: &[&str]) -> String {
    records.iter().map(|record| format!("{} {record}\n", record.len() + 4)).collect()
}

#[test]
fn pax_records_may_contain_line_feeds() {
    if !is_root() {
        return;
    }
    use tar::EntryType::{Regular, XHeader};
    let records = pax(&["SCHILY.xattr.user.a=b\n\nc", "mtime=7.25", "path=two\nlines", "uid=3000000"]);
    let layer = tar_of(&[(".wh.gone", Regular, "ignored"), ("x", XHeader, &records), ("short", Regular, "")]);
    let directory = tempfile::tempdir().unwrap();
    unpack::unpack(&layer[..], directory.path()).unwrap();
    let path = directory.path().join("two\nlines");
    let found = path.metadata().unwrap();
    assert_eq!((found.uid(), found.mtime(), found.mtime_nsec()), (3_000_000, 7, 250_000_000));
    let mut value = [0; 8];
    match rustix::fs::getxattr(&path, "user.a", &mut value) {
        Err(rustix::io::Errno::NOTSUP) => {}
        length => assert_eq!(&value[..length.unwrap()], b"b\n\nc"),
    }
}

#[test]
fn sparse_files_are_restored_from_every_pax_format() {
    if !is_root() {
        return;
    }
    use tar::EntryType::{Regular, XHeader};
    let with_layout = format!("2\n1\n2\n4\n1\n{}abc", "\0".repeat(502));
    for (records, content) in [
        ("major=1 realsize=6", with_layout.as_str()),
        ("size=6 map=1,2,4,1", "abc"),
        ("size=6 offset=1 numbytes=2 offset=4 numbytes=1", "abc"),
    ] {
        let records = records.split(' ').chain(["name=file"]);
        let records: String = records.map(|record| pax(&[&format!("GNU.sparse.{record}")])).collect();
        let layer = tar_of(&[("x", XHeader, &records), ("GNUSparseFile.0/file", Regular, content)]);
        let directory = tempfile::tempdir().unwrap();
        unpack::unpack(&layer[..], directory.path()).unwrap();
        assert_eq!(std::fs::read(directory.path().join("file")).unwrap(), b"\0ab\0c\0", "{records}");
    }
}

#[test]
fn irregular_archives_unpack_as_in_containerd() {
    if !is_root() {
        return;
    }
    use tar::EntryType::{Link, Regular, Symlink};
    let mut old_directory = tar::Header::new_old();
    old_directory.as_old_mut().name[..4].copy_from_slice(b"old/");
    old_directory.set_size(0);
    // Go's `ModeDir | 0o750`, in binary.
    old_directory.as_old_mut().mode = [0x80, 0, 0, 0, 0x80, 0, 0x01, 0xe8];
    old_directory.set_cksum();
    let records = pax(&["uid=123456"]);
    let rest = tar_of(&[
        ("lib", Symlink, "/usr/lib"),
        ("lib/file", Regular, ""),
        ("x", tar::EntryType::XHeader, &records),
        ("hard", Link, "lib/file"),
        ("old/last", Regular, "x"),
    ]);
    // The archive ends with the last byte of content.
    let layer = [&old_directory.as_bytes()[..], &rest[..rest.len() - 1024 - 511]].concat();
    let directory = tempfile::tempdir().unwrap();
    assert_eq!(unpack::unpack(&layer[..], directory.path()).unwrap().diff_id, digest_of(&layer));
    assert_eq!(directory.path().join("usr/lib/file").metadata().unwrap().uid(), 123_456);
    assert_eq!(std::fs::read(directory.path().join("old/last")).unwrap(), b"x");
    assert_eq!(directory.path().join("old").metadata().unwrap().mode() & 0o7777, 0o750);
}

#[test]
fn the_size_of_a_link_or_directory_does_not_hide_the_next_entries() {
    if !is_root() {
        return;
    }
    use tar::EntryType::{Directory, Link, Regular, Symlink};
    for (kind, target) in [(Link, "first"), (Symlink, "first"), (Directory, "")] {
        let mut layer = tar_of(&[("first", Regular, ""), ("sized", kind, target), ("last", Regular, "x")]);
        let mut header = tar::Header::from_byte_slice(&layer[512..1024]).clone();
        header.set_size(1000);
        header.set_cksum();
        layer[512..1024].copy_from_slice(header.as_bytes());
        let directory = tempfile::tempdir().unwrap();
        assert_eq!(unpack::unpack(&layer[..], directory.path()).unwrap().diff_id, digest_of(&layer));
        assert_eq!(std::fs::read(directory.path().join("last")).unwrap(), b"x", "{kind:?}");
    }
}

#[test]
fn an_acl_is_unpacked_and_inherited_by_an_unlisted_directory() {
    if !is_root() {
        return;
    }
    use tar::EntryType::{Directory, Regular, XHeader};
    let name = "system.posix_acl_default";
    // The version, then the permissions of the owner, the group and others.
    let acl = "\x02\0\0\0\x01\0\x07\0\0\0\0\0\x04\0\x07\0\0\0\0\0\x20\0\0\0\0\0\0\0";
    let [probe, lower, upper] = [(); 3].map(|()| tempfile::tempdir().unwrap());
    if rustix::fs::setxattr(probe.path(), name, acl.as_bytes(), rustix::fs::XattrFlags::empty()).is_err() {
        return test_support::skip("ACLs");
    }
    let records = pax(&[&format!("SCHILY.xattr.{name}={acl}")]);
    unpack::unpack(&tar_of(&[("x", XHeader, &records), ("shared/", Directory, "")])[..], lower.path())
        .unwrap();
    let unpacked = unpack::unpack(&tar_of(&[("shared/a", Regular, "")])[..], upper.path()).unwrap();
    unpacked.implicit.inherit(upper.path(), &[lower.path().into()]).unwrap();
    assert_eq!(rustix::fs::getxattr(upper.path().join("shared"), name, &mut [0_u8; 64][..]), Ok(acl.len()));
}

#[test]
fn a_later_entry_updates_a_directory_but_cannot_hide_it() {
    if !is_root() {
        return;
    }
    use tar::EntryType::{Directory, Regular, XHeader};
    let [first, second] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let records = pax(&["mtime=777"]);
    let layer = tar_of(&[("a/", Directory, ""), ("x", XHeader, &records), ("a/", Directory, "")]);
    unpack::unpack(&layer[..], first.path()).unwrap();
    assert_eq!(first.path().join("a").metadata().unwrap().mtime(), 777);
    let layer = tar_of(&[("a/file", Regular, ""), (".wh.a", Regular, "")]);
    assert!(unpack::unpack(&layer[..], second.path()).is_err());
}
