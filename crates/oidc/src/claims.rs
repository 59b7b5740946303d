//! Reads a person's name, email address and groups from claims.
//!
//! Claims arrive in one or two JSON objects, called *documents* here: the ID token, and possibly the response of the
//! provider's `UserInfo` endpoint. The first document that has a claim decides its value.

use serde_json::{Map, Value};

/// The claims that can hold a person's name, in order of preference.
const NAME_CLAIMS: [&str; 2] = ["name", "preferred_username"];
const NAME_MAX_CHARS: usize = 100;
/// The limit of RFC 5321, section 4.5.3.1.3, without the angle brackets.
const EMAIL_MAX_BYTES: usize = 254;

/// The claims of the ID token, and then those of the `UserInfo` endpoint if it was asked.
#[derive(Debug)]
pub struct Claims(pub Vec<Map<String, Value>>);

impl Claims {
    /// Returns the first name that is not blank, cut to `NAME_MAX_CHARS`.
    pub fn find_name(&self) -> Option<String> {
        for claim in NAME_CLAIMS {
            let name = self.find(claim).and_then(Value::as_str).unwrap_or_default().trim();
            if !name.is_empty() {
                return Some(name.chars().take(NAME_MAX_CHARS).collect());
            }
        }
        None
    }

    /// Returns the email address if the provider has verified it.
    ///
    /// The address and its status must come from one document. The two documents can name different addresses.
    pub fn find_verified_email(&self) -> Option<&str> {
        let document =
            self.0.iter().find(|document| document.contains_key("email") && document.contains_key("email_verified"))?;
        let email = document["email"].as_str()?;
        let is_verified = document["email_verified"] == true;
        let is_well_formed = email.len() <= EMAIL_MAX_BYTES && is_email(email);
        (is_verified && is_well_formed).then_some(email)
    }

    /// Returns the names in the claim at `path`, which can be one string or a list.
    pub fn find_groups(&self, path: &str) -> Option<Vec<&str>> {
        match self.find(path)? {
            Value::Array(names) => Some(names.iter().filter_map(Value::as_str).collect()),
            Value::String(name) => Some(vec![name]),
            _ => None,
        }
    }

    /// Returns whether Microsoft Entra ID has left out the groups because the person has too many.
    ///
    /// Source: "Groups overage claim" in Microsoft's ID token claims reference.
    pub fn has_group_overage(&self) -> bool {
        self.find("_claim_names.groups").is_some() || self.find("hasgroups").is_some()
    }

    fn find(&self, path: &str) -> Option<&Value> {
        self.0.iter().find_map(|document| find_nested(document, path))
    }
}

/// Follows a path whose keys are separated by dots. A key can itself contain dots, as a URL or a client ID does.
fn find_nested<'a>(object: &'a Map<String, Value>, path: &str) -> Option<&'a Value> {
    if let Some(value) = object.get(path) {
        return Some(value);
    }
    // For `a.b.c`, look for `b.c` in `a`, and then for `c` in `a.b`.
    for (dot, _) in path.match_indices('.') {
        let (key, rest) = (&path[..dot], &path[dot + 1..]);
        let Some(inner) = object.get(key).and_then(Value::as_object) else { continue };
        if let Some(value) = find_nested(inner, rest) {
            return Some(value);
        }
    }
    None
}

/// Returns whether `text` has the form `user@domain`. A second `@` would make its domain ambiguous.
pub fn is_email(text: &str) -> bool {
    let is_part = |part: &str| {
        !part.is_empty() && !part.contains(|c: char| c.is_whitespace() || c.is_control() || "@<>".contains(c))
    };
    text.split_once('@').is_some_and(|(user, domain)| is_part(user) && is_part(domain))
}
