//! Holds the name of an enum variant that a newer release has added.
//!
//! During an upgrade, releases exchange codes, such as those of checks and causes. An enum of such codes has a variant
//! with a [`NewerName`], so that an older client or member can read an unknown code and pass it on.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::Invalid;

const MAX_BYTES: usize = 31;

/// The name of a check or a cause that this release does not know: 1 to 31 lowercase letters, digits and hyphens.
///
/// Clients and members keep such a name unchanged, so that a release can add one without breaking the previous release.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct NewerName {
    // An array keeps the enums that contain the name `Copy`.
    bytes: [u8; MAX_BYTES],
    length: u8,
}

impl NewerName {
    /// Returns the name.
    #[must_use]
    pub fn as_str(&self) -> &str {
        str::from_utf8(&self.bytes[..usize::from(self.length)]).expect("the name is ASCII")
    }
}

impl TryFrom<String> for NewerName {
    type Error = Invalid;
    fn try_from(text: String) -> Result<Self, Invalid> {
        let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
        if text.is_empty() || text.len() > MAX_BYTES || !text.bytes().all(is_allowed) {
            return Err(Invalid::new(
                "name",
                format!("expected 1 to {MAX_BYTES} lowercase letters, digits and hyphens"),
            ));
        }
        let mut bytes = [0; MAX_BYTES];
        bytes[..text.len()].copy_from_slice(text.as_bytes());
        Ok(Self { bytes, length: u8::try_from(text.len()).expect("the length was checked") })
    }
}

impl From<NewerName> for String {
    fn from(name: NewerName) -> Self {
        name.as_str().to_owned()
    }
}

impl fmt::Debug for NewerName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.as_str().fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use serde_json::{from_value, json, to_value};

    use crate::domain::{Ack, CauseCode, FindingCode};

    #[test]
    fn newer_names_keep_their_text_and_their_order() {
        // Members hash the acknowledgements in this order, whether or not they know each name.
        let sorted = json!(["abort", "m-newer", "zone-single", "keys-lost-2", "lost-node:n1"]);
        assert_eq!(to_value(from_value::<BTreeSet<Ack>>(sorted.clone()).unwrap()).unwrap(), sorted);
        assert_eq!(to_value(from_value::<CauseCode>(json!("newer")).unwrap()).unwrap(), "newer");
        assert_eq!(from_value::<CauseCode>(json!("data-loss")).unwrap(), CauseCode::DataLoss);
        assert_eq!(from_value::<FindingCode>(json!("data-loss")).unwrap(), FindingCode::DataLoss);
    }

    #[test]
    fn malformed_names_are_refused() {
        for text in ["", "Upper", "a b", "\u{1b}[2J", "é", &"a".repeat(32)] {
            assert!(from_value::<FindingCode>(json!(text)).is_err(), "{text}");
        }
    }
}
