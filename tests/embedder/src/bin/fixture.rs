//! A process that runs only a test cluster. `kontiki-bench fixture --in-process` measures it.
//!
//! The fixture prints the kubeconfig on one line and runs until it is killed.

use kontiki::testing::{Cluster, Error};

// Use the same runtime flavor as `#[tokio::test]`.
#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    let cluster = Cluster::builder().start().await?;
    println!("{}", cluster.kubeconfig().lines().map(str::trim).collect::<String>());
    cluster.run().await
}
