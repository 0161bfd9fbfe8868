//! Computes digests for comparison with those that names, manifests and configurations contain.

use sha2::digest::DynDigest;
use sha2::{Sha256, Sha384, Sha512};

/// Computes the digest of a stream.
pub struct Hasher {
    algorithm: &'static str,
    state: Box<dyn DynDigest + Send>,
}

impl Hasher {
    /// Uses the algorithm that `digest` names, or else SHA-256.
    pub fn like(digest: &str) -> Self {
        match digest.split(':').next() {
            Some("sha384") => Self { algorithm: "sha384", state: Box::<Sha384>::default() },
            Some("sha512") => Self { algorithm: "sha512", state: Box::<Sha512>::default() },
            _ => Self { algorithm: "sha256", state: Box::<Sha256>::default() },
        }
    }

    /// Appends to the stream.
    pub fn update(&mut self, bytes: &[u8]) {
        self.state.update(bytes);
    }

    /// Returns the digest, as `algorithm:hex`.
    pub fn finish(self) -> String {
        let hex: Vec<String> = self.state.finalize().iter().map(|byte| format!("{byte:02x}")).collect();
        format!("{}:{}", self.algorithm, hex.concat())
    }
}

/// Whether `bytes` have this digest.
pub fn has_digest(bytes: &[u8], digest: &str) -> bool {
    let mut hasher = Hasher::like(digest);
    hasher.update(bytes);
    hasher.finish() == digest
}
