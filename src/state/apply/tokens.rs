//! Handles the commands that create and revoke API tokens. Only the hash of a secret is stored.
//!
//! A token acts in the name of a principal, and has a role for some or all clusters.
//!
//! A session is a token whose `session_of` names its account. Revoking a token also ends its sessions.
//!
//! A user can schedule the start of a plan: the leader then starts it in the user's name once it is approved. Revoking
//! the user's token cancels that, or the token would still change the cluster afterwards.

use slotkeeper_core::domain::{Actor, ClusterScope, Grants, Instant, Permission, Principal, Rejection, Role, TokenId};

use super::{Context, Outcome, review};
use crate::state::cluster::{CLUSTERS_MAX, TOKENS_MAX};
use crate::state::{AccountId, AuditEvent, CommandReceipt, Event, State, Token};

/// The length of a SHA-256 hash in hex digits.
const SHA256_HEX_DIGITS: usize = 64;

impl State {
    pub(super) fn create_token(
        &mut self,
        id: &TokenId,
        principal: Principal,
        role: Role,
        clusters: &ClusterScope,
        secret_sha256: &str,
        expires_at: Option<Instant>,
    ) -> Result<Outcome, Rejection> {
        if self.tokens.contains_key(id) {
            return Err(Rejection::Exists { what: "token".to_owned(), id: id.to_string() });
        }
        if !Role::OF_TOKENS.contains(&role) {
            return Err(Rejection::invalid("role", &format!("{role} cannot be assigned to a token")));
        }
        if expires_at.is_some_and(|end| end <= self.now) {
            return Err(Rejection::invalid("expires_at", &"must be in the future"));
        }
        if clusters.names().is_some_and(|names| !(1..=CLUSTERS_MAX).contains(&names.len())) {
            let reason = format!("expected 1 to {CLUSTERS_MAX} cluster names; omit the field to allow all clusters");
            return Err(Rejection::invalid("clusters", &reason));
        }
        let grants = Grants::one(role, clusters.clone());
        self.insert_token(Token {
            id: id.clone(),
            principal: principal.clone(),
            grants: grants.clone(),
            secret_sha256: secret_sha256.to_owned(),
            created_at: self.now,
            expires_at,
            session_of: None,
        })?;
        Ok(outcome(id, AuditEvent::TokenCreated { principal, grants }))
    }

    /// Stores a token. The caller must validate its role.
    pub(super) fn insert_token(&mut self, token: Token) -> Result<(), Rejection> {
        let secret_sha256 = &token.secret_sha256;
        if self.tokens.contains_key(&token.id) {
            return Err(Rejection::Exists { what: "token".to_owned(), id: token.id.to_string() });
        }
        let is_lower_hex = secret_sha256.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
        if secret_sha256.len() != SHA256_HEX_DIGITS || !is_lower_hex {
            return Err(Rejection::invalid("secret_sha256", &"is not 64 lower-case hex digits"));
        }
        let count = self.tokens.values().filter(|token| token.session_of.is_none()).count();
        if token.session_of.is_none() && count >= TOKENS_MAX {
            return Err(Rejection::LimitExceeded { what: "tokens".to_owned(), limit: TOKENS_MAX as u64 });
        }
        self.tokens.insert(token.id.clone(), token);
        Ok(())
    }

    /// Deletes a token or a session. Refuses if that would lock out the administrators, unless `may_be_last` is set, as
    /// it is on a server in the insecure development mode.
    pub(super) fn revoke_token(
        &mut self,
        context: &Context<'_>,
        id: &TokenId,
        may_be_last: bool,
    ) -> Result<Outcome, Rejection> {
        let token = self.tokens.get(id).cloned().ok_or_else(|| Rejection::not_found("token", id))?;
        if !may_be_last && self.is_last_admin_token(&token) {
            return Err(Rejection::LastAdminToken { token: id.to_string() });
        }
        // The leader also revokes tokens merely to clear away expired ones. A start that was scheduled with such a
        // token stays, because a review may last longer than the session of the plan's author.
        let is_cleanup = context.by.principal.is_system() && !token.is_valid(self.now);
        self.tokens.remove(id);
        // Revoking a token ends its sessions, and revoking one session signs its account out everywhere.
        let account = token.session_of.unwrap_or_else(|| id.into());
        self.tokens.retain(|_, token| token.session_of.as_ref() != Some(&account));
        // If `id` is an API token, its account goes with it. A session has no account under its own ID.
        self.accounts.remove(&AccountId::from(id));
        let events = if is_cleanup { Vec::new() } else { self.cancel_starts(context, &token.principal) };
        Ok(Outcome {
            events,
            ..outcome(id, AuditEvent::TokenRevoked { principal: token.principal, grants: token.grants })
        })
    }

    /// Returns whether the administrators would be locked out without `token`, now or when the other tokens expire.
    fn is_last_admin_token(&self, token: &Token) -> bool {
        if !self.is_admin_token(token) {
            return false;
        }
        let mut others = self.tokens.values().filter(|other| other.id != token.id && self.is_admin_token(other));
        if token.expires_at.is_none() {
            // Only another token that never expires can take the place of this one.
            !others.any(|other| other.expires_at.is_none())
        } else {
            others.next().is_none()
        }
    }

    /// Returns whether `token` is valid, is no session, and may administer all clusters. An admin token that is limited
    /// to some clusters cannot create replacement tokens.
    fn is_admin_token(&self, token: &Token) -> bool {
        token.grants.scope(Permission::Administer).is_all() && token.is_valid(self.now) && token.session_of.is_none()
    }

    /// Returns whether `actor` has used a token or a session that is gone or expired.
    fn has_lost_access(&self, actor: &Actor) -> bool {
        let Some(id) = &actor.token else { return false };
        !self.tokens.get(id).is_some_and(|token| token.is_valid(self.now))
    }

    /// Cancels the starts that `principal` has scheduled with a token or a session that is no longer valid.
    fn cancel_starts(&mut self, context: &Context<'_>, principal: &Principal) -> Vec<Event> {
        let mut cancelled = Vec::new();
        for cluster in self.clusters.values() {
            for record in cluster.plans.values() {
                let Some(starter) = record.starter() else { continue };
                // After a plan has succeeded, the leader checks the servers (`awaits_verdict`). If the request is not
                // fulfilled yet, it starts a further plan in the same name, so such a plan counts too.
                let may_lead_to_start = !record.state().is_final();
                if may_lead_to_start && starter.principal.is(principal) && self.has_lost_access(starter) {
                    cancelled.push((cluster.name.clone(), record.plan.id.clone()));
                }
            }
        }
        let failure = format!("the access of {principal} was revoked");
        let mut events = Vec::new();
        for (name, plan) in cancelled {
            let outcome = self.update_cluster(context, &name, |cluster| review::cancel_start(cluster, &plan, &failure));
            events.extend(outcome.expect("the plan has a scheduled start").events);
        }
        events
    }
}

fn outcome(id: &TokenId, event: AuditEvent) -> Outcome {
    let receipt = CommandReceipt { token: Some(id.clone()), ..CommandReceipt::default() };
    Outcome { subject: Some(id.to_string()), audit: vec![event], receipt, ..Outcome::default() }
}
