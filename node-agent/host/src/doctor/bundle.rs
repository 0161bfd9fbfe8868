//! The support bundle that `kontiki doctor --bundle` writes.
//!
//! The bundle contains only the items listed here. It excludes data directory files, environment variables,
//! command lines, and all API objects except a summary of the Nodes. Because logs can contain anything, this
//! machine's credentials and strings that look like credentials are redacted from every file.

use std::{fs, io, path::Path};

use flate2::{Compression, write::GzEncoder};
use kontiki::{FileError, store::clock::now_unix_ms};
use operations::files::failed;
use regex::Regex;
use serde_json::Value;

use super::{Report, Subject, network, probe};
use crate::config::Config;

/// The file names in the bundle, and the commands whose output they contain.
const COMMANDS: [(&str, &[&str]); 10] = [
    ("journal.txt", &["journalctl", "--no-pager", "--unit=kontiki", "--lines=5000", "--output=short-iso"]),
    (
        "unit.txt",
        &[
            "systemctl",
            "show",
            "--property=ActiveState,SubState,UnitFileState,NRestarts,StatusText",
            "kontiki",
        ],
    ),
    ("uname.txt", &["uname", "-a"]),
    ("os-release.txt", &["cat", "/etc/os-release"]),
    ("memory.txt", &["cat", "/proc/loadavg", "/proc/meminfo"]),
    ("disks.txt", &["df", "--local", "--print-type", "--human-readable", "--exclude-type=overlay"]),
    ("addresses.txt", &["ip", "-details", "address"]),
    ("routes.txt", &["ip", "route", "show", "table", "all"]),
    ("listeners.txt", &["ss", "-tulnp"]),
    ("nftables.txt", &["nft", "--terse", "list", "ruleset"]),
];

/// Patterns that match likely credentials. The first capture group, if any, is not redacted.
const PATTERNS: [&str; 7] = [
    r"(?s)-----BEGIN [A-Z ]*PRIVATE KEY-----.*?(?:-----END [A-Z ]*-----|\z)",
    r#"(?i)((?:token|password|passwd|secret|credentials?|authorization|auth|key|key_id)\\?"?[ \t]*[:=][ \t]*).+"#,
    r"(?i)((?:bearer|--token) +)\S+",
    // The user and password in a URL.
    r#"[^\s"=]*:[^\s"]*@"#,
    // A JSON web token.
    r"eyJ[A-Za-z0-9_.-]{10,}",
    // A bootstrap token.
    r"[a-z0-9]{6}\.[a-z0-9]{16}",
    // Hex or base64 keys. This pattern also matches container IDs.
    r"[A-Za-z0-9+]{32,}",
];
const REDACTED: &str = "[redacted]";
/// Minimum length of a secret to redact. A shorter value would match many ordinary words.
const SECRET_BYTES_MIN: usize = 4;

/// Writes the bundle as a `.tar.gz` that only its owner can read. Blocks the calling thread.
pub fn write_bundle(report: &Report, file: &Path) -> Result<(), FileError> {
    let Subject { config, status, node, .. } = &*report.subject;
    let status = status.get().and_then(|status| status.as_ref().ok());
    let mut texts = vec![
        ("doctor.txt", format!("kontiki {}\n{report:#}", env!("CARGO_PKG_VERSION"))),
        ("status.json", serde_json::to_string_pretty(&status).unwrap_or_default()),
        ("config.yaml", config.to_yaml()),
    ];
    texts.extend(probe::each(&COMMANDS, |&(name, command)| {
        (name, probe::run(command).unwrap_or_else(|why| client::error::chain(&why)))
    }));
    let registries = node.as_ref().and_then(network::registries_file);
    let archive = pack(&texts, secrets(config, registries.as_deref())).map_err(failed("pack", file))?;
    operations::files::export_private(file, &archive)
}

