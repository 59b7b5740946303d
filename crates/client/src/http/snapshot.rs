//! Takes and downloads snapshots of the controllers' replicated state. A downloaded snapshot serves as a backup.
//!
//! A download can be large, so it is streamed. It cannot use `Client::send`, which buffers the response, and therefore
//! has its own loop over the controllers' endpoints.

use bytes::Bytes;
use slotkeeper_core::wire::SnapshotTaken;

use super::request::{Failure, Failures, RawResponse, classify_error_response, connection_failure};
use super::{ApiRequest, Client};
use crate::ClientError;

/// A snapshot download in progress.
#[derive(Debug)]
pub struct Download {
    response: reqwest::Response,
    endpoint: String,
}

impl Client {
    /// Makes the responding member store a snapshot.
    ///
    /// # Errors
    /// Returns [`ClientError`] if the request fails.
    pub async fn take_snapshot(&self) -> Result<SnapshotTaken, ClientError> {
        self.call(ApiRequest::post_empty("/v1/snapshots")).await
    }

    /// Starts downloading a snapshot of all committed state from the first available endpoint.
    ///
    /// # Errors
    /// Returns [`ClientError`] if the request fails.
    pub async fn download_snapshot(&self) -> Result<Download, ClientError> {
        let request = ApiRequest::get("/v1/snapshots/latest");
        let mut failures = Failures::default();
        for endpoint in &self.inner.endpoints {
            let attempt = async {
                let response = self.begin(endpoint, &request).await?;
                if response.status().is_success() {
                    return Ok(response);
                }
                let status = response.status().as_u16();
                let headers = response.headers().clone();
                let body = response.bytes().await.map_err(|error| connection_failure(endpoint, &error))?.to_vec();
                Err(classify_error_response(&RawResponse { status, headers, body, endpoint: endpoint.clone() }))
            };
            // The limit covers only the wait for the headers. The caller reads the body at its own pace.
            let limit = self.inner.timeout;
            let timeout_error =
                || ClientError::Timeout { endpoint: endpoint.clone(), after: limit, last_problem: None };
            match tokio::time::timeout(limit, attempt).await {
                Ok(Ok(response)) => return Ok(Download { response, endpoint: endpoint.clone() }),
                Ok(Err(Failure::Permanent(error))) => return Err(error),
                Ok(Err(Failure::Transient(error, _))) => failures.add(error),
                Err(_) => failures.add(timeout_error()),
            }
        }
        Err(failures.into_read_error())
    }
}

impl Download {
    /// Returns the next chunk, or `None` when the download is complete.
    ///
    /// # Errors
    /// Returns [`ClientError`] if the connection fails. Discard the partial download.
    pub async fn chunk(&mut self) -> Result<Option<Bytes>, ClientError> {
        self.response.chunk().await.map_err(|error| connection_failure(&self.endpoint, &error).into_error())
    }
}
