//! Tests against a driver on a real socket.

use std::{path::Path, sync::Arc};

use parking_lot::Mutex;
use proto::dra::{
    self as v1,
    dra_plugin_server::{DraPlugin, DraPluginServer},
};
use tonic::{Request, Response, Status, transport::Server};

use super::{
    Drivers, Error,
    claim::Claim,
    monitor,
    prepare::{prepare_claims, unprepare},
    registration::register,
};
use crate::{Options, sys::socket};

/// Records the claim UIDs of each `NodePrepareResources` call, and of each `NodeUnprepareResources` call.
#[derive(Clone, Default)]
struct Driver(Arc<Mutex<Vec<String>>>, Arc<Mutex<Vec<String>>>);

#[tonic::async_trait]
impl DraPlugin for Driver {
    async fn node_prepare_resources(
        &self,
        request: Request<v1::NodePrepareResourcesRequest>,
    ) -> Result<Response<v1::NodePrepareResourcesResponse>, Status> {
        let uids: Vec<String> = request.into_inner().claims.into_iter().map(|claim| claim.uid).collect();
        self.0.lock().push(uids.join(","));
        let claims = uids.into_iter().map(|uid| (uid, Default::default())).collect();
        Ok(Response::new(v1::NodePrepareResourcesResponse { claims }))
    }

    async fn node_unprepare_resources(
        &self,
        request: Request<v1::NodeUnprepareResourcesRequest>,
    ) -> Result<Response<v1::NodeUnprepareResourcesResponse>, Status> {
        let uids: Vec<String> = request.into_inner().claims.into_iter().map(|claim| claim.uid).collect();
        self.1.lock().push(uids.join(","));
        let claims = uids.into_iter().map(|uid| (uid, Default::default()));
        Ok(Response::new(v1::NodeUnprepareResourcesResponse { claims: claims.collect() }))
    }
}

fn add(drivers: &Drivers, socket: &Path) {
    register(drivers, "d", &["v1.DRAPlugin".to_owned()], socket, socket).unwrap();
}

fn start(dir: &Path) -> (Drivers, Driver) {
    let drivers = Drivers::load(&Options { root_dir: dir.to_owned(), ..Options::default() });
    let (driver, path) = (Driver::default(), dir.join("d.sock"));
    let server = Server::builder().add_service(DraPluginServer::new(driver.clone()));
    tokio::spawn(server.serve_with_incoming(socket::listen(&path).unwrap()));
    add(&drivers, &path);
    (drivers, driver)
}

fn claim(name: &str, uid: &str) -> Claim {
    Claim {
        namespace: "n".into(),
        name: name.into(),
        uid: uid.into(),
        drivers: [("d".to_owned(), None)].into(),
    }
}

#[tokio::test]
async fn claims_are_prepared_together_and_once() {
    let dir = tempfile::tempdir().unwrap();
    let (drivers, driver) = start(dir.path());
    prepare_claims(&drivers, "one", vec![claim("b", "2"), claim("a", "1"), claim("b", "2")]).await.unwrap();
    prepare_claims(&drivers, "two", vec![claim("a", "1")]).await.unwrap();
    assert_eq!(drivers.claims("two")[0].drivers["d"], Some(Vec::new()));
    let replaced = prepare_claims(&drivers, "three", vec![claim("b", "3")]).await;
    assert!(matches!(replaced, Err(Error::Replaced(..))) && !drivers.holds("three"));
    unprepare(&drivers, "one").await.unwrap();
    prepare_claims(&drivers, "three", vec![claim("a", "1"), claim("b", "2")]).await.unwrap();
    assert_eq!(*driver.0.lock(), ["1,2", "2"]);
    for uid in ["two", "three"] {
        unprepare(&drivers, uid).await.unwrap();
    }
    assert_eq!(*driver.1.lock(), ["2", "1,2"]);
}

#[tokio::test]
async fn a_killed_instance_is_not_called_while_another_one_runs() {
    let dir = tempfile::tempdir().unwrap();
    let (drivers, _driver) = start(dir.path());
    add(&drivers, &dir.path().join("killed.sock"));
    let mut changes = drivers.changes();
    let noticed = async { changes.wait_for(|all| !all[1].is_running).await.is_ok() };
    tokio::select! {
        () = monitor::follow_all(&drivers) => {}
        _ = noticed => {}
    }
    prepare_claims(&drivers, "one", vec![claim("a", "1")]).await.unwrap();
}