/// Returns the credentials configured on this machine.
fn secrets(config: &Config, registries: Option<&Path>) -> Vec<String> {
    let read = |file: &Path| fs::read_to_string(file).unwrap_or_default();
    let mut secrets: Vec<String> = config.text("token").into_iter().collect();
    if let Some(file) = config.text("backup-s3-credentials-file") {
        secrets.extend(
            read(Path::new(&file)).lines().filter_map(|line| Some(line.split_once('=')?.1.trim().to_owned())),
        );
    }
    let registries =
        registries.and_then(|file| api::yaml::from_str::<Value>(&read(file)).ok()).unwrap_or_default();
    for registry in registries["configs"].as_object().into_iter().flat_map(|configs| configs.values()) {
        let auth = ["password", "auth", "identity_token"].map(|field| registry["auth"][field].as_str());
        secrets.extend(auth.into_iter().flatten().map(str::to_owned));
    }
    secrets
}

fn pack(texts: &[(&str, String)], mut secrets: Vec<String>) -> io::Result<Vec<u8>> {
    let patterns = PATTERNS.map(|pattern| Regex::new(pattern).expect("the patterns are valid"));
    secrets.retain(|secret| secret.len() >= SECRET_BYTES_MIN);
    // Longest first, because one secret may be a substring of another.
    secrets.sort_by_key(|secret| std::cmp::Reverse(secret.len()));
    let replacement = format!("${{1}}{REDACTED}");
    let mut archive = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::default()));
    for (name, text) in texts {
        let mut text = format!("{}\n", text.trim_end());
        for secret in &secrets {
            text = text.replace(secret.as_str(), REDACTED);
        }
        for pattern in &patterns {
            text = pattern.replace_all(&text, replacement.as_str()).into_owned();
        }
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o600);
        header.set_mtime(now_unix_ms() / 1000);
        archive.append_data(&mut header, format!("kontiki-bundle/{name}"), text.as_bytes())?;
    }
    archive.into_inner()?.finish()
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use super::*;

    #[test]
    fn no_credential_reaches_the_archive_and_the_rest_does() {
        let dir = tempfile::tempdir().unwrap();
        let (s3, registries) = (dir.path().join("s3"), dir.path().join("registries.yaml"));
        fs::write(&s3, "[default]\naws_access_key_id = hush-id\naws_secret_access_key = hush/s3=\n").unwrap();
        fs::write(&registries, "configs:\n  mirror:\n    auth: {username: node, password: hush-pull}\n")
            .unwrap();
        let mut config = Config::default();
        config.set("name", "first-server");
        config.set("token", "hush-join");
        config.set("https-proxy", "http://user:p@ss/hush@proxy.example:3128");
        config.set("backup-s3-credentials-file", s3.to_str().unwrap());
        let journal = [
            "refused hush-join, hush-id, hush/s3= and hush-pull today",
            "-----BEGIN EC PRIVATE KEY-----\nhush\n-----END EC PRIVATE KEY-----",
            r#"body="{\"password\":\"two hush\"}""#,
            "DB_PASSWORD=hush",
            "AWS_SECRET_ACCESS_KEY=hush",
            "sent Bearer hush",
            "ran install --token hush",
            "saw eyJhbGciOi.eyJhush.hush and abhush.0123456789abhush",
            "saw 0123456789abcdef0123456789abcdefhush",
            "the node n1 at 192.0.2.1:6443 is ready",
            "-----BEGIN PRIVATE KEY-----\nhush, cut off",
        ];
        let texts = [("config.yaml", config.to_yaml()), ("journal.txt", journal.join("\n"))];
        let archive = pack(&texts, secrets(&config, Some(&registries))).unwrap();
        let mut unpacked = Vec::new();
        flate2::read::GzDecoder::new(archive.as_slice()).read_to_end(&mut unpacked).unwrap();
        let unpacked = String::from_utf8_lossy(&unpacked).replace('\0', "");
        assert!(!unpacked.contains("hush"), "{unpacked}");
        for kept in
            ["name: first-server", "proxy.example:3128", "today", "the node n1 at 192.0.2.1:6443 is ready"]
        {
            assert!(unpacked.contains(kept), "{kept} is not in {unpacked}");
        }
    }
}
