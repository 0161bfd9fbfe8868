//! Files that tell a member who it is and what it is to do. The first byte of an input picks the kind.

/// A file of settings, or of the identity, read as at a start.
pub fn run(input: &[u8]) {
    let Some((kind, text)) = input.split_first() else { return };
    let scratch = tempfile::tempdir().expect("a directory can be made");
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

/// One of each.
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
