//! The types and limits of signing in. `apply::sessions` has the handlers.
//!
//! A user proves a [`Credential`], which is an API token or a person's sign-in at an identity provider, and gets a
//! session. The person or the API token is the [`Account`] of that session, for which the state counts the sign-ins.

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use slotkeeper_core::domain::{Grants, Instant, Person, Principal, TokenId};

/// Maximum number of sessions. A further sign-in ends the oldest.
pub const SESSIONS_MAX: usize = 1024;
/// Maximum number of sessions of one account. A further sign-in ends its oldest.
pub const SESSIONS_PER_ACCOUNT_MAX: usize = 16;
/// Maximum number of accounts. A further account replaces the one that has not signed in for the longest time.
pub const ACCOUNTS_MAX: usize = 4096;
/// Maximum number of sign-ins of one account in a day, so that they cannot displace other audit records.
pub const SIGN_INS_PER_DAY_MAX: u32 = 100;

const DAY_MS: u64 = 24 * 3600 * 1000;

/// What a sign-in has proved.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Credential {
    /// The user holds this token. The session has its principal and grants, and ends with it.
    Token(TokenId),
    /// The identity provider has authenticated a person.
    Person {
        /// The person.
        person: Arc<Person>,
        /// The roles to which the person's claims are mapped.
        grants: Grants,
    },
}

impl Credential {
    /// Returns the account that signs in.
    #[must_use]
    pub fn account(&self) -> AccountId {
        match self {
            Self::Token(id) => id.into(),
            Self::Person { person, .. } => AccountId(Principal::Person(Arc::clone(person)).id().to_string()),
        }
    }
}

/// Identifies an account: the ID of a token or of a person.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct AccountId(String);

impl From<&TokenId> for AccountId {
    fn from(id: &TokenId) -> Self {
        Self(id.to_string())
    }
}

/// The recent sign-ins of a person or a token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Account {
    /// The start of the day in which `sign_ins` are counted.
    pub counted_since: Instant,
    /// The number of sign-ins since then.
    pub sign_ins: u32,
}

impl Account {
    /// Returns the number of sign-ins that count against the daily limit.
    #[must_use]
    pub fn count_sign_ins(&self, now: Instant) -> u32 {
        let is_counted = self.counted_since <= now && now.since_ms(self.counted_since) < DAY_MS;
        if is_counted { self.sign_ins } else { 0 }
    }
}

/// Where a request came from.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Source {
    /// The other end of the connection. `None` for a request from within the process.
    pub address: Option<IpAddr>,
    /// The last address in `X-Forwarded-For`. It is trustworthy only if `address` is a proxy that sets the header.
    pub forwarded_for: Option<IpAddr>,
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.address {
            Some(address) => address.fmt(f)?,
            None => f.write_str("this process")?,
        }
        self.forwarded_for.map_or(Ok(()), |address| write!(f, " (forwarded for {address})"))
    }
}
