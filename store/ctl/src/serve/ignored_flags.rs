//! etcd flags that have no effect in Kontiki.
//!
//! Most of them tune etcd internals and are ignored with a warning. Flags that affect user-visible
//! guarantees, such as `--unsafe-no-fsync`, prevent startup. A value that matches Kontiki's behavior is accepted
//! silently.

use clap::{Arg, ArgMatches, Command};
use store::Error;

use super::refuse;
use crate::go_flags::boolean;

/// How an unsupported flag is handled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Treatment {
    /// The member starts and logs a warning with the reason that the flag is ignored.
    Ignored(&'static str),
    /// The member refuses to start. The message gives the reason or an alternative.
    Refused(&'static str),
}

use Treatment::{Ignored, Refused};

/// A flag's name, the values that match Kontiki's behavior, and the handling of any other value.
type Row = (&'static str, &'static [&'static str], Treatment);

const OFF: &[&str] = &["false", ""];
const ON: &[&str] = &["true", ""];
const EITHER: &[&str] = &["true", "false", ""];
const ANY: &[&str] = &["", "*"];
const NONE: &[&str] = &[""];

const BOLT: Treatment = Ignored("there is no bolt file to tune");
const NO_DISCOVERY: Treatment = Refused("list the members with --initial-cluster");
const NO_TRACES: Treatment = Ignored("spans are not exported; see --log-level");
const NO_LOOPBACK: Treatment = Ignored("the gateway does not connect to the client port");

const ROWS: &[Row] = &[
    ("wal-dir", NONE, Refused("the log is kept under --data-dir")),
    ("initial-election-tick-advance", ON, Ignored("startup does not wait for an election timeout")),
    ("listen-client-http-urls", NONE, Refused("HTTP is served on --listen-client-urls")),
    ("max-snapshots", &["5", ""], Ignored("old snapshots are removed")),
    ("max-wals", &["5", ""], Ignored("old log segments are reused")),
    (
        "quota-backend-bytes",
        &["0", ""],
        Ignored("there is no quota: writes are refused while the disk is nearly full"),
    ),
    ("backend-bbolt-freelist-type", NONE, BOLT),
    ("backend-batch-interval", NONE, BOLT),
    ("backend-batch-limit", NONE, BOLT),
    ("grpc-keepalive-min-time", NONE, Ignored("client keepalive pings are not rate limited")),
    ("socket-reuse-port", OFF, Refused("only one process may listen on a port")),
    ("socket-reuse-address", EITHER, Ignored("addresses are reused")),
    ("raft-read-timeout", NONE, Ignored("peer connections use built-in timeouts")),
    ("raft-write-timeout", NONE, Ignored("peer connections use built-in timeouts")),
    ("discovery", NONE, NO_DISCOVERY),
    ("discovery-fallback", &["exit", "proxy", ""], NO_DISCOVERY),
    ("discovery-proxy", NONE, NO_DISCOVERY),
    ("discovery-srv", NONE, NO_DISCOVERY),
    ("discovery-srv-name", NONE, NO_DISCOVERY),
    ("discovery-endpoints", NONE, NO_DISCOVERY),
    ("discovery-token", NONE, NO_DISCOVERY),
    ("strict-reconfig-check", ON, Ignored("membership changes are always checked for quorum loss")),
    ("pre-vote", ON, Ignored("pre-vote is always enabled")),
    ("enable-v2", OFF, Refused("there is no v2 API")),
    ("v2-deprecation", NONE, Ignored("there is no v2 API")),
    ("proxy", &["off", ""], Refused("there is no v2 API")),
    ("client-cert-file", NONE, NO_LOOPBACK),
    ("client-key-file", NONE, NO_LOOPBACK),
    ("self-signed-cert-validity", &["1", ""], Ignored("self-signed certificates do not expire")),
    ("cors", ANY, Refused("cross-origin requests are never allowed")),
    ("host-whitelist", ANY, Refused("host names are not checked")),
    ("enable-pprof", OFF, Ignored("Go profiling is not available")),
    ("metrics", &["basic", "extensive", ""], Ignored("all metrics are always exported")),
    ("logger", &["zap", ""], Ignored("the logger is not configurable")),
    ("log-outputs", &["default", "stderr", "/dev/stderr", ""], Ignored("the log goes to standard error")),
    ("enable-log-rotation", OFF, Ignored("the log goes to standard error")),
    ("log-rotation-config-json", NONE, Ignored("the log goes to standard error")),
    ("experimental-enable-distributed-tracing", OFF, NO_TRACES),
    ("experimental-distributed-tracing-address", NONE, NO_TRACES),
    ("experimental-distributed-tracing-service-name", NONE, NO_TRACES),
    ("experimental-distributed-tracing-instance-id", NONE, NO_TRACES),
    ("experimental-distributed-tracing-sampling-rate", NONE, NO_TRACES),
    ("feature-gates", NONE, Ignored("there are no feature gates")),
    (
        "experimental-initial-corrupt-check",
        EITHER,
        Ignored("member hashes are compared after startup, and all reads are verified"),
    ),
    (
        "experimental-compact-hash-check-enabled",
        EITHER,
        Ignored("member hashes are compared periodically; see --corrupt-check-time"),
    ),
    ("experimental-compact-hash-check-time", NONE, Ignored("see --corrupt-check-time")),
    ("experimental-enable-lease-checkpoint", EITHER, Ignored("lease TTLs restart after a leader change")),
    (
        "experimental-enable-lease-checkpoint-persist",
        EITHER,
        Ignored("lease TTLs restart after a leader change"),
    ),
    ("experimental-compaction-batch-limit", NONE, BOLT),
    ("experimental-compaction-sleep-interval", NONE, BOLT),
    (
        "experimental-peer-skip-client-san-verification",
        EITHER,
        Ignored("peer addresses are not checked against client certificate SANs"),
    ),
    ("experimental-downgrade-check-time", NONE, Ignored("there are no downgrades")),
    ("experimental-memory-mlock", OFF, Ignored("memory does not grow with the data")),
    ("experimental-txn-mode-write-with-shared-buffer", EITHER, BOLT),
    ("experimental-bootstrap-defrag-threshold-megabytes", &["0", ""], BOLT),
    ("experimental-stop-grpc-service-on-defrag", EITHER, BOLT),
    ("experimental-max-learners", NONE, Ignored("learners are not limited")),
    ("experimental-snapshot-catchup-entries", NONE, Ignored("the log retains the entries that members need")),
    ("force-new-cluster", OFF, Refused("restore a backup: kontiki store snapshot restore")),
    ("unsafe-no-fsync", OFF, Refused("acknowledged writes are always synced to disk")),
];

/// A flag's names. etcd also accepts its experimental flags without the prefix.
fn names(row: &Row) -> impl Iterator<Item = &'static str> + use<> {
    row.0.strip_prefix("experimental-").into_iter().chain([row.0])
}

/// The environment variable for a flag.
fn variable(name: &str) -> String {
    format!("ETCD_{}", name.replace('-', "_").to_uppercase())
}

/// The unsupported flags that were set on the command line, in the environment or in the configuration file.
#[derive(Clone, Debug, Default)]
pub struct IgnoredFlags {
    given: Vec<(&'static str, String)>,
    /// Configuration file keys that match no flag.
    pub unknown_keys: Vec<String>,
}

impl IgnoredFlags {
    /// Returns a warning for each flag that is ignored, or an error if one is refused.
    pub fn check(&self) -> Result<Vec<String>, Error> {
        let unknown = self.unknown_keys.iter().map(|key| format!("{key} is ignored: there is no such key"));
        let mut warnings: Vec<_> = unknown.collect();
        for (name, value) in &self.given {
            let Some((_, harmless, treatment)) = ROWS.iter().find(|row| names(row).any(|it| it == *name))
            else {
                continue;
            };
            let as_boolean = boolean(value).map(|is_on| if is_on { "true" } else { "false" });
            if harmless.contains(&value.as_str()) || as_boolean.is_ok_and(|value| harmless.contains(&value)) {
                continue;
            }
            match treatment {
                Ignored(why) => warnings.push(format!("--{name} is ignored: {why}")),
                Refused(instead) => return Err(refuse(name, &format!("not supported: {instead}"))),
            }
        }
        Ok(warnings)
    }
}

impl clap::FromArgMatches for IgnoredFlags {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let given = ROWS.iter().flat_map(names).filter_map(|name| {
            let value = matches.try_get_one::<String>(name).ok().flatten().cloned();
            Some((name, value.or_else(|| std::env::var(variable(name)).ok())?))
        });
        Ok(Self { given: given.collect(), unknown_keys: Vec::new() })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

impl clap::Args for IgnoredFlags {
    fn augment_args(command: Command) -> Command {
        ROWS.iter().flat_map(names).fold(command, |command, name| {
            let arg = Arg::new(name).long(name).hide(true).num_args(0..=1).default_missing_value("true");
            command.arg(arg.allow_negative_numbers(true))
        })
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}
