//! Reads an etcd configuration file (`--config-file`). Its keys are flag names, and the TLS flags are in two
//! nested sections.

use std::path::Path;

use clap::{CommandFactory, FromArgMatches};
use serde_json::Value;
use serde_saphyr::options::DuplicateKeyPolicy;
use store::Error;

use super::{Flags, advertised_address, refuse, urls};
use crate::go_flags::without_empty_variables;

/// The TLS sections and the flag prefix for their fields.
const TLS_TABLES: [(&str, &str); 2] =
    [("client-transport-security", ""), ("peer-transport-security", "peer-")];

/// Duration flags. In a configuration file, a numeric value means nanoseconds, as in Go.
const DURATIONS: [&str; 6] = [
    "corrupt-check-time",
    "grpc-keepalive-interval",
    "grpc-keepalive-timeout",
    "warning-apply-duration",
    "warning-unary-request-duration",
    "watch-progress-notify-interval",
];

/// TLS fields whose flag has a different name, as (section, field, flag).
const RENAMED: [(&str, &str, &str); 5] = [
    ("client-transport-security", "allowed-cn", "client-cert-allowed-cn"),
    ("client-transport-security", "crl-file", "client-crl-file"),
    ("client-transport-security", "allowed-hostname", "client-cert-allowed-hostname"),
    ("peer-transport-security", "allowed-cn", "peer-cert-allowed-cn"),
    ("peer-transport-security", "allowed-hostname", "peer-cert-allowed-hostname"),
];

#[derive(clap::Parser)]
#[command(no_binary_name = true)]
struct Arguments {
    #[command(flatten)]
    flags: Flags,
}

/// Reads the flags in a file.
pub fn read(path: &Path) -> Result<Flags, Error> {
    let wrong = |detail: String| refuse("config-file", &format!("{}: {detail}", path.display()));
    let text = std::fs::read_to_string(path).map_err(|error| wrong(error.to_string()))?;
    let Content { arguments, unknown_keys } = arguments(&text).map_err(wrong)?;
    let parsed = without_empty_variables(Arguments::command())
        .args_override_self(true)
        .try_get_matches_from(arguments)
        .and_then(|matches| Arguments::from_arg_matches(&matches));
    // Keep only the first line of clap's error. The rest is usage text.
    let first_line = |error: clap::Error| error.to_string().lines().next().unwrap_or_default().to_owned();
    let mut flags = parsed.map_err(|error| wrong(first_line(error)))?.flags;
    flags.ignored.unknown_keys = unknown_keys;
    // Clear the path, which may be set from the environment, so that the file is not read again.
    flags.config_file = None;
    if flags.advertise_client_urls.is_empty() {
        // As in etcd, a wildcard listen URL without an advertise URL is an error on the command line but not
        // in a file.
        flags.advertise_client_urls = flags
            .listen_client_urls
            .iter()
            .map(|url| advertised_address::advertised(&urls::normalize(url)))
            .collect();
    }
    Ok(flags)
}

/// The parsed contents of a configuration file.
#[derive(Debug, Default)]
struct Content {
    arguments: Vec<String>,
    /// Keys that match no flag. They may be misspelled or belong to another etcd version.
    unknown_keys: Vec<String>,
}

/// Converts a configuration file to command-line arguments.
fn arguments(text: &str) -> Result<Content, String> {
    let options = serde_saphyr::options! { duplicate_keys: DuplicateKeyPolicy::LastWins };
    let file: Value =
        serde_saphyr::from_str_with_options(text, options).map_err(|error| error.to_string())?;
    if file.is_null() {
        return Ok(Content::default());
    }
    let Value::Object(file) = file else { return Err("expected a YAML mapping of flags".to_owned()) };
    let command = <Arguments as clap::CommandFactory>::command();
    let (mut arguments, mut from_tables, mut unknown_keys) = (Vec::new(), Vec::new(), Vec::new());
    for (key, value) in file {
        // Go ignores the case of keys.
        let key = key.to_ascii_lowercase();
        let Some((group, prefix)) = TLS_TABLES.iter().find(|(group, _)| *group == key) else {
            match key.as_str() {
                "config-file" => return Err("config-file cannot be nested".to_owned()),
                // Discovery must be refused. Otherwise, each member would bootstrap its own cluster.
                "discovery-config" => arguments.extend(argument("discovery-token", value["token"].clone())?),
                _ if is_flag(&command, &key) => arguments.extend(argument(&key, value)?),
                _ => unknown_keys.push(key),
            }
            continue;
        };
        let fields = match value {
            Value::Object(fields) => fields,
            Value::Null => continue,
            Value::Bool(_) | Value::Number(_) | Value::String(_) | Value::Array(_) => {
                return Err(format!("{group} is not a table"));
            }
        };
        for (field, value) in fields {
            let field = field.to_ascii_lowercase();
            // The addresses of clients are never compared with their certificates.
            if prefix.is_empty() && field == "skip-client-san-verification" {
                continue;
            }
            let renamed = RENAMED.iter().find(|(of, from, _)| of == group && *from == field);
            let flag = renamed.map_or_else(|| format!("{prefix}{field}"), |(_, _, flag)| (*flag).to_owned());
            // Convert unknown TLS fields to flags too, so that parsing fails. Ignoring a misspelled access
            // restriction would be unsafe.
            from_tables.extend(argument(&flag, value)?);
        }
    }
    // The last value wins. etcd reads the TLS flags only from their sections.
    arguments.append(&mut from_tables);
    Ok(Content { arguments, unknown_keys })
}

