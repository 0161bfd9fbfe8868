//! A process with nothing but a test cluster, as a test has it. `kontiki-bench fixture --in-process` measures it.
//!
//! It prints the kubeconfig on one line and runs until it is killed.

use kontiki::testing::{Cluster, Error};

// The runtime of `#[tokio::test]`.
#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    let cluster = Cluster::builder().start().await?;
    println!("{}", cluster.kubeconfig().lines().map(str::trim).collect::<String>());
    cluster.run().await
}
