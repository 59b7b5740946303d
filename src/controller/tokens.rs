//! Creates, authenticates and ends the bearer tokens and sessions of the API, which have the form `sk_<id>_<secret>`.
//!
//! The replicated state has each token's id, the SHA-256 of its secret, and its roles with the clusters to which they
//! apply. Every member can therefore authenticate a request from its own copy. The HTTP server does that for each
//! request, and calls [`Tokens::sync`] first if a token may be newer than that copy.
//!
//! The API and the web console call [`Tokens::sign_in`] once they have checked a *credential*: a person's identity from
//! an identity provider, or an existing token. Sessions are stored in the replicated state like other tokens, so they
//! work on every member. Each sign-in is a Raft command, so an account has a daily limit of them.
//!
//! A browser sends the console's cookie to every port of the host, so the cookie must not work as a bearer token. Its
//! secret is hashed after [`COOKIE_PREFIX`]. That prefix contains a `_`, and the secret of a bearer token begins after
//! its last `_`, so no bearer token has the hash of a cookie.

use std::time::Duration;

use sha2::{Digest as _, Sha256};
use slotkeeper_core::domain::{
    Actor, ClusterScope, Grants, Instant, Permission, Preparation, Principal, PrincipalName, Rejection, Role, TokenId,
    hex,
};
use subtle::ConstantTimeEq as _;
use tokio::sync::{Mutex, watch};
use tokio::time::{self, sleep};
use tracing::info;

use super::{Caller, CommandReceipt, ControlError, Controller, Op, ids};
use crate::raft::RaftError;
use crate::state::{AccountId, Credential, Source, Token};

/// A request with an unknown token makes this member catch up with the leader. All such requests within this interval
/// share one read, so that invalid tokens cannot overload the leader.
const TOKEN_SYNC_INTERVAL_MS: u64 = 100;

/// Id of the token that a new group starts with.
pub(super) const FIRST_TOKEN: &str = "first";

/// Begins the value of the console's cookie, and the text that is hashed for it.
const COOKIE_PREFIX: &str = "console_";

/// How long a person's sign-in waits for a leader. It cannot be repeated without another visit to the provider.
const LEADER_WAIT: Duration = Duration::from_secs(10);

const RETRY_DELAY: Duration = Duration::from_millis(200);

/// An authenticated caller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuthenticatedCaller {
    /// Who the caller is.
    pub principal: Principal,
    /// What the caller may do.
    pub grants: Grants,
    /// The token or the session. `None` in development mode.
    pub token: Option<TokenId>,
}

/// Where the secret of a session is accepted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SessionKind {
    /// By the API, as the bearer token `sk_<id>_<secret>`.
    #[default]
    Api,
    /// By the web console, as the cookie `console_<id>_<secret>`.
    Console,
}

/// A parsed but unverified bearer token or cookie: its id and the hash of its secret.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Bearer {
    id: TokenId,
    pub(super) secret_sha256: String,
}

impl Bearer {
    /// Parses `sk_<id>_<secret>`. Returns `None` for any other format.
    #[must_use]
    pub fn read(text: &str) -> Option<Self> {
        let (id, secret) = text.strip_prefix("sk_")?.rsplit_once('_')?;
        Some(Self { id: TokenId::new(id).ok()?, secret_sha256: sha256(secret) })
    }

    /// Parses `console_<id>_<secret>`. Returns `None` for any other format.
    #[must_use]
    pub fn read_cookie(text: &str) -> Option<Self> {
        let (id, secret) = text.strip_prefix(COOKIE_PREFIX)?.rsplit_once('_')?;
        Some(Self { id: TokenId::new(id).ok()?, secret_sha256: hash_cookie_secret(secret) })
    }

    /// Parses an operator-supplied initial admin token: `sk_first_` followed by 32 to 256 ASCII letters or digits.
    #[must_use]
    pub fn read_initial(text: &str) -> Option<Self> {
        let (_, secret) = text.rsplit_once('_')?;
        let is_valid = (32..=256).contains(&secret.len()) && secret.bytes().all(|byte| byte.is_ascii_alphanumeric());
        if !is_valid {
            return None;
        }
        Self::read(text).filter(|bearer| bearer.id.as_str() == FIRST_TOKEN)
    }
}

