//! What `make dist` packs is unpacked and checked, with stand-ins for the programs.

#![expect(clippy::unwrap_used, reason = "a test may panic")]

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The directory with the scripts. As cargo says when it runs us: the tests may have been built in another clone.
fn scripts() -> PathBuf {
    let manifest = std::env::var_os("CARGO_MANIFEST_DIR").unwrap();
    Path::new(&manifest).join("package")
}

/// Packs programs that say they have this version.
fn pack(directory: &Path, version: &str) -> PathBuf {
    let (programs, out) = (directory.join("programs"), directory.join(version));
    fs::create_dir_all(programs.join("book")).unwrap();
    fs::write(programs.join("book/index.html"), "").unwrap();
    for name in ["kontiki", "kontiki-store"] {
        let program = programs.join(name);
        fs::write(&program, format!("#!/bin/sh\necho '{name} {version} (dist profile)'\n")).unwrap();
        fs::set_permissions(program, fs::Permissions::from_mode(0o755)).unwrap();
    }
    fs::write(programs.join("licences"), "").unwrap();
    let packed = Command::new(scripts().join("pack.sh")).args([&programs, &out]).output().unwrap();
    assert!(packed.status.success(), "{packed:?}");
    out
}

/// All files below a directory, relative to it.
fn files(folder: &Path) -> Vec<PathBuf> {
    let found = Command::new("find").arg(folder).args(["-type", "f", "-printf", "%P\n"]).output().unwrap();
    let mut files: Vec<PathBuf> =
        String::from_utf8(found.stdout).unwrap().lines().map(PathBuf::from).collect();
    files.sort();
    files
}

fn archive(out: &Path) -> PathBuf {
    let archive = files(out).into_iter().find(|file| file.to_string_lossy().ends_with(".tar.gz"));
    out.join(archive.expect("an archive was made"))
}

#[test]
fn the_archive_unpacks_into_a_prefix_with_the_book_and_the_examples() {
    let directory = tempfile::tempdir().unwrap();
    let (out, prefix) = (pack(directory.path(), "0.1.0"), directory.path().join("prefix"));
    fs::create_dir(&prefix).unwrap();
    let mut tar = Command::new("tar");
    tar.arg("-xzf").arg(archive(&out)).arg("--strip-components=1").current_dir(&prefix);
    assert!(tar.status().unwrap().success());
    let said = Command::new(prefix.join("bin/kontiki")).arg("version").output().unwrap().stdout;
    assert_eq!(said, b"kontiki 0.1.0 (dist profile)\n");
    let files = files(&prefix);
    assert!(files.iter().all(|file| ["bin", "lib", "share"].iter().any(|dir| file.starts_with(dir))));
    for file in ["README", "LICENSE", "book/index.html", "examples/hello.yaml"] {
        assert!(files.contains(&Path::new("share/doc/kontiki").join(file)), "{file}");
    }
}

#[test]
fn the_sums_cover_every_package_and_find_damage() {
    let directory = tempfile::tempdir().unwrap();
    let out = pack(directory.path(), "0.1.0");
    let check = || Command::new("sha256sum").args(["-c", "SHA256SUMS"]).current_dir(&out).output().unwrap();
    assert!(check().status.success());
    assert_eq!(String::from_utf8(check().stdout).unwrap().lines().count(), files(&out).len() - 1);
    fs::write(archive(&out), "damaged").unwrap();
    assert!(!check().status.success());
}

#[test]
fn the_same_programs_give_the_same_bytes() {
    let (one, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (one, other) = (pack(one.path(), "0.1.0"), pack(other.path(), "0.1.0"));
    assert_eq!(files(&one), files(&other));
    for file in files(&one) {
        assert!(
            fs::read(one.join(&file)).unwrap() == fs::read(other.join(&file)).unwrap(),
            "{}",
            file.display()
        );
    }
}
