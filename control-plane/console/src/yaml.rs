//! `POST /kontiki/v1/yaml`: converts YAML documents to JSON, so that the editor reads them as kubectl does.
//! It reads no objects, and thus requires no permission.

use api::{Reason, Status};
use apiserver::{
    endpoint::{Call, Service, ServiceResponse},
    frontend::yaml_documents,
};
use async_trait::async_trait;
use bytes::Bytes;
use futures::stream;
use http::Method;

use crate::{limits, threads::Threads};

/// Responds with a JSON array of the documents in the request body.
pub(crate) struct Yaml {
    /// Separate from the threads for tables, so that large documents cannot delay tables.
    pub(crate) threads: Threads,
}

#[async_trait]
impl Service for Yaml {
    fn calls_max(&self) -> usize {
        limits::CALLS_MAX
    }

    fn streams_max(&self) -> usize {
        limits::CONVERTED_RESPONSES_MAX
    }

    async fn serve(&self, call: Call) -> Result<ServiceResponse, Status> {
        if call.method != Method::POST || !call.path.is_empty() {
            return Err(Status::no_such_resource());
        }
        let body = call.body;
        let pieces = self.threads.run(move || convert(&body)).await??;
        // Unlike a buffered body, a stream counts toward its tenant's budget until the client has read it.
        Ok(ServiceResponse::stream("application/json", stream::iter(pieces.into_iter().map(Ok))))
    }
}

/// Returns the JSON in pieces.
fn convert(body: &[u8]) -> Result<Vec<Bytes>, Status> {
    let text = std::str::from_utf8(body).map_err(|_| Status::bad_request("the YAML is not valid UTF-8"))?;
    let json = serde_json::to_vec(&yaml_documents(text)?).map_err(Status::internal)?;
    if json.len() > limits::CONVERTED_BYTES_MAX {
        let message = format!("the YAML expands to more than {} bytes", limits::CONVERTED_BYTES_MAX);
        return Err(Status::failure(Reason::RequestEntityTooLarge, message));
    }
    Ok(json.chunks(limits::CONVERTED_PIECE_BYTES_MAX).map(Bytes::copy_from_slice).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_response_is_bounded() {
        for (aliases, code) in [(2, None), (10, Some(413))] {
            // Each escape character takes six bytes in JSON.
            let yaml = format!("- &a \"{}\"\n{}", r"\e".repeat(100_000), "- *a\n".repeat(aliases));
            assert_eq!(convert(yaml.as_bytes()).err().map(|status| status.code), code);
        }
    }

    #[test]
    fn a_large_response_is_sent_in_pieces() {
        let text = "x".repeat(2 * limits::CONVERTED_PIECE_BYTES_MAX);
        let pieces = convert(text.as_bytes()).unwrap();
        assert_eq!(pieces.len(), 3);
        assert_eq!(pieces.concat(), format!(r#"["{text}"]"#).into_bytes());
    }
}
