//! The error type of the client for the controllers' HTTP API.
//!
//! A [`Problem`] is the JSON body of a controller's error response. It has the HTTP status, a stable `code` for
//! programs and a `detail` for people.

use std::time::Duration;

use slotkeeper_core::wire::Problem;

/// An error from configuring the client or sending a request.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ClientError {
    /// The controller returned an error response.
    #[error("{} ({})", .0.detail, .0.code)]
    Problem(Box<Problem>),
    /// No endpoint was reachable. A write may still have been applied if a connection failed after it was sent.
    #[error("no controller could be reached: {}", tried.join("; "))]
    Unreachable {
        /// Each endpoint and its last error.
        tried: Vec<String>,
    },
    /// The request timed out. The outcome of a write is unknown.
    #[error("no response from {endpoint} within {} ms{}", after.as_millis(), problem_suffix(last_problem.as_deref()))]
    Timeout {
        /// Last endpoint that timed out.
        endpoint: String,
        /// The time limit.
        after: Duration,
        /// The controller's error response to an earlier attempt of the same request, which often explains the timeout.
        last_problem: Option<Box<Problem>>,
    },
    /// The response does not conform to the API.
    #[error("unexpected response from {endpoint}: {reason}")]
    Protocol {
        /// Endpoint that responded.
        endpoint: String,
        /// Why the response is invalid.
        reason: String,
    },
    /// A client setting is invalid.
    #[error("{setting}: {reason}")]
    Config {
        /// Name of the setting.
        setting: &'static str,
        /// Why the value is invalid.
        reason: String,
    },
}

fn problem_suffix(last_problem: Option<&Problem>) -> String {
    last_problem.map_or_else(String::new, |problem| {
        format!("; an earlier attempt failed with: {} ({})", problem.detail, problem.code)
    })
}

impl ClientError {
    /// Returns the HTTP status if the controller sent an error response.
    #[must_use]
    pub fn status(&self) -> Option<u16> {
        if let Self::Problem(problem) = self { Some(problem.status) } else { None }
    }

    /// Returns the stable error code, such as `plan-stale`, if the controller sent an error response.
    #[must_use]
    pub fn code(&self) -> Option<&str> {
        if let Self::Problem(problem) = self { Some(&problem.code) } else { None }
    }
}
