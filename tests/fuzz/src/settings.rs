//! A member's configuration and identity files. The first input byte selects the file.

/// Loads the input as a configuration or identity file, as at startup.
pub fn run(input: &[u8]) {
    let Some((kind, text)) = input.split_first() else { return };
    let scratch = tempfile::tempdir().expect("the temporary directory is writable");
    let write = |name: &str| {
        let path = scratch.path().join(name);
        std::fs::write(&path, text).expect("there is space");
        path
    };
    if kind % 2 == 0 {
        let _refused = store_ctl::serve::Flags::from_file(&write("etcd.conf.yml"));
        return;
    }
    write("member.json");
    let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime can be built");
    runtime.block_on(store::fuzzing::identity(scratch.path()));
}

/// Returns a valid file of each kind.
pub fn seeds() -> Vec<Vec<u8>> {
    let flags = "\
name: a
data-dir: /d
snapshot-count: 10000
initial-cluster: a=http://h:1,b=http://i:1
listen-client-urls: http://h:2,http://h:3
client-transport-security:
  cert-file: c
  client-cert-auth: true
log-outputs: [stderr]
";
    let identity = r#"{"format": 3, "id": 1, "cluster_id": 2, "cluster_token": "kontiki"}"#;
    vec![[&[0], flags.as_bytes()].concat(), [&[1], identity.as_bytes()].concat()]
}
