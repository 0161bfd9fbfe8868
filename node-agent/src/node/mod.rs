//! The node itself: its Node object, its status, its Lease.
//!
//! | module | is |
//! |---|---|
//! | [`status`] | pure: what the Node says, from facts |
//! | [`register`] | creating the Node, writing its status |
//! | `cloud` | pure: what is left to the controller of a cloud |
//! | [`lease`] | the heartbeat |
//! | [`neighbors`] | probes of a few other nodes |
//! | [`shutdown`] | ending pods before the machine ends |

mod cloud;
pub mod lease;
pub mod neighbors;
pub mod register;
pub mod shutdown;
pub mod status;
