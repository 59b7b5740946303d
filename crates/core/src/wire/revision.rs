//! Revisions of resources: `r<n>` in bodies, quoted in `ETag` and `If-Match`.
//!
//! A client sends the revision that it has read in `If-Match`. Its change then fails if someone else has changed the
//! resource meanwhile.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::domain::Invalid;

/// The revision of a cluster, node, shard or plan. Starts at `r1` and increases with every change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(try_from = "String", into = "String")]
#[cfg_attr(feature = "openapi", schema(value_type = String, pattern = "^r(0|[1-9][0-9]{0,19})$", example = "r3"))]
pub struct Revision(pub u64);

impl Revision {
    /// Returns the quoted entity tag.
    #[must_use]
    pub fn etag(self) -> String {
        format!("\"{self}\"")
    }
}

impl fmt::Display for Revision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "r{}", self.0)
    }
}

/// Parses `r<n>`, with or without quotes.
impl FromStr for Revision {
    type Err = Invalid;
    fn from_str(text: &str) -> Result<Self, Invalid> {
        let bare = text.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')).unwrap_or(text);
        bare.strip_prefix('r')
            .filter(|digits| crate::domain::is_plain_number(digits))
            .and_then(|digits| digits.parse().ok())
            .map(Self)
            .ok_or_else(|| {
                let excerpt: String = text.chars().take(40).collect();
                Invalid::new("revision", format!("invalid value {excerpt:?}: expected a revision such as \"r3\""))
            })
    }
}

impl TryFrom<String> for Revision {
    type Error = Invalid;
    fn try_from(text: String) -> Result<Self, Invalid> {
        text.parse()
    }
}

impl From<Revision> for String {
    fn from(revision: Revision) -> Self {
        revision.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn revision_parses_only_its_canonical_form() {
        assert_eq!("\"r17\"", Revision(17).etag());
        assert_eq!(Ok(Revision(17)), "\"r17\"".parse());
        assert_eq!(Ok(Revision(17)), "r17".parse());
        for bad in ["", "r", "17", "r-1", "r01", "r+1", "r1 ", "\"r1", "W/\"r1\"", "r18446744073709551616", "*"] {
            assert!(bad.parse::<Revision>().is_err(), "{bad}");
        }
    }
}
