//! Verifies the new peer address of a member, before the leader records it for `member set`.
//!
//! A process on a copy of the member's data directory must not replace the member. So if the member still runs at its
//! old address, both addresses must lead to the same process.

use axum::body::Bytes;
use axum::http::{Response, StatusCode};
use slotkeeper_core::domain::MemberId;
use tokio::time::timeout;

use super::auth::{OnRestart, PeerRejection};
use super::client::{IDENTIFY_TIMEOUT, PeerClient, PeerError, timed_out};
use super::transport::Lane;

impl PeerClient {
    /// Verifies that member `id`, which may be this leader itself, is running at `new_address`. `recently_active` says
    /// whether the member has answered this leader in the last moments.
    pub(crate) async fn verify_address(
        &self,
        id: MemberId,
        old_address: &str,
        new_address: &str,
        recently_active: bool,
    ) -> Result<(), String> {
        if id == self.auth.identity.member_id {
            // This member keeps no record of itself, so compare the response with its own identity headers.
            let response = self.ask_identity(id, new_address).await?;
            let is_own = self.auth.is_own(response.headers());
            return if is_own { Ok(()) } else { Err("the address belongs to another process".to_owned()) };
        }

        let runs_at_old_address = match self.identify((id, old_address)).await {
            Ok(()) => true,
            // A timeout may mean that the process is only paused. A failed connection means that it is gone.
            Err(PeerError::Unknown(_)) => recently_active,
            Err(_) => false,
        };
        // The new address may report a start of the process that this member has not seen yet. If the old process
        // still runs, the new one must be a copy. Otherwise the member has restarted at the new address.
        let on_restart = if runs_at_old_address { OnRestart::Reject } else { OnRestart::Accept };
        let response = self.ask_identity(id, new_address).await?;
        match self.auth.check(response.headers(), on_restart).await {
            Ok(_) => Ok(()),
            Err(PeerRejection::Unverified(_)) => Err(format!("the original process is still running at {old_address}")),
            Err(rejection) => Err(rejection.to_string()),
        }
    }

    /// Returns the signed response of member `id` at `address`. Unlike [`Self::identify`], this does not act on a
    /// rejection, because an operator may have typed any address.
    async fn ask_identity(&self, id: MemberId, address: &str) -> Result<Response<Bytes>, String> {
        let request = self.request(Lane::Forwards, (id, address), "identity", b"null".to_vec());
        let response = timeout(IDENTIFY_TIMEOUT, request).await.unwrap_or_else(|_| Err(timed_out(IDENTIFY_TIMEOUT)));
        let response = response.map_err(|error| error.to_string())?;
        if response.status() != StatusCode::OK {
            return Err(format!("the identity request failed with status {}", response.status().as_u16()));
        }
        Ok(response)
    }
}
