//! Image references, storage, imports and pulls.
//!
//! | module | responsibility |
//! |---|---|
//! | [`mod@reference`] | names: `busybox` is `docker.io/library/busybox:latest` |
//! | [`config`] | image metadata: manifest, index, configuration |
//! | `digest` | verifying content with SHA-256, SHA-384 or SHA-512 |
//! | [`store`] | on-disk storage: documents by digest, unpacked layers by chain ID, names |
//! | [`unpack`] | extracting a layer into an overlayfs directory, including whiteouts |
//! | `headers` | the metadata of an entry in a layer archive |
//! | [`implicit_directories`] | the owner and mode of directories that a layer does not list |
//! | [`archive`] | importing OCI archives and `docker save` files |
//! | [`imports`] | the order of imports and removals, and the image directories |
//! | [`admin`] | the requests of `kontiki image` |
//! | [`pull`] | pulling an image, and sharing downloads of missing layers |
//! | [`registries`] | `registries.yaml`: mirrors, credentials and certificates |
//! | `registry`, `tls` | the registry HTTP client |
//! | [`progress`] | pull progress |
//! | [`build`] | assembling an image from files, offline |

pub mod admin;
pub mod archive;
pub mod build;
pub mod config;
mod digest;
mod headers;
pub mod implicit_directories;
pub mod imports;
pub mod progress;
pub mod pull;
pub mod registries;
mod registry;
pub mod store;
mod tls;
pub mod unpack;

pub use cri_client::reference::{self, Reference};
pub use store::{Image, Store};
