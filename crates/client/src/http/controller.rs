//! Requests that are not specific to one cluster: members, clusters, tokens and the audit log.
//!
//! Each method sends one request of the HTTP API.

use serde::de::DeserializeOwned;
use slotkeeper_core::domain::{ClusterName, MemberId, TokenId};
use slotkeeper_core::wire::{
    AuditView, ClusterCreate, ClusterView, JoinResponse, MemberAdded, MemberRequest, MemberView, Page, ReasonRequest,
    StatusView, Text, TokenCreate, TokenCreated, TokenResponse, TokenView, WhoAmI,
};

use super::{ApiRequest, Client};
use crate::ClientError;

/// Page size for list requests.
const PAGE_SIZE: &str = "1000";

impl Client {
    /// Fetches the caller's identity and permissions.
    ///
    /// # Errors
    /// Returns [`ClientError`] if the request fails.
    pub async fn whoami(&self) -> Result<WhoAmI, ClientError> {
        self.call(ApiRequest::get("/v1/whoami")).await
    }

    /// Fetches the status of the responding member.
    ///
    /// # Errors
    /// Returns [`ClientError`] if the request fails.
    pub async fn status(&self) -> Result<StatusView, ClientError> {
        self.call(ApiRequest::get("/v1/status")).await
    }

    /// Lists the members of the group.
    ///
    /// # Errors
    /// Returns [`ClientError`] if the request fails.
    pub async fn members(&self) -> Result<Vec<MemberView>, ClientError> {
        let page: Page<MemberView> = self.call(ApiRequest::get("/v1/members")).await?;
        Ok(page.items)
    }

    /// Allocates an ID and a join token for a new member.
    ///
    /// # Errors
    /// Returns [`ClientError`] if the request fails.
    pub async fn add_member(&self, body: &MemberRequest) -> Result<MemberAdded, ClientError> {
        self.call(ApiRequest::post("/v1/members", body)).await
    }

    /// Joins the group using this client's join token.
    ///
    /// # Errors
    /// Returns [`ClientError`] if the request fails.
    pub async fn join(&self) -> Result<JoinResponse, ClientError> {
        self.call(ApiRequest::post_empty("/v1/join")).await
    }

    /// Promotes a learner to voter and returns the updated members.
    ///
    /// # Errors
    /// Returns [`ClientError`] if the request fails.
    pub async fn promote_member(&self, id: MemberId, reason: Option<Text>) -> Result<Vec<MemberView>, ClientError> {
        let request = ApiRequest::post(format!("/v1/members/{id}/promote"), &ReasonRequest { reason });
        Ok(self.call::<Page<MemberView>>(request).await?.items)
    }

    /// Changes a member's peer address and returns the updated members. The new address must be reachable.
    ///
    /// # Errors
    /// Returns [`ClientError`] if the request fails.
    pub async fn change_member(&self, id: MemberId, body: &MemberRequest) -> Result<Vec<MemberView>, ClientError> {
        Ok(self
            .call::<Page<MemberView>>(ApiRequest::patch_unconditional(format!("/v1/members/{id}"), body))
            .await?
            .items)
    }

    /// Removes a member and returns the updated members. The member is still listed while a forced removal is pending.
    ///
    /// # Errors
    /// Returns [`ClientError`] if the request fails.
    pub async fn remove_member(
        &self,
        id: MemberId,
        force: bool,
        reason: Option<Text>,
    ) -> Result<Vec<MemberView>, ClientError> {
        let mut request = ApiRequest::delete(format!("/v1/members/{id}"));
        if force {
            request = request.query("force", "true");
        }
        if let Some(reason) = reason {
            request = request.query("reason", reason.as_str());
        }
        Ok(self.call::<Page<MemberView>>(request).await?.items)
    }

    /// Transfers leadership to a voter and returns the updated members.
    ///
    /// # Errors
    /// Returns [`ClientError`] if the request fails.
    pub async fn transfer_leadership(
        &self,
        to: MemberId,
        reason: Option<Text>,
    ) -> Result<Vec<MemberView>, ClientError> {
        let request = ApiRequest::post(format!("/v1/members/{to}/transfer-leadership"), &ReasonRequest { reason });
        Ok(self.call::<Page<MemberView>>(request).await?.items)
    }

    /// Lists all clusters, sorted by name.
    ///
    /// # Errors
    /// Returns [`ClientError`] if the request fails.
    pub async fn clusters(&self) -> Result<Vec<ClusterView>, ClientError> {
        self.list(ApiRequest::get("/v1/clusters")).await
    }

    /// Lists all clusters from the responding member's local state. Works without a leader but may be stale.
    ///
    /// # Errors
    /// Returns [`ClientError`] if the request fails.
    pub async fn clusters_local(&self) -> Result<Vec<ClusterView>, ClientError> {
        self.list(ApiRequest::get("/v1/clusters").query("consistency", "local")).await
    }

    /// Creates a cluster.
    ///
    /// # Errors
    /// Returns [`ClientError`] if the request fails.
    pub async fn create_cluster(&self, body: &ClusterCreate) -> Result<ClusterView, ClientError> {
        self.call(ApiRequest::post("/v1/clusters", body)).await
    }

    /// Lists all tokens, without their secrets.
    ///
    /// # Errors
    /// Returns [`ClientError`] if the request fails.
    pub async fn tokens(&self) -> Result<Vec<TokenView>, ClientError> {
        self.list(ApiRequest::get("/v1/tokens")).await
    }

    /// Creates a token. The secret is returned only once.
    ///
    /// # Errors
    /// Returns [`ClientError`] if the request fails.
    pub async fn create_token(&self, body: &TokenCreate) -> Result<TokenCreated, ClientError> {
        self.call(ApiRequest::post("/v1/tokens", body)).await
    }

    /// Revokes a token.
    ///
    /// # Errors
    /// Returns [`ClientError`] if the request fails.
    pub async fn revoke_token(&self, id: &TokenId) -> Result<TokenResponse, ClientError> {
        self.call(ApiRequest::delete(format!("/v1/tokens/{id}"))).await
    }

    /// Fetches up to `limit` audit records with sequence numbers above `after`, oldest first. With `cluster`,
    /// fetches only the records of that cluster.
    ///
    /// # Errors
    /// Returns [`ClientError`] if the request fails.
    pub async fn audit(
        &self,
        cluster: Option<&ClusterName>,
        after: u64,
        limit: u16,
    ) -> Result<Page<AuditView>, ClientError> {
        let mut request = ApiRequest::get("/v1/audit").query("after", after.to_string());
        if let Some(cluster) = cluster {
            request = request.query("cluster", cluster.as_str());
        }
        self.call(request.query("limit", limit.to_string())).await
    }

    /// Fetches all pages of a list.
    pub(super) async fn list<T: DeserializeOwned>(&self, request: ApiRequest) -> Result<Vec<T>, ClientError> {
        let request = request.query("limit", PAGE_SIZE);
        let mut items = Vec::new();
        let mut cursor = None::<String>;
        loop {
            let request = request.clone();
            let page: Page<T> = match &cursor {
                Some(cursor) => self.call(request.query("cursor", cursor)).await?,
                None => self.call(request).await?,
            };
            items.extend(page.items);
            cursor = page.next;
            if cursor.is_none() {
                return Ok(items);
            }
        }
    }
}
