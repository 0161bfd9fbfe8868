//! Classifies every configuration key as cluster-wide or local.

/// Which machines share a setting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// Each machine has its own value.
    Local,
    /// Chosen when the cluster is created. Joining machines read it from `cluster-info`.
    Fixed,
    /// Shared by the servers.
    Servers,
    /// Shared by the servers and the nodes. Every node can read it, so it must not be a secret.
    Machines,
    /// The servers share the path, and each needs an identical copy of the file.
    File,
    /// The servers share the path, and each may have its own credentials in the file.
    Credentials,
    /// The servers share a location to write to.
    Output,
}

/// All keys that correspond to a flag of `kontiki server` or `kontiki agent`.
#[rustfmt::skip]
const TABLE: &[(Scope, &[&str])] = &[
    (Scope::Fixed, &["cluster-cidr", "service-cidr"]),
    (Scope::Machines, &["cloud-provider", "disable", "pod-encryption"]),
    (Scope::Servers, &[
        "audit-log-maxage", "audit-log-maxbackup", "audit-log-maxsize",
        "authentication-token-webhook-version", "backup-interval", "backup-retention", "backup-s3-endpoint",
        "backup-s3-region", "concurrency-limit", "console-address", "console-oidc-client-id",
        "console-oidc-scopes", "controllers", "enable-admission-plugins", "history-retention",
        "history-size-mb", "history-window", "prometheus", "requestheader-allowed-names",
        "service-account-issuer", "tls-san", "upgrade-delay", "virtual-ip",
    ]),
    (Scope::File, &[
        "audit-policy-file", "authentication-config", "authorization-config", "backup-s3-ca-file", "config",
        "console-oidc-client-secret-file", "encryption-provider-config", "requestheader-client-ca-file",
        "scheduler-config", "token-auth-file",
    ]),
    (Scope::Credentials, &[
        "audit-webhook-config-file", "authentication-token-webhook-config-file", "backup-s3-credentials-file",
    ]),
    (Scope::Output, &["audit-log-path", "backup-location"]),
    (Scope::Local, &[
        // Identity, addresses and directories.
        "address", "advertise", "agent-data-dir", "agent-pki-dir", "agent-server", "console-listen",
        "data-dir", "join", "listen", "listen-etcd", "listen-peer", "manifests-dir", "name", "peer",
        "pki-dir", "provider-id", "secondary-address", "token",
        // Recovery must not depend on a working cluster.
        "no-plugins",
        // Properties of a node.
        "agent-config", "container-runtime-endpoint", "kube-reserved", "max-pods", "node-label", "node-taint",
        "pod-max-pids", "retained-logs-age", "retained-logs-size", "system-reserved",
        // These depend on the machine's network, and can contain passwords.
        "http-proxy", "https-proxy", "logs-ca", "logs-elasticsearch-headers", "logs-elasticsearch-url",
        "logs-otlp-headers", "logs-otlp-url", "no-proxy", "private-registry",
    ]),
];

impl Scope {
    /// Returns every classified key.
    pub fn all() -> impl Iterator<Item = (&'static str, Self)> {
        TABLE.iter().flat_map(|(scope, keys)| keys.iter().map(|key| (*key, *scope)))
    }

    /// Returns the scope of a key. Unknown keys are local, so the cluster cannot set them.
    pub fn of(key: &str) -> Self {
        Self::all().find(|(known, _)| *known == key).map_or(Self::Local, |(_, scope)| scope)
    }

    /// Whether the setting is part of the cluster's stored settings.
    pub fn is_stored(self) -> bool {
        !matches!(self, Self::Local | Self::Fixed)
    }
}