/// Creates and checks tokens and sessions.
#[derive(Clone, Copy)]
pub struct Tokens<'a> {
    pub(super) controller: &'a Controller,
    pub(super) memory: &'a TokenMemory,
}

/// What this member keeps about tokens besides the replicated state.
#[derive(Default)]
pub(super) struct TokenMemory {
    /// The token ids when `note_revocations` last looked.
    ids: parking_lot::Mutex<Vec<TokenId>>,
    /// How often it has found them changed.
    revocations: watch::Sender<u64>,
    /// Held while a sign-in or sign-out is checked and committed, so that concurrent requests cannot all pass the check
    /// and fill the log.
    session_lock: Mutex<()>,
}

impl Tokens<'_> {
    /// Returns all tokens and unexpired sessions, sorted by id.
    #[must_use]
    pub fn list(self) -> Vec<Token> {
        let now = self.controller.now();
        let is_listed = |token: &&Token| token.session_of.is_none() || token.is_valid(now);
        self.controller.read(|state| state.tokens.values().filter(is_listed).cloned().collect())
    }

    /// Returns the token with this id.
    #[must_use]
    pub fn get(self, id: &TokenId) -> Option<Token> {
        self.controller.read(|state| state.tokens.get(id).cloned())
    }

    /// Returns the holder of a token and its grants, or `None` if it is unknown, revoked or expired. Compares
    /// the secret's hash in constant time.
    #[must_use]
    pub fn authenticate(self, bearer: &Bearer) -> Option<AuthenticatedCaller> {
        self.controller.read(|state| {
            let token = state.tokens.get(&bearer.id);
            // Compare before the check for an unknown token, and without an early exit at the first byte that differs.
            // The time of the reply then does not show how much of the hash was right.
            let known_sha256 = token.map_or("", |token| &token.secret_sha256);
            let is_secret_right = bool::from(bearer.secret_sha256.as_bytes().ct_eq(known_sha256.as_bytes()));
            let token = token?;
            if !is_secret_right {
                return None;
            }
            // This time equals `Controller::now`, which would read the state a second time inside this read.
            let now = || state.now.max(self.controller.inner.clock.now());
            let has_expired = token.expires_at.is_some_and(|end| now() >= end);
            if has_expired {
                return None;
            }
            Some(AuthenticatedCaller {
                principal: token.principal.clone(),
                grants: token.grants.clone(),
                token: Some(token.id.clone()),
            })
        })
    }

    /// Returns the clusters on which `actor` has `permission`. A revoked token has none.
    #[must_use]
    pub fn scope(self, actor: &Actor, permission: Permission) -> ClusterScope {
        let Some(id) = &actor.token else {
            // An actor without a token, such as an internal component, has its role in all clusters.
            return Grants::one(actor.role, ClusterScope::ALL).scope(permission);
        };
        match self.controller.read(|state| Some(state.tokens.get(id)?.grants.clone())) {
            Some(grants) => grants.scope(permission),
            None => ClusterScope::only([]),
        }
    }

    /// Returns whether this member can accept or reject the token without asking the leader: it has the token's id, and
    /// has compared its clock with those of the other members, so it can judge the expiry. Does not check the secret.
    #[must_use]
    pub fn can_judge(self, bearer: &Bearer) -> bool {
        !self.controller.inner.clock.is_unconfirmed()
            && self.controller.read(|state| state.tokens.contains_key(&bearer.id))
    }

    /// Waits until this member has every token that was created before the call.
    ///
    /// # Errors
    /// Returns [`ControlError::Unavailable`] immediately if there is no leader or this member has not caught up.
    pub async fn sync(self) -> Result<(), ControlError> {
        self.controller.ready()?;
        if self.controller.standing().leader.is_none() {
            return Err(RaftError::NoLeader.into());
        }
        // Wait for the next multiple of the interval, so that concurrent requests wake together and share one read.
        let remaining_ms = TOKEN_SYNC_INTERVAL_MS - self.controller.inner.clock.now().0 % TOKEN_SYNC_INTERVAL_MS;
        tokio::time::sleep(Duration::from_millis(remaining_ms)).await;
        self.controller.linearize().await
    }

    /// Returns whether an authenticated principal's token has been neither revoked nor expired.
    #[must_use]
    pub fn is_valid(self, actor: &Actor) -> bool {
        let Some(id) = &actor.token else { return true };
        let now = self.controller.now();
        self.controller.read(|state| state.tokens.get(id).is_some_and(|token| token.is_valid_for(actor, now)))
    }

    /// Catches up with the leader, then checks that the principal's token is still valid. The state machine checks the
    /// token of each command, so call this before work that does not go through a command.
    ///
    /// # Errors
    /// Fails like [`Controller::linearize`], and with [`Rejection::Forbidden`] if the token is no longer valid.
    pub async fn linearize_for(self, by: &Actor) -> Result<(), ControlError> {
        self.controller.linearize().await?;
        if self.is_valid(by) {
            return Ok(());
        }
        let action = "perform this request: its token is revoked or expired".to_owned();
        Err(Rejection::Forbidden { role: by.role.to_string(), action }.into())
    }

    /// Returns `None` if the token is revoked or has expired, and [`Duration::MAX`] if it never expires.
    #[must_use]
    pub fn time_until_expiry(self, id: &TokenId) -> Option<Duration> {
        let expires_at = self.controller.read(|state| state.tokens.get(id).map(|token| token.expires_at))?;
        let Some(end) = expires_at else { return Some(Duration::MAX) };
        let now = self.controller.now();
        (now < end).then(|| Duration::from_millis(end.0 - now.0))
    }

    /// Returns a number that rises shortly after a token has left this member's state.
    #[must_use]
    pub fn count_revocations(self) -> u64 {
        *self.memory.revocations.borrow()
    }

    /// Watches [`Self::count_revocations`].
    #[must_use]
    pub fn watch_revocations(self) -> watch::Receiver<u64> {
        self.memory.revocations.subscribe()
    }

    /// Creates a token that may access only `clusters`, and returns it as `sk_<id>_<secret>`. Only the hash of the
    /// secret is stored.
    ///
    /// # Errors
    /// Fails like [`Controller::submit`], and if `clusters` is empty. A retry with the same idempotency key fails,
    /// because the secret is not stored.
    pub async fn create(
        self,
        caller: &Caller,
        name: PrincipalName,
        role: Role,
        clusters: ClusterScope,
        expires_at: Option<Instant>,
    ) -> Result<(CommandReceipt, String), ControlError> {
        let id = ids::token_id(&self.controller.random().bits());
        let (op, bearer) = new_token(&self.controller.random().bits(), id, name, role, clusters, expires_at);
        let receipt = self.controller.submit(caller, op).await?;
        if receipt.repeated {
            let id = receipt.token.map_or_else(String::new, |id| format!(" {id}"));
            let reason = format!(
                "token{id} was created by an earlier request with this idempotency key, and its secret cannot be \
                 shown again: revoke it and create another"
            );
            return Err(Rejection::conflict_until(reason, Preparation::RevokeToken).into());
        }
        Ok((receipt, bearer))
    }
}

