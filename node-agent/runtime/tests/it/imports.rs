//! Tests for `kontiki image` requests and the image directories.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use kontiki_runtime::image::admin::{self, Request};
use kontiki_runtime::image::build::{Content, Recipe, build};
use kontiki_runtime::image::imports::Importer;
use kontiki_runtime::image::{Image, Store};
use kontiki_runtime::limits::IMAGE_REQUEST_TIMEOUT;
use kontiki_runtime::{Options, Result};

use crate::support::*;

fn archive(name: &str, version: &str) -> Vec<u8> {
    let file = tempfile::NamedTempFile::new_in("/dev/shm").unwrap();
    build(&Recipe::new(name).file("version", 0o644, Content::Bytes(version.into())), file.path()).unwrap();
    fs::read(file.path()).unwrap()
}

fn version(store: &Store) -> Option<String> {
    Some(fs::read_to_string(store.layer_paths(&store.find(IMAGE)?)[0].join("version")).unwrap())
}

fn send(node: &Path, request: Request, mut body: &[u8]) -> Result<Vec<Image>> {
    admin::request(&Options::in_dir(node, "test", Vec::new()), &request, &mut body, IMAGE_REQUEST_TIMEOUT)
}

#[test]
fn a_request_times_out_on_a_held_lock_or_a_hung_runtime() {
    let node = tempfile::tempdir_in("/dev/shm").unwrap();
    let options = Options::in_dir(node.path(), "test", Vec::new());
    let check = |mut body: &[u8], expected| {
        let outcome = admin::request(&options, &Request::Import, &mut body, Duration::from_millis(50));
        let error = outcome.unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    };
    fs::create_dir(&options.root).unwrap();
    let holder = fs::File::open(&options.root).unwrap();
    holder.lock().unwrap();
    check(&[], "timed out waiting for the node");
    holder.unlock().unwrap();
    fs::create_dir(&options.run_dir).unwrap();
    let _hung = std::os::unix::net::UnixListener::bind(options.run_dir.join("images.sock")).unwrap();
    check(&[], "timed out waiting for the runtime");
    check(&vec![0; 8 << 20], "timed out waiting for the runtime");
}

#[test]
fn the_latest_change_to_a_tag_survives_a_restart() {
    if !isolate() {
        return;
    }
    let node = tempfile::tempdir_in("/dev/shm").unwrap();
    let node = node.path();
    let copy = |version: &str| {
        // File times have the resolution of a timer tick.
        std::thread::sleep(Duration::from_millis(20));
        fs::write(node.join(format!("{version}.tar")), archive(IMAGE, version)).unwrap();
    };
    let restart = || {
        let store = Arc::new(Store::open(node.join("runtime/images")).unwrap());
        Importer::new(store.clone(), vec![node.into()]).scan(false, &BTreeSet::new);
        version(&store).unwrap_or_default()
    };
    copy("9");
    copy("10");
    assert_eq!([restart(), restart()], ["10"; 2]);
    copy("11");
    send(node, Request::Import, &archive(IMAGE, "12")).unwrap();
    assert_eq!(restart(), "12");
    copy("9");
    assert_eq!(restart(), "12", "the archive's content has not changed");
    send(node, Request::Remove(IMAGE.into()), &[]).unwrap();
    assert_eq!(restart(), "");
    copy("9");
    assert_eq!([restart(), restart()], ["9"; 2]);
    copy("13");
    assert_eq!(restart(), "13");
}

#[test]
fn a_full_disk_fails_an_import_but_not_a_removal() {
    if !isolate() {
        return;
    }
    let disk = tempfile::tempdir().unwrap();
    let mount = disk.path().to_str().unwrap();
    nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNS).unwrap();
    assert!(run("sh", &["-c", "mount --make-rprivate / && mount -t tmpfs -o size=2m none $0", mount]));
    let open = || Arc::new(Store::open(disk.path().into()).unwrap());
    let mut importer = Importer::new(open(), Vec::new());
    importer.import(&archive(IMAGE, "1")[..]).unwrap();
    let catalog = fs::read(disk.path().join("images.json")).unwrap();
    fs::write(disk.path().join("filler"), vec![1; 2 << 20]).unwrap_err();
    let error = importer.import(&archive(IMAGE, "2")[..]).unwrap_err().chain();
    assert!(error.contains("No space left"), "{error}");
    assert_eq!(version(importer.store()).unwrap(), "1");
    importer.remove(IMAGE, &BTreeSet::new()).unwrap().unwrap();
    // Simulate a crash before the catalog was saved.
    fs::write(disk.path().join("images.json"), catalog).unwrap();
    assert_eq!(open().list(), []);
    assert!(run("umount", &["--lazy", mount]));
}

#[test]
fn a_running_node_serves_concurrent_imports_and_protects_images_in_use() {
    in_a_pod("imports", async |node, pod| {
        let directory = &node.path("");
        let import = |name| send(directory, Request::Import, &archive(name, name)).unwrap().remove(0);
        let imported = std::thread::scope(|scope| {
            ["a:1", "b:1"].map(|name| scope.spawn(move || import(name))).map(|thread| thread.join().unwrap())
        });
        let listed = node.images.list_images(proto::cri::ListImagesRequest::default()).await.unwrap();
        for image in &imported {
            assert!(listed.get_ref().images.iter().any(|listed| listed.id == image.id && listed.pinned));
        }
        let error = send(directory, Request::Import, &vec![1; 1 << 20]).unwrap_err();
        assert!(error.chain().starts_with("extracting"), "{error}");

        let container = node.run_container(pod, shell("main", "sleep 1000")).await;
        send(directory, Request::CheckUnused("a:1".into()), &[]).unwrap();
        send(directory, Request::CheckUnused(IMAGE.into()), &[]).unwrap_err();
        send(directory, Request::Remove(IMAGE.into()), &[]).unwrap();
        node.kill_and_restart().await;
        assert_eq!(send(directory, Request::List, &[]).unwrap().len(), imported.len());
        assert_eq!(node.exec(&container, &["ls", "/bin/busybox"]).await.1, 0);
    });
}
