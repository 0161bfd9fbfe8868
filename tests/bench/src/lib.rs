//! Benchmarks that make every published Kontiki measurement reproducible.
//!
//! A slow result never makes a benchmark fail. Each benchmark starts real processes in its own directory,
//! prints the environment and a result table, and cleans up. Every wait has a timeout in [`limits`], and each
//! run has an overall deadline.
//!
//! ```text
//!                    start  pod  failover  api  store        one module each; also fixture, scheduler, net, overhead and scale
//!                      |     |      |       |     |
//!   cluster  (kontiki up / down / status)   |   store::members (kontiki store, etcd)
//!                    |     |      |   servers (kontiki server; upstream's components on etcd)
//!                      \     |      |       |     |
//!                       wire: one lean HTTP/2 client; grpc: frames on top of it
//!                       load: closed-loop clients      samples, figures, table: output
//! ```
//!
//! [`report`] runs several of them and generates the book's performance page.
//!
//! All benchmarks follow these rules:
//!
//! 1. The primary metric is server CPU time per operation ([`process::cpu`]). Throughput is also printed, but
//!    depends on the load generator.
//! 2. If there are two cores and `taskset`, the single-threaded load generator runs on core 1 and the servers
//!    on core 0.
//! 3. A peer (the implementation that Kontiki is compared with) gets the same requests from the same
//!    generator, in alternating rounds. A missing peer is reported.
//! 4. Results from a busy machine are flagged ([`machine`]).

pub mod api;
pub mod cluster;
pub mod console;
pub mod failover;
pub mod figures;
pub mod fixture;
pub mod grpc;
pub mod idle;
pub mod limits;
pub mod load;
pub mod machine;
pub mod net;
pub mod node;
pub mod overhead;
pub mod pod;
pub mod process;
mod real_pods;
pub mod report;
pub mod results;
pub mod samples;
pub mod scale;
pub mod scheduler;
mod servers;
pub mod start;
pub mod store;
pub mod table;
pub mod watch;
pub mod wire;
