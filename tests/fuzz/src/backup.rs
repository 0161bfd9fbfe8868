//! Fuzz targets for the snapshots that a restore reads or a peer sends, and for the manifests in a backup
//! directory.

use std::sync::Arc;

use bytes::Bytes;
use store::engine::{Engine, memory::MemoryEngine};
use store::machine::Machine;

use crate::machine;

/// Returns seed inputs: snapshot files of a valid store.
pub fn image_seeds() -> Vec<Vec<u8>> {
    store::fuzzing::image_seeds(&state())
}

/// Parses the input as a backup manifest.
pub fn manifest(bytes: &[u8]) {
    let directory = tempfile::tempdir().expect("there is a place for temporary files");
    store::fuzzing::manifest(bytes, directory.path());
}

/// Imports the input as a storage engine checkpoint from a peer and opens it. Invalid input must return an
/// error.
pub fn engine_image(bytes: &[u8]) {
    let directory = tempfile::tempdir().expect("there is a place for temporary files");
    let image = directory.path().join("image");
    std::fs::create_dir(&image).expect("the place is empty");
    std::fs::write(image.join("content"), bytes).expect("there is space");
    let engine = MemoryEngine::new();
    if engine.restore(&image).is_err() {
        return;
    }
    let again = directory.path().join("again");
    engine.checkpoint(&again, b"").expect("what was taken in can be given");
    drop(Machine::open(Arc::new(engine)));
}

/// Returns a seed input: a storage engine checkpoint of a valid store.
pub fn engine_image_seeds() -> Vec<Vec<u8>> {
    let directory = tempfile::tempdir().expect("there is a place for temporary files");
    let image = directory.path().join("image");
    state().checkpoint(&image, b"").expect("the place is empty");
    vec![std::fs::read(image.join("content")).expect("it was written")]
}

fn state() -> MemoryEngine {
    let engine = MemoryEngine::new();
    let machine = Machine::open(Arc::new(engine.clone())).expect("an empty engine opens");
    let commands = crate::records::commands().into_iter();
    let commands: Vec<Bytes> = commands.map(|command| command.encode().expect("seeds are small")).collect();
    machine::apply(&machine, &commands, 1).expect("memory takes every record");
    engine
}