fn is_flag(command: &clap::Command, name: &str) -> bool {
    command.get_arguments().any(|flag| {
        let aliases = flag.get_all_aliases().unwrap_or_default();
        flag.get_long() == Some(name) || aliases.contains(&name)
    })
}

fn argument(flag: &str, value: Value) -> Result<Option<String>, String> {
    let text = |value: Value| match value {
        Value::String(text) => Ok(text),
        Value::Bool(is) => Ok(is.to_string()),
        Value::Number(number) => {
            let unit = if DURATIONS.contains(&flag.trim_start_matches("experimental-")) { "ns" } else { "" };
            // Helm writes large integers as in `1.048576e+07`. An `f64` prints them without a fraction.
            Ok(match number.as_f64().filter(|_| number.is_f64()) {
                Some(float) => format!("{float}{unit}"),
                None => format!("{number}{unit}"),
            })
        }
        Value::Null | Value::Array(_) | Value::Object(_) => Err(format!("{flag} has an invalid value")),
    };
    let value = match value {
        Value::Null => return Ok(None),
        Value::Array(values) => values.into_iter().map(text).collect::<Result<Vec<_>, _>>()?.join(","),
        one => text(one)?,
    };
    // Treat empty values as unset. etcd's sample file lists all keys, mostly empty. An empty token
    // type is the exception, because it disables password logins.
    Ok((!value.is_empty() || flag == "auth-token").then(|| format!("--{flag}={value}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The keys and values of the sample configuration in etcd 3.6.
    const SAMPLE: &str = "\
name: 'default'
data-dir:
wal-dir:
snapshot-count: 10000
heartbeat-interval: 100
election-timeout: 1000
quota-backend-bytes: 0
listen-peer-urls: http://localhost:2380
listen-client-urls: http://localhost:2379
max-snapshots: 5
max-wals: 5
cors:
initial-advertise-peer-urls: http://localhost:2380
advertise-client-urls: http://localhost:2379
discovery:
discovery-fallback: 'proxy'
discovery-proxy:
discovery-srv:
initial-cluster:
initial-cluster-token: 'etcd-cluster'
initial-cluster-state: 'new'
strict-reconfig-check: false
enable-pprof: true
proxy: 'off'
proxy-failure-wait: 5000
proxy-refresh-interval: 30000
proxy-dial-timeout: 1000
proxy-write-timeout: 5000
proxy-read-timeout: 0
client-transport-security: {cert-file: , key-file: , client-cert-auth: false, trusted-ca-file: , auto-tls: false}
peer-transport-security:
  cert-file:
  key-file:
  client-cert-auth: false
  trusted-ca-file:
  auto-tls: false
  allowed-cn:
  allowed-hostname:
self-signed-cert-validity: 1
log-level: debug
logger: zap
log-outputs: [stderr]
force-new-cluster: false
auto-compaction-mode: periodic
auto-compaction-retention: '1'
cipher-suites: [TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256, TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384]
tls-min-version: 'TLS1.2'
tls-max-version: 'TLS1.3'
";

    fn written(text: &str) -> Result<Flags, Error> {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("etcd.conf.yml");
        std::fs::write(&path, text).unwrap();
        read(&path)
    }

    #[test]
    fn an_etcd_config_file_is_parsed() {
        let flags = written(
            "# as in etcd's sample\n\
             name: 'b'\n\
             data-dir: /var/lib/b\n\
             wal-dir:\n\
             heartbeat-interval: 50\n\
             listen-peer-urls: http://127.0.0.1:2480\n\
             listen-client-urls: http://127.0.0.1:2479,http://127.0.0.1:2478\n\
             initial-cluster: a=http://127.0.0.1:2380,b=http://127.0.0.1:2480\n\
             strict-reconfig-check: false\n\
             enable-grpc-gateway: false\n\
             warning-apply-duration: 250ms\n\
             log-outputs: [stderr]\n\
             client-transport-security:\n  client-cert-auth: false\n  cert-file:\n",
        )
        .unwrap();
        assert_eq!(
            (flags.name.as_str(), flags.heartbeat_interval, flags.enable_grpc_gateway),
            ("b", 50, false)
        );
        assert_eq!((flags.listen_client_urls.len(), flags.initial_cluster.len()), (2, 2));
        let warnings = flags.ignored.check().unwrap();
        assert_eq!(
            warnings,
            ["--strict-reconfig-check is ignored: membership changes are always checked for quorum loss"]
        );
        assert_eq!(flags.options().unwrap().warning_apply_duration_ms, 250);
    }

    #[test]
    fn etcds_sample_file_is_accepted() {
        let flags = written(SAMPLE).unwrap();
        let options = flags.options().unwrap();
        options.validate().unwrap();
        assert_eq!((options.tls_versions.cipher_suites.len(), options.history_window_s), (2, 3600));
        let warnings = flags.ignored.check().unwrap();
        let retired = |warning: &&String| warning.starts_with("proxy-") && warning.contains("no such key");
        assert_eq!(warnings.iter().filter(retired).count(), 5, "{warnings:?}");
        assert_eq!(warnings.len(), 7, "{warnings:?}");
    }

    #[test]
    fn durations_use_the_go_numeric_format() {
        let flags = written("warning-apply-duration: 250000000\ngrpc-keepalive-interval: 0").unwrap();
        let options = flags.options().unwrap();
        assert_eq!((options.warning_apply_duration_ms, options.keepalive_interval_ms), (250, 0));
    }

    #[test]
    fn wildcard_addresses_are_not_advertised_to_clients() {
        let options = written("listen-client-urls: http://0.0.0.0:2379").unwrap().options().unwrap();
        let [url] = options.client_urls.as_slice() else { panic!("{:?}", options.client_urls) };
        assert!(advertised_address::is_advertisable(url) && url.ends_with(":2379"), "{url}");
    }

    #[test]
    fn groups_stand_for_flags() {
        let text = "client-transport-security: {cert-file: c, crl-file: r, client-cert-auth: true}\n\
                    peer-transport-security: {trusted-ca-file: t, allowed-cn: x}";
        let mut found = arguments(text).unwrap().arguments;
        found.sort();
        let expected = [
            "--cert-file=c",
            "--client-cert-auth=true",
            "--client-crl-file=r",
            "--peer-cert-allowed-cn=x",
            "--peer-trusted-ca-file=t",
        ];
        assert_eq!(found, expected);
    }

    #[test]
    fn invalid_files_report_the_problem() {
        for (text, expected) in [
            ("name: [", "etcd.conf.yml"),
            ("client-transport-security: {client-cert-auht: true}", "--client-cert-auht"),
            ("heartbeat-interval: soon", "heartbeat-interval"),
            ("- name", "expected a YAML mapping"),
            ("config-file: other", "cannot be nested"),
            ("name: {a: b}", "has an invalid value"),
        ] {
            let error = written(text).unwrap_err().to_string();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }

    #[test]
    fn access_restrictions_are_read() {
        let text = "auth-token: ''\nclient-transport-security: {trusted-ca-file: t, allowed-cn: [a, b]}";
        let flags = written(text).unwrap();
        assert_eq!(flags.client_cert_allowed_cn, ["a", "b"]);
        assert_eq!(flags.options().unwrap().auth_token, store::TokenKind::Disabled);
    }

    #[test]
    fn files_that_etcd_accepts_are_accepted() {
        let skips = "client-transport-security: {skip-client-san-verification: true}\n\
                     peer-transport-security: {skip-client-san-verification: true}";
        for (text, name) in [
            ("", "default"),
            ("Name: a", "a"),
            ("# name: a\n", "default"),
            ("name: a\nname: b", "b"),
            (skips, "default"),
        ] {
            assert_eq!(written(text).unwrap().name, name, "{text}");
        }
    }

    #[test]
    fn integers_may_have_an_exponent() {
        assert_eq!(written("max-request-bytes: 4.194304e+06").unwrap().max_request_bytes, 4 << 20);
    }

    #[test]
    fn a_tls_section_overrides_the_top_level() {
        let flags = written("client-transport-security: {Trusted-CA-File: a}\ntrusted-ca-file: b").unwrap();
        assert_eq!(flags.trusted_ca_file.unwrap(), Path::new("a"));
    }

    #[test]
    fn discovery_is_refused() {
        let flags = written("discovery-config: {token: t, client: {endpoints: ['http://d:2379']}}").unwrap();
        assert!(flags.ignored.check().is_err());
        written("discovery-config: {token: ''}").unwrap().ignored.check().unwrap();
    }
}