/// Raises [`Tokens::count_revocations`] if the set of tokens has changed.
pub(super) fn note_revocations(controller: &Controller) {
    let memory = &controller.inner.tokens;
    let mut known = memory.ids.lock();
    if controller.read(|state| state.tokens.keys().ne(known.iter())) {
        *known = controller.read(|state| state.tokens.keys().cloned().collect());
        memory.revocations.send_modify(|count| *count += 1);
    }
}

/// Returns the operation that creates a token, and the bearer string.
pub(super) fn new_token(
    random: &ids::Bits,
    id: TokenId,
    name: PrincipalName,
    role: Role,
    clusters: ClusterScope,
    expires_at: Option<Instant>,
) -> (Op, String) {
    let (secret_sha256, bearer) = new_secret(random, &id);
    (Op::CreateToken { id, name, role, clusters, secret_sha256, expires_at }, bearer)
}

/// Returns the hash of a new secret for the token `id`, and the bearer string.
fn new_secret(random: &ids::Bits, id: &TokenId) -> (String, String) {
    let secret = ids::secret(random);
    (sha256(&secret), format!("sk_{id}_{secret}"))
}

/// Returns the hash of a new secret for the console session `id`, and the value of the cookie.
fn new_cookie(random: &ids::Bits, id: &TokenId) -> (String, String) {
    let secret = ids::secret(random);
    (hash_cookie_secret(&secret), format!("{COOKIE_PREFIX}{id}_{secret}"))
}

