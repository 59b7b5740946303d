//! The secrets of one sign-in. All are derived from the sign-in attempt, which the browser or the CLI keeps. The
//! controllers therefore store nothing between the steps, and any of them can finish a sign-in.

use openidconnect::{Nonce, PkceCodeVerifier};
use sha2::{Digest as _, Sha256};
use slotkeeper_core::domain::hex;

pub fn generate_attempt() -> String {
    hex(&rand::random::<[u8; 32]>())
}

/// The state ties the browser's return to this sign-in.
pub fn derive_state(attempt: &str) -> String {
    derive("state", attempt)
}

/// The nonce ties the ID token to this sign-in.
pub fn derive_nonce(attempt: &str) -> Nonce {
    Nonce::new(derive("nonce", attempt))
}

/// The PKCE verifier keeps anyone else from using the one-time code.
pub fn derive_verifier(attempt: &str) -> PkceCodeVerifier {
    PkceCodeVerifier::new(derive("verifier", attempt))
}

/// Returns 64 hex digits that reveal neither the attempt nor what is derived from it for another purpose.
fn derive(purpose: &str, attempt: &str) -> String {
    hex(&Sha256::digest(format!("slotkeeper.oidc.{purpose}.{attempt}")))
}
