//! Images: what they are called, where they are kept, how they get here.
//!
//! | module | what it knows |
//! |---|---|
//! | [`mod@reference`] | names: `busybox` is `docker.io/library/busybox:latest` |
//! | [`config`] | the documents of an image: manifest, index, configuration |
//! | [`store`] | the directory: documents by digest, unpacked layers by chain, names |
//! | [`unpack`] | a layer archive becomes an overlay directory, whiteouts and all |
//! | [`implicit`] | the owner and mode of directories that a layer does not list |
//! | [`archive`] | importing OCI archives and `docker save` files |
//! | [`pull`] | fetching an image: which layers are missing, and who downloads them |
//! | [`registries`] | `registries.yaml`: mirrors, credentials and certificates |
//! | `registry`, `tls` | the requests to one registry |
//! | [`progress`] | how far that is |
//! | [`build`] | assembling an image from files, offline |

pub mod archive;
pub mod build;
pub mod config;
pub mod implicit;
pub mod progress;
pub mod pull;
pub mod registries;
mod registry;
pub mod store;
mod tls;
pub mod unpack;

pub use cri_client::reference::{self, Reference};
pub use store::{Image, Store};