fn hash_cookie_secret(secret: &str) -> String {
    sha256(&format!("{COOKIE_PREFIX}{secret}"))
}

pub(super) fn sha256(text: &str) -> String {
    hex(&Sha256::digest(text.as_bytes()))
}

impl Tokens<'_> {
    /// Creates a session that lasts at most `lifetime`. Returns it with its secret, in the form of `kind`.
    ///
    /// # Errors
    /// Fails if the commit fails, or if the account has used up its sign-ins for the day.
    pub async fn sign_in(
        self,
        credential: Credential,
        kind: SessionKind,
        source: Source,
        lifetime: Duration,
    ) -> Result<(Token, String), ControlError> {
        let id = ids::token_id(&self.controller.random().bits());
        let random = self.controller.random().bits();
        let (secret_sha256, secret) = match kind {
            SessionKind::Api => new_secret(&random, &id),
            SessionKind::Console => new_cookie(&random, &id),
        };
        let account = credential.account();
        let wait = if matches!(credential, Credential::Person { .. }) { LEADER_WAIT } else { Duration::ZERO };
        let deadline = time::Instant::now() + wait;
        let expires_at = self.controller.now().plus_ms(u64::try_from(lifetime.as_millis()).unwrap_or(u64::MAX));
        let op = Op::SignIn { id: id.clone(), credential, secret_sha256, expires_at, source };
        self.commit_sign_in(&account, op, deadline).await?;
        let session = self.get(&id).ok_or_else(|| Rejection::not_found("session", &id))?;
        info!(principal = %session.principal, grants = %session.grants, session = %id, %source, "signed in");
        Ok((session, secret))
    }

    /// Commits `op` unless `account` has reached its limit. Retries until `deadline` while the group is unavailable.
    async fn commit_sign_in(self, account: &AccountId, op: Op, deadline: time::Instant) -> Result<(), ControlError> {
        loop {
            // Hold the lock from the check of the limit until the commit, or concurrent sign-ins could all pass the
            // check.
            let guard = self.memory.session_lock.lock().await;
            let clock = &self.controller.inner.clock;
            self.controller.read(|state| state.check_sign_in_limit(account, state.now.max(clock.now())))?;
            match self.controller.submit(&Caller::system("sign-in"), op.clone()).await {
                // `Exists` means that an earlier attempt has committed, although it timed out.
                Ok(_) | Err(ControlError::Rejected(Rejection::Exists { .. })) => return Ok(()),
                Err(ControlError::Unavailable(_) | ControlError::Timeout) if time::Instant::now() < deadline => {}
                Err(error) => return Err(error),
            }
            drop(guard);
            sleep(RETRY_DELAY).await;
        }
    }

    /// Ends a session on all members.
    ///
    /// # Errors
    /// Fails if the commit fails, or if the token is no session.
    pub async fn sign_out(self, id: &TokenId, source: Source) -> Result<(), ControlError> {
        let _guard = self.memory.session_lock.lock().await;
        let session = self.get(id).filter(|token| token.session_of.is_some());
        let session = session.ok_or_else(|| Rejection::conflict(format!("token {id} is not a session")))?;
        self.controller.submit(&Caller::system("sign-out"), Op::SignOut { id: id.clone() }).await?;
        info!(principal = %session.principal, session = %id, %source, "signed out");
        Ok(())
    }
}
