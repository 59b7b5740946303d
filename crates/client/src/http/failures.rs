//! Selects the error to report after all attempts of a request have failed.
//!
//! The client tries each controller's endpoint, for several rounds, and each attempt can fail in its own way. A
//! `Problem`, which is a controller's error response, says the most. For example, a "no leader" from one member is more
//! useful than a later connection error from another. But the caller of a write must above all learn that the write may
//! have been applied.

use slotkeeper_core::wire::Problem;

use crate::ClientError;

/// The error code for a write that may have been applied.
const OUTCOME_UNKNOWN: &str = "outcome-unknown";

/// The failures of one request.
#[derive(Debug, Default)]
pub(super) struct Failures {
    /// The latest error response, in any round.
    problem: Option<Box<Problem>>,
    /// The latest `ClientError::Timeout`, in any round.
    timeout: Option<ClientError>,
    /// The connection errors of the current round, each prefixed with its endpoint. A round tries each endpoint once.
    tried: Vec<String>,
    /// Whether an attempt in this round ended in anything other than a connection error.
    reached_in_round: bool,
}

impl Failures {
    /// Starts another round over all endpoints.
    pub(super) fn begin_round(&mut self) {
        self.tried.clear();
        self.reached_in_round = false;
    }

    /// Records a failed attempt. Only transient failures arrive here: connection errors, error responses and timeouts.
    pub(super) fn add(&mut self, error: ClientError) {
        match error {
            ClientError::Unreachable { tried } => {
                self.tried.extend(tried);
                return;
            }
            ClientError::Problem(problem) => {
                // Never replace an `outcome-unknown` error, because the caller must learn that the write may have been
                // applied.
                let may_be_applied = self.problem.as_ref().is_some_and(|before| before.code == OUTCOME_UNKNOWN);
                if !may_be_applied {
                    self.problem = Some(problem);
                }
            }
            timeout => self.timeout = Some(timeout),
        }
        self.reached_in_round = true;
    }

    /// Returns the error to report for a request that changes nothing.
    pub(super) fn into_read_error(self) -> ClientError {
        if let Some(problem) = self.problem {
            return ClientError::Problem(problem);
        }
        match self.timeout {
            Some(timeout) if self.reached_in_round => timeout,
            // An earlier timeout no longer matters if the last round had only connection errors.
            _ => ClientError::Unreachable { tried: self.tried },
        }
    }

    /// Returns the error to report for a write. If an attempt timed out, the write may have been applied, so the result
    /// is that timeout or an `outcome-unknown` response.
    pub(super) fn into_write_error(self) -> ClientError {
        match (self.problem, self.timeout) {
            // The error response alone would suggest that the write has had no effect.
            (Some(problem), Some(ClientError::Timeout { endpoint, after, .. })) if problem.code != OUTCOME_UNKNOWN => {
                ClientError::Timeout { endpoint, after, last_problem: Some(problem) }
            }
            (Some(problem), _) => ClientError::Problem(problem),
            (None, Some(timeout)) => timeout,
            (None, None) => ClientError::Unreachable { tried: self.tried },
        }
    }
}
