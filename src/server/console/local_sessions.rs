//! Console sessions that only this member knows.
//!
//! A session is normally committed through Raft, which is impossible while the group has no leader. Operators need the
//! console most at that time, so a sign-in with an API token then creates a session in this member's memory. The
//! browser gets a random secret, and each of its requests is made with the token for which that secret stands.

use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use sha2::{Digest as _, Sha256};
use slotkeeper_core::domain::hex;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use crate::controller::Bearer;

const LIFETIME_MAX: Duration = Duration::from_secs(3600);
/// A further sign-in with the same token ends its oldest session.
const SESSIONS_PER_TOKEN_MAX: usize = 16;

struct Session {
    secret_sha256: [u8; 32],
    token: Bearer,
    expires_at: Instant,
    /// Sends nothing. Its receivers notice when the session is dropped.
    alive: watch::Sender<()>,
}

#[derive(Default)]
pub struct LocalSessions(Mutex<Vec<Session>>);

impl LocalSessions {
    /// Returns the secret of a new session that stands for `token`, which must be valid.
    pub fn create(&self, token: Bearer, lifetime: Duration) -> String {
        let secret = hex(&rand::random::<[u8; 32]>());
        let mut sessions = self.lock();
        let own: Vec<usize> = (0..sessions.len()).filter(|index| sessions[*index].token == token).collect();
        if own.len() >= SESSIONS_PER_TOKEN_MAX {
            sessions.remove(own[0]);
        }
        let expires_at = Instant::now() + lifetime.min(LIFETIME_MAX);
        let secret_sha256 = Sha256::digest(&secret).into();
        sessions.push(Session { secret_sha256, token, expires_at, alive: watch::Sender::default() });
        secret
    }

    /// Returns the token that `secret` stands for.
    pub fn find_token(&self, secret: &str) -> Option<Bearer> {
        let hash: [u8; 32] = Sha256::digest(secret).into();
        self.lock().iter().find(|session| session.secret_sha256 == hash).map(|session| session.token.clone())
    }

    /// Returns a future that completes when the session with `secret` ends or expires.
    pub fn wait_for_end(&self, secret: &str) -> Option<impl Future<Output = ()> + use<>> {
        let hash: [u8; 32] = Sha256::digest(secret).into();
        let sessions = self.lock();
        let session = sessions.iter().find(|session| session.secret_sha256 == hash)?;
        let mut alive = session.alive.subscribe();
        let expires_at = session.expires_at;
        Some(async move { _ = timeout_at(expires_at, alive.changed()).await })
    }

    /// Ends the session with `secret`. Returns whether there was one.
    pub fn end(&self, secret: &str) -> bool {
        let hash: [u8; 32] = Sha256::digest(secret).into();
        self.lock().extract_if(.., |session| session.secret_sha256 == hash).count() > 0
    }

    /// Returns the sessions that have not expired.
    fn lock(&self) -> MutexGuard<'_, Vec<Session>> {
        let mut sessions = self.0.lock();
        sessions.retain(|session| Instant::now() < session.expires_at);
        sessions
    }
}
