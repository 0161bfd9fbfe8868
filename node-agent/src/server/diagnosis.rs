//! The `/diagnosis` endpoint, which returns the output of the command that diagnoses this machine.

use std::process::Stdio;

use http::StatusCode;
use tokio::{process::Command, sync::Mutex, time::timeout};

use super::lookup::Fault;
use crate::limits;

/// Runs one diagnosis at a time.
#[derive(Default)]
pub struct Diagnosis(Mutex<()>);

impl Diagnosis {
    /// Runs `command` and returns its standard output. Cancellation kills the command.
    pub async fn run(&self, command: &[String]) -> Result<String, Fault> {
        let [program, arguments @ ..] = command else {
            return Err(Fault::new(StatusCode::NOT_FOUND, "404 page not found"));
        };
        let run = async {
            let _running = self.0.lock().await;
            Command::new(program).args(arguments).stdin(Stdio::null()).kill_on_drop(true).output().await
        };
        let failed = |why: String| Fault::new(StatusCode::INTERNAL_SERVER_ERROR, why);
        let ended = timeout(limits::DIAGNOSIS_TIMEOUT, Box::pin(run)).await;
        let ended = ended.map_err(|why| failed(why.to_string()))?.map_err(|why| failed(why.to_string()))?;
        Ok(String::from_utf8_lossy(&ended.stdout).into_owned())
    }
}
