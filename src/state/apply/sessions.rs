//! Handles signing in and out.
//!
//! The controller verifies the credential before it submits `Op::SignIn`. This file stores the session, and keeps the
//! number of sessions and sign-ins within the limits in `state::sessions`.

use std::sync::Arc;

use slotkeeper_core::domain::{Instant, Principal, Rejection, Role, TokenId};

use super::Outcome;
use crate::state::sessions::{ACCOUNTS_MAX, SESSIONS_MAX, SESSIONS_PER_ACCOUNT_MAX, SIGN_INS_PER_DAY_MAX};
use crate::state::{Account, AccountId, AuditEvent, CommandReceipt, Credential, Source, State, Token};

impl State {
    /// Checks that `account` may sign in once more at `now`.
    ///
    /// # Errors
    /// Returns [`Rejection::LimitExceeded`] if it has used up its sign-ins for the day.
    pub fn check_sign_in_limit(&self, account: &AccountId, now: Instant) -> Result<(), Rejection> {
        if self.accounts.get(account).is_some_and(|account| account.count_sign_ins(now) >= SIGN_INS_PER_DAY_MAX) {
            let what = "sign-ins of this account in 24 hours".to_owned();
            return Err(Rejection::LimitExceeded { what, limit: SIGN_INS_PER_DAY_MAX.into() });
        }
        Ok(())
    }

    /// Creates the session `id` with the principal and the grants of `credential`.
    pub(super) fn sign_in(
        &mut self,
        id: &TokenId,
        credential: &Credential,
        secret_sha256: &str,
        expires_at: Instant,
        source: Source,
    ) -> Result<Outcome, Rejection> {
        let account = credential.account();
        self.check_sign_in_limit(&account, self.now)?;
        let (principal, grants, credential_ends_at) = match credential {
            Credential::Token(api_token_id) => {
                // A session is no credential. It could otherwise create sessions under another account than its own.
                let token = self
                    .tokens
                    .get(api_token_id)
                    .filter(|token| token.session_of.is_none() && token.is_valid(self.now));
                let token = token.ok_or_else(|| Rejection::not_found("token", api_token_id))?;
                (token.principal.clone(), token.grants.clone(), token.expires_at)
            }
            Credential::Person { person, grants } => (Principal::Person(Arc::clone(person)), grants.clone(), None),
        };
        // `OF_TOKENS` has all roles but two, which are not for users: `System` is for the controller's own tasks, and
        // `Joiner` for a process that joins the Raft group.
        if let Some(grant) = grants.as_slice().iter().find(|grant| !Role::OF_TOKENS.contains(&grant.role)) {
            return Err(Rejection::invalid("role", &format!("{} cannot sign in", grant.role)));
        }
        self.insert_token(Token {
            id: id.clone(),
            principal: principal.clone(),
            grants: grants.clone(),
            secret_sha256: secret_sha256.to_owned(),
            created_at: self.now,
            expires_at: Some(credential_ends_at.map_or(expires_at, |end| end.min(expires_at))),
            session_of: Some(account.clone()),
        })?;
        self.limit_sessions(id, SESSIONS_PER_ACCOUNT_MAX, |owner| *owner == account);
        self.limit_sessions(id, SESSIONS_MAX, |_| true);
        self.count_sign_in(&account);
        let audit = vec![AuditEvent::SignedIn { principal, grants, source }];
        let receipt = CommandReceipt { token: Some(id.clone()), ..CommandReceipt::default() };
        Ok(Outcome { subject: Some(id.to_string()), audit, receipt, ..Outcome::default() })
    }

    /// Ends the session `id`. Unlike a sign-in, this grants no access and has no audit event. The controller that
    /// submits the command writes the sign-out to its own log.
    pub(super) fn sign_out(&mut self, id: &TokenId) -> Result<Outcome, Rejection> {
        if self.tokens.get(id).is_none_or(|token| token.session_of.is_none()) {
            return Err(Rejection::not_found("session", id));
        }
        self.tokens.remove(id);
        Ok(Outcome::default())
    }

    /// Removes the expired sessions of the accounts that `is_counted` selects, and then their oldest until `max`
    /// remain, including `new`.
    fn limit_sessions(&mut self, new: &TokenId, max: usize, is_counted: impl Fn(&AccountId) -> bool) {
        let mut expired = Vec::new();
        let mut valid = Vec::new();
        for token in self.tokens.values() {
            if token.id == *new || !token.session_of.as_ref().is_some_and(&is_counted) {
                continue;
            }
            if token.is_valid(self.now) {
                valid.push((token.created_at, token.id.clone()));
            } else {
                expired.push(token.id.clone());
            }
        }
        for id in &expired {
            self.tokens.remove(id);
        }
        valid.sort_unstable();
        let surplus = (valid.len() + 1).saturating_sub(max);
        for (_, id) in valid.iter().take(surplus) {
            self.tokens.remove(id);
        }
    }

    /// Counts a sign-in against the account's daily limit. If there are too many accounts, a new one replaces the
    /// oldest.
    fn count_sign_in(&mut self, id: &AccountId) {
        let now = self.now;
        let (counted_since, sign_ins) = match self.accounts.get(id) {
            Some(account) if account.count_sign_ins(now) > 0 => (account.counted_since, account.sign_ins),
            // A new day of counting begins.
            _ => (now, 0),
        };
        if !self.accounts.contains_key(id) && self.accounts.len() >= ACCOUNTS_MAX {
            let oldest = self.accounts.iter().min_by_key(|(_, account)| account.counted_since);
            if let Some(oldest) = oldest.map(|(id, _)| id.clone()) {
                self.accounts.remove(&oldest);
            }
        }
        self.accounts.insert(id.clone(), Account { counted_since, sign_ins: sign_ins + 1 });
    }
}
