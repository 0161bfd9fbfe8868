//! Tests of the release packages and the install script, with shell scripts in place of the binaries.

#![expect(clippy::unwrap_used, reason = "a test may panic")]

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

/// Locates the packaging scripts at run time, because the test may have been built in another clone.
fn scripts() -> PathBuf {
    let manifest = std::env::var_os("CARGO_MANIFEST_DIR").unwrap();
    Path::new(&manifest).join("package")
}

/// Generates a secret key in `directory`, and returns its public key.
fn generate_key(directory: &Path) -> String {
    let arguments = ["-G", "-W", "-f", "-s", "key", "-p", "key.pub"];
    let output = Command::new("minisign").args(arguments).current_dir(directory).output();
    assert!(output.expect("`make test` installs minisign").status.success());
    fs::read_to_string(directory.join("key.pub")).unwrap().lines().last().unwrap().to_owned()
}

/// Creates a release in the subdirectory `name`, signed with the key in `directory`.
fn pack(directory: &Path, name: &str) -> PathBuf {
    let (build, out) = (directory.join(format!("{name}-build")), directory.join(name));
    fs::create_dir_all(build.join("book")).unwrap();
    for file in ["book/index.html", "licenses", "sbom.cdx.json"] {
        fs::write(build.join(file), "").unwrap();
    }
    for name in ["kontiki", "kontiki-store"] {
        let binary = build.join(name);
        fs::write(&binary, format!("#!/bin/sh\necho '{name} 0.1.0 (dist profile)'\n")).unwrap();
        fs::set_permissions(binary, fs::Permissions::from_mode(0o755)).unwrap();
    }
    assert!(Command::new(scripts().join("completions.sh")).arg(&build).status().unwrap().success());
    let key = directory.join("key");
    let packed = Command::new(scripts().join("pack.sh")).args([&build, &out, &key]).output().unwrap();
    assert!(packed.status.success(), "{packed:?}");
    out
}

fn install(release: &Path, public_key: &str, prefix: &Path) -> Output {
    let mut script = Command::new(release.join("install.sh"));
    script.args(["--key", public_key, "--prefix"]).args([prefix, release]).output().unwrap()
}

/// All files below a directory, relative to it.
fn files(directory: &Path) -> Vec<PathBuf> {
    let found = Command::new("find").arg(directory).args(["-type", "f", "-printf", "%P\n"]).output().unwrap();
    let mut files: Vec<PathBuf> =
        String::from_utf8(found.stdout).unwrap().lines().map(PathBuf::from).collect();
    files.sort();
    files
}

fn archive(out: &Path) -> PathBuf {
    let archive = files(out).into_iter().find(|file| file.to_string_lossy().ends_with(".tar.gz"));
    out.join(archive.expect("the release has an archive"))
}

#[test]
fn the_install_script_installs_a_signed_binary_with_documentation() {
    let directory = tempfile::tempdir().unwrap();
    let (key, prefix) = (generate_key(directory.path()), directory.path().join("prefix"));
    let installed = install(&pack(directory.path(), "release"), &key, &prefix);
    assert!(installed.status.success(), "{installed:?}");
    let mut verify = Command::new("minisign");
    verify.args(["-V", "-H", "-P", key.as_str(), "-m"]).arg(prefix.join("bin/kontiki"));
    assert!(verify.status().unwrap().success());
    let version = Command::new(prefix.join("bin/kontiki")).arg("version").output().unwrap().stdout;
    assert_eq!(version, b"kontiki 0.1.0 (dist profile)\n");
    let files = files(&prefix);
    assert!(files.iter().all(|file| ["bin", "lib", "share"].iter().any(|dir| file.starts_with(dir))));
    for file in ["README", "LICENSE", "sbom.cdx.json", "book/index.html", "examples/hello.yaml"] {
        assert!(files.contains(&Path::new("share/doc/kontiki").join(file)), "{file}");
    }
}

#[test]
fn the_install_script_rejects_a_modified_release() {
    let directory = tempfile::tempdir().unwrap();
    let (key, prefix) = (generate_key(directory.path()), directory.path().join("prefix"));
    let out = pack(directory.path(), "release");
    let rejects = |reason: &str| {
        let output = install(&out, &key, &prefix);
        assert!(String::from_utf8_lossy(&output.stderr).contains(reason), "{output:?}");
        assert!(!output.status.success() && !prefix.exists());
    };
    // Append a zero byte, which changes the archive's checksum but leaves it readable.
    fs::write(archive(&out), [fs::read(archive(&out)).unwrap(), vec![0]].concat()).unwrap();
    rejects("checksum verification failed");

    generate_key(directory.path());
    let signed = Command::new(scripts().join("sign.sh")).arg(&out).arg(directory.path().join("key")).status();
    assert!(signed.unwrap().success());
    rejects("signature verification failed");

    fs::remove_file(out.join("SHA256SUMS.minisig")).unwrap();
    rejects("cannot fetch SHA256SUMS.minisig");
}

#[test]
fn checksums_cover_every_artifact_and_detect_corruption() {
    let directory = tempfile::tempdir().unwrap();
    generate_key(directory.path());
    let out = pack(directory.path(), "release");
    let check = || Command::new("sha256sum").args(["-c", "SHA256SUMS"]).current_dir(&out).output().unwrap();
    assert!(check().status.success());
    // The checksums cover all files except SHA256SUMS and its signature.
    assert_eq!(String::from_utf8(check().stdout).unwrap().lines().count(), files(&out).len() - 2);
    fs::write(archive(&out), "damaged").unwrap();
    assert!(!check().status.success());
}

#[test]
fn packaging_is_reproducible() {
    let directory = tempfile::tempdir().unwrap();
    generate_key(directory.path());
    let (one, other) = (pack(directory.path(), "one"), pack(directory.path(), "other"));
    assert_eq!(files(&one), files(&other));
    for file in files(&one) {
        assert!(
            fs::read(one.join(&file)).unwrap() == fs::read(other.join(&file)).unwrap(),
            "{}",
            file.display()
        );
    }
}

#[test]
fn the_output_of_the_build_cannot_reach_the_signing_key() {
    let directory = tempfile::tempdir().unwrap();
    generate_key(directory.path());
    let out = pack(directory.path(), "release");
    let [build, key, ran] = ["release-build", "key", "ran"].map(|name| directory.path().join(name));
    let repack = || Command::new(scripts().join("pack.sh")).args([&build, &out, &key]).output().unwrap();
    for name in ["kontiki", "kontiki-store"] {
        fs::write(build.join(name), format!("#!/bin/sh\ntouch {ran:?}\necho {name} 0.1.0\n")).unwrap();
    }
    assert!(repack().status.success() && !ran.exists());

    fs::remove_file(build.join("licenses")).unwrap();
    std::os::unix::fs::symlink(&key, build.join("licenses")).unwrap();
    assert!(!repack().status.success());
}
