//! Signing in and out.

use std::collections::BTreeSet;

use slotkeeper_core::domain::{Instant, PrincipalName, Rejection, Role, TokenId};

use super::Outcome;
use crate::state::sessions::{ACCOUNTS_MAX, SESSIONS_MAX, SESSIONS_PER_ACCOUNT_MAX, SIGN_INS_PER_DAY_MAX};
use crate::state::{Account, AccountId, AuditEvent, Credential, Receipt, Source, State, Token};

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
        let (name, role, clusters, end) = match credential {
            Credential::Token(id) => {
                let token = self.tokens.get(id).filter(|token| token.session_of.is_none() && token.is_valid(self.now));
                let token = token.ok_or_else(|| Rejection::not_found("token", id))?;
                (token.name.clone(), token.role, token.clusters.clone(), token.expires_at)
            }
            Credential::Person { name, role, clusters, .. } => {
                (self.name_person(&account, name)?, *role, clusters.clone(), None)
            }
        };
        if !Role::OF_TOKENS.contains(&role) {
            return Err(Rejection::invalid("role", &format!("{role} cannot sign in")));
        }
        self.insert_token(Token {
            id: id.clone(),
            name: name.clone(),
            role,
            clusters: clusters.clone(),
            secret_sha256: secret_sha256.to_owned(),
            created_at: self.now,
            expires_at: Some(end.map_or(expires_at, |end| end.min(expires_at))),
            session_of: Some(account.clone()),
        })?;
        self.limit_sessions(id, SESSIONS_PER_ACCOUNT_MAX, |owner| *owner == account);
        self.limit_sessions(id, SESSIONS_MAX, |_| true);
        self.count_sign_in(&account, matches!(credential, Credential::Person { .. }).then(|| name.clone()));
        let mut audit = vec![AuditEvent::SignedIn { name, role, account, source }];
        audit.extend((!clusters.is_all()).then_some(AuditEvent::TokenLimited { clusters }));
        let receipt = Receipt { token: Some(id.clone()), ..Receipt::default() };
        Ok(Outcome { subject: Some(id.to_string()), audit, receipt, ..Outcome::default() })
    }

    pub(super) fn sign_out(&mut self, id: &TokenId) -> Result<Outcome, Rejection> {
        if self.tokens.get(id).is_none_or(|token| token.session_of.is_none()) {
            return Err(Rejection::not_found("session", id));
        }
        self.tokens.remove(id);
        Ok(Outcome::default())
    }

    /// Returns the name that a person already has, or else `wanted`, with a number if another person has that name.
    fn name_person(&self, account: &AccountId, wanted: &PrincipalName) -> Result<PrincipalName, Rejection> {
        if let Some(name) = self.accounts.get(account).and_then(|account| account.name.clone()) {
            return Ok(name);
        }
        // A personal token must count as the same person, however the provider spells the name.
        let is_same = |a: &PrincipalName, b: &PrincipalName| a.as_str().eq_ignore_ascii_case(b.as_str());
        let wanted = self.tokens.values().map(|token| &token.name).find(|name| is_same(name, wanted)).unwrap_or(wanted);
        let taken: BTreeSet<_> =
            self.accounts.values().filter_map(|account| Some(account.name.as_ref()?.as_str().to_lowercase())).collect();
        let mut name = wanted.clone();
        let mut number = 1;
        while taken.contains(&name.as_str().to_lowercase()) {
            number += 1;
            name = PrincipalName::new(&format!("{wanted}-{number}"))
                .map_err(|error| Rejection::invalid("name", &error))?;
        }
        Ok(name)
    }

    /// Removes the expired sessions of the accounts that `is_counted` selects, and then their oldest until `max`
    /// remain, including `new`.
    fn limit_sessions(&mut self, new: &TokenId, max: usize, is_counted: impl Fn(&AccountId) -> bool) {
        let others = self.tokens.values().filter(|token| token.id != *new);
        let others = others.filter(|token| token.session_of.as_ref().is_some_and(&is_counted));
        let mut others: Vec<_> =
            others.map(|token| (token.is_valid(self.now), token.created_at, token.id.clone())).collect();
        others.sort_unstable();
        let surplus = (others.len() + 1).saturating_sub(max);
        for (rank, (is_valid, _, id)) in others.iter().enumerate() {
            if rank < surplus || !is_valid {
                self.tokens.remove(id);
            }
        }
    }

    fn count_sign_in(&mut self, id: &AccountId, name: Option<PrincipalName>) {
        let now = self.now;
        let counted = self.accounts.get(id).filter(|account| account.count_sign_ins(now) > 0);
        let (counted_since, sign_ins) = counted.map_or((now, 0), |account| (account.counted_since, account.sign_ins));
        if !self.accounts.contains_key(id) && self.accounts.len() >= ACCOUNTS_MAX {
            let oldest = self.accounts.iter().min_by_key(|(_, account)| account.counted_since);
            if let Some(oldest) = oldest.map(|(id, _)| id.clone()) {
                self.accounts.remove(&oldest);
                self.tokens.retain(|_, token| token.session_of.as_ref() != Some(&oldest));
            }
        }
        self.accounts.insert(id.clone(), Account { name, counted_since, sign_ins: sign_ins + 1 });
    }
}
