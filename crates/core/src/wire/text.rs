//! Validated free text from API callers, such as reasons and error messages.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::domain::Invalid;

/// Maximum length of a [`Text`].
pub const TEXT_MAX_BYTES: usize = 1024;

/// Free text of at most 1024 bytes. Bidirectional formatting characters and control characters other than newline and
/// tab are not allowed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(try_from = "String", into = "String")]
#[cfg_attr(feature = "openapi", schema(value_type = String, max_length = 1024, example = "capacity for spring sale"))]
pub struct Text(String);

impl Text {
    /// Validates `text`.
    ///
    /// # Errors
    /// Returns [`Invalid`] if the text is too long or contains a forbidden character.
    pub fn new(text: &str) -> Result<Self, Invalid> {
        if text.len() > TEXT_MAX_BYTES {
            return Err(Invalid::new("text", format!("is longer than {TEXT_MAX_BYTES} bytes")));
        }
        match text.chars().find(|&c| is_forbidden(c)) {
            Some(bad) => Err(Invalid::new("text", format!("contains the forbidden character {bad:?}"))),
            None => Ok(Self(text.to_owned())),
        }
    }

    /// Returns the text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// Matches characters that can hide or reorder displayed text (see Unicode UAX #9).
fn is_forbidden(c: char) -> bool {
    (c.is_control() && c != '\n' && c != '\t')
        || matches!(c, '\u{061c}' | '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
        || matches!(c, '\u{2028}' | '\u{2029}' | '\u{feff}')
}

impl fmt::Display for Text {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

impl TryFrom<String> for Text {
    type Error = Invalid;
    fn try_from(text: String) -> Result<Self, Invalid> {
        Self::new(&text)
    }
}

impl From<Text> for String {
    fn from(text: Text) -> Self {
        text.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_rejects_control_characters_and_excess_length() {
        assert_eq!("Größe, 容量\n", Text::new("Größe, 容量\n").unwrap().as_str());
        for bad in ["a\u{202e}b", "a\0", "\u{1b}[31m", "\u{7f}", "\u{2066}x", &"x".repeat(1025)] {
            assert!(Text::new(bad).is_err(), "{bad:?}");
        }
    }
}
