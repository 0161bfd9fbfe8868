//! What `make dist` packs is installed, upgraded and removed again, with stand-ins for the programs.

#![expect(clippy::unwrap_used, reason = "a test may panic")]

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

/// The directory with the scripts. As cargo says when it runs us: the tests may have been built in another clone.
fn scripts() -> PathBuf {
    let manifest = std::env::var_os("CARGO_MANIFEST_DIR").unwrap();
    Path::new(&manifest).join("package")
}

/// Packs programs that say they have this version.
fn pack(directory: &Path, version: &str) -> PathBuf {
    let (programs, out) = (directory.join("programs"), directory.join(version));
    fs::create_dir_all(&programs).unwrap();
    for name in ["kontiki", "kontiki-store"] {
        let program = programs.join(name);
        fs::write(&program, format!("#!/bin/sh\necho {name} {version}\n")).unwrap();
        fs::set_permissions(program, fs::Permissions::from_mode(0o755)).unwrap();
    }
    fs::write(programs.join("licences"), "").unwrap();
    let packed = Command::new(scripts().join("pack.sh")).args([&programs, &out]).output().unwrap();
    assert!(packed.status.success(), "{packed:?}");
    out
}

fn install(from: &Path, prefix: &Path, arguments: &[&str]) -> Output {
    let mut install = Command::new(from.join("install.sh"));
    install.env("PREFIX", prefix).arg("--without-node").args(arguments).output().unwrap()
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
fn an_installation_is_upgraded_and_leaves_no_file_behind() {
    let directory = tempfile::tempdir().unwrap();
    let prefix = directory.path().join("prefix");
    for version in ["0.1.0", "0.2.0"] {
        let installed = install(&pack(directory.path(), version), &prefix, &[]);
        assert!(installed.status.success(), "{installed:?}");
        let said = Command::new(prefix.join("bin/kontiki")).arg("version").output().unwrap().stdout;
        assert_eq!(String::from_utf8(said).unwrap(), format!("kontiki {version}\n"));
    }
    let unit = fs::read_to_string(prefix.join("lib/systemd/system/kontiki-agent.service")).unwrap();
    assert!(unit.contains(&format!("ExecStart={}/bin/kontiki agent ", prefix.display())), "{unit}");
    fs::write(prefix.join("bin/other"), "").unwrap();
    let removed = install(&prefix.join("share/kontiki"), &prefix, &["--uninstall"]);
    assert!(removed.status.success(), "{removed:?}");
    assert_eq!(files(&prefix), [Path::new("bin/other")]);
}

#[test]
fn a_damaged_archive_is_refused_and_nothing_is_installed() {
    let directory = tempfile::tempdir().unwrap();
    let (out, prefix) = (pack(directory.path(), "0.1.0"), directory.path().join("prefix"));
    let mut bytes = fs::read(archive(&out)).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(archive(&out), bytes).unwrap();
    let refused = install(&out, &prefix, &[]);
    assert!(!refused.status.success());
    assert!(String::from_utf8(refused.stderr).unwrap().contains("is damaged: nothing was installed"));
    assert!(files(&prefix).is_empty());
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
