//! A KMS v2 plugin client over a Unix socket. The registry decides which keys to wrap, and when.

use std::{collections::BTreeMap, path::PathBuf, sync::Arc};

use bytes::Bytes;
use hyper_util::rt::TokioIo;
use proto::kms::{self as wire, key_management_service_client::KeyManagementServiceClient};
use registry::encryption::{KeyService, KeyServiceError, KeyServiceStatus, WrappedKey};
use tokio::net::UnixStream;
use tonic::transport::{Channel, Endpoint};

/// A KMS client that connects on first use and reconnects after failures.
struct Client(KeyManagementServiceClient<Channel>);

/// Creates a lazily connecting client for an endpoint such as `unix:///run/kms.sock`. Fails if it is not a
/// `unix://` URL. Must be called within a Tokio runtime.
pub fn connect(endpoint: &str) -> Result<Arc<dyn KeyService>, KeyServiceError> {
    let path = endpoint.strip_prefix("unix://").filter(|path| !path.is_empty());
    let path =
        PathBuf::from(path.ok_or_else(|| KeyServiceError(format!("{endpoint:?} is not a Unix socket URL")))?);
    let connector = tower::service_fn(move |_| {
        let path = path.clone();
        async move { UnixStream::connect(path).await.map(TokioIo::new) }
    });
    let channel = Endpoint::from_static("http://localhost").connect_with_connector_lazy(connector);
    Ok(Arc::new(Client(KeyManagementServiceClient::new(channel))))
}

fn failed(status: tonic::Status) -> KeyServiceError {
    KeyServiceError(format!("{:?}: {}", status.code(), status.message()))
}

#[tonic::async_trait]
impl KeyService for Client {
    async fn status(&self) -> Result<KeyServiceStatus, KeyServiceError> {
        let response = self.0.clone().status(wire::StatusRequest {}).await.map_err(failed)?;
        let wire::StatusResponse { version, healthz, key_id } = response.into_inner();
        Ok(KeyServiceStatus { version, healthz, key_id })
    }

    async fn encrypt(&self, uid: &str, plain: &[u8]) -> Result<WrappedKey, KeyServiceError> {
        let request = wire::EncryptRequest { plaintext: Bytes::copy_from_slice(plain), uid: uid.to_owned() };
        let response = self.0.clone().encrypt(request).await.map_err(failed)?;
        let wire::EncryptResponse { ciphertext, key_id, annotations } = response.into_inner();
        Ok(WrappedKey {
            key_id,
            ciphertext,
            annotations: annotations.into_iter().collect::<BTreeMap<_, _>>(),
        })
    }

    async fn decrypt(&self, uid: &str, wrapped: &WrappedKey) -> Result<Vec<u8>, KeyServiceError> {
        let request = wire::DecryptRequest {
            ciphertext: wrapped.ciphertext.clone(),
            uid: uid.to_owned(),
            key_id: wrapped.key_id.clone(),
            annotations: wrapped.annotations.clone().into_iter().collect(),
        };
        Ok(self.0.clone().decrypt(request).await.map_err(failed)?.into_inner().plaintext.to_vec())
    }
}

#[cfg(test)]
mod tests {
    use proto::kms::key_management_service_server::{KeyManagementService, KeyManagementServiceServer};
    use tokio_stream::wrappers::UnixListenerStream;
    use tonic::{Request, Response, Status};

    use super::*;

    /// A fake KMS plugin that encrypts by reversing the bytes.
    struct Server;

    fn turned(bytes: &Bytes) -> Bytes {
        bytes.iter().rev().copied().collect()
    }

    #[tonic::async_trait]
    impl KeyManagementService for Server {
        async fn status(
            &self,
            _: Request<wire::StatusRequest>,
        ) -> Result<Response<wire::StatusResponse>, Status> {
            let (version, healthz, key_id) = ("v2".into(), "ok".into(), "k1".into());
            Ok(Response::new(wire::StatusResponse { version, healthz, key_id }))
        }

        async fn encrypt(
            &self,
            request: Request<wire::EncryptRequest>,
        ) -> Result<Response<wire::EncryptResponse>, Status> {
            let request = request.into_inner();
            let annotations = [("uid.example.com".to_owned(), Bytes::from(request.uid))].into();
            let ciphertext = turned(&request.plaintext);
            Ok(Response::new(wire::EncryptResponse { ciphertext, key_id: "k1".into(), annotations }))
        }

        async fn decrypt(
            &self,
            request: Request<wire::DecryptRequest>,
        ) -> Result<Response<wire::DecryptResponse>, Status> {
            let request = request.into_inner();
            if request.key_id != "k1" || request.annotations["uid.example.com"] != "1" {
                return Err(Status::not_found("no such key"));
            }
            Ok(Response::new(wire::DecryptResponse { plaintext: turned(&request.ciphertext) }))
        }
    }

    #[tokio::test]
    async fn a_key_is_wrapped_and_unwrapped_over_a_socket() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("kms.sock");
        let client = connect(&format!("unix://{}", path.display())).unwrap();
        client.status().await.unwrap_err();

        let listener = tokio::net::UnixListener::bind(&path).unwrap();
        let server = tonic::transport::Server::builder().add_service(KeyManagementServiceServer::new(Server));
        tokio::spawn(server.serve_with_incoming(UnixListenerStream::new(listener)));
        assert_eq!(client.status().await.unwrap().key_id, "k1");
        let wrapped = client.encrypt("1", b"abc").await.unwrap();
        assert_eq!(wrapped.ciphertext, b"cba".as_slice());
        assert_eq!(client.decrypt("2", &wrapped).await.unwrap(), b"abc");
        let lost = WrappedKey { key_id: "k0".into(), ..wrapped };
        assert_eq!(client.decrypt("3", &lost).await.unwrap_err().0, "NotFound: no such key");
        connect("http://localhost").err().unwrap();
    }
}
