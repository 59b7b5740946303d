//! Principals: who does something. Besides a person or a program, that can be slotkeeper itself.
//!
//! Plans, approvals and audit records store the principal that made them.

use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use super::Role;
use crate::domain::{PrincipalName, TokenId, hex};

/// Someone whom an identity provider has authenticated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Person {
    /// The name at the time of the sign-in. People can often choose it, so it proves nothing.
    pub name: String,
    /// The email address at the time of the sign-in, if the provider has verified it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub email: Option<String>,
    /// The URL of the provider.
    pub issuer: String,
    /// The person's permanent ID at the provider.
    pub subject: String,
}

/// Writes `NAME <EMAIL>`, or `NAME <subject ID>` without a verified address. The name of a program has no brackets.
impl fmt::Display for Person {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = sanitize_name(&self.name);
        match &self.email {
            Some(email) => write!(f, "{name} <{}>", escape_id(email)),
            None => write!(f, "{name} <subject {}>", escape_id(&self.subject)),
        }
    }
}

/// Keeps letters, digits and ordinary punctuation. With other characters, a name could imitate the angle brackets, push
/// them out of sight, or reorder the text around it.
fn sanitize_name(name: &str) -> String {
    let kept: String = name.chars().filter(|&character| is_allowed_in_name(character)).collect();
    kept.split_whitespace().collect::<Vec<_>>().join(" ")
}

fn is_allowed_in_name(character: char) -> bool {
    /// The Hangul fillers are letters that look like spaces.
    const BLANK_LETTERS: &str = "\u{115f}\u{1160}\u{3164}\u{ffa0}";
    if "<>".contains(character) || BLANK_LETTERS.contains(character) {
        return false;
    }
    if character.is_alphanumeric() || character.is_ascii_graphic() || " ’·・".contains(character) {
        return true;
    }
    is_combining_mark(character)
}

/// The standard library has no test for combining marks, such as accents. But `escape_debug` escapes such a mark only
/// if it stands alone, whereas it escapes an invisible character after a letter too.
fn is_combining_mark(character: char) -> bool {
    let is_escaped_alone = character.escape_debug().len() > 1;
    let is_kept_after_letter = format!("a{character}").escape_debug().count() == 2;
    is_escaped_alone && is_kept_after_letter
}

/// Escapes everything but visible ASCII, so that two different addresses or subjects never look the same.
fn escape_id(id: &str) -> String {
    let escape = |c: char| {
        if c.is_ascii_graphic() && !"<>\\".contains(c) { c.to_string() } else { c.escape_unicode().to_string() }
    };
    id.chars().map(escape).collect()
}

/// Who does something. Cheap to clone.
///
/// Equality includes names and addresses, which can change. Use [`Self::is`] to compare identities.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum Principal {
    /// Someone who has signed in with the identity provider.
    Person(Arc<Person>),
    /// The holder of a token. Tokens with the same name are one program, so that one can replace another.
    Program {
        /// The name of the token.
        name: PrincipalName,
        /// Who created the token. `None` for a caller without a token, as in development mode.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        created_by: Option<Arc<Principal>>,
    },
    /// A task of the controller.
    System {
        /// The task, such as `executor`.
        name: PrincipalName,
    },
}

impl Principal {
    /// Returns the principal of a task of the controller, such as `executor`.
    ///
    /// # Panics
    /// Panics if `name` is not a valid name.
    #[must_use]
    pub fn system(name: &str) -> Self {
        Self::System { name: PrincipalName::new(name).expect("the names of tasks are valid") }
    }

    /// Returns a program that has no token, and therefore no creator.
    #[must_use]
    pub const fn program(name: PrincipalName) -> Self {
        Self::Program { name, created_by: None }
    }

    /// Returns the program of a token that this principal creates.
    ///
    /// A person remains the creator through any chain of tokens. Otherwise, a second token would hide the person.
    #[must_use]
    pub fn create_program(&self, name: PrincipalName) -> Self {
        // Store only one level: the person at the start of the chain, or else this principal without its creator.
        let creator = match (self.person(), self) {
            (Some(person), _) => Self::Person(Arc::clone(person)),
            (None, Self::Program { name, .. }) => Self::program(name.clone()),
            (None, other) => other.clone(),
        };
        Self::Program { name, created_by: Some(Arc::new(creator)) }
    }

    /// Returns the identity, which stays the same if a person's name changes or a program gets a new token.
    #[must_use]
    pub fn id(&self) -> PrincipalId {
        PrincipalId(match self {
            Self::Person(person) => {
                // An issuer is a URL, so it has no space.
                let hash = Sha256::digest(format!("{} {}", person.issuer, person.subject));
                format!("person:{}", hex(&hash[..16]))
            }
            Self::Program { .. } | Self::System { .. } => self.to_string(),
        })
    }

    /// Returns whether both have the same identity.
    #[must_use]
    pub fn is(&self, other: &Self) -> bool {
        self.id() == other.id()
    }

    /// Returns whether this is a task of the controller.
    #[must_use]
    pub const fn is_system(&self) -> bool {
        matches!(self, Self::System { .. })
    }

    /// Returns this person, or the person who created this program's token.
    #[must_use]
    pub fn person(&self) -> Option<&Arc<Person>> {
        match self {
            Self::Person(person) => Some(person),
            Self::Program { created_by, .. } => created_by.as_ref()?.person(),
            Self::System { .. } => None,
        }
    }

    /// Returns the person or the program that created this program's token. Returns `None` if the controller itself
    /// did.
    #[must_use]
    pub fn creator(&self) -> Option<&Self> {
        let Self::Program { created_by, .. } = self else { return None };
        created_by.as_deref().filter(|creator| !creator.is_system())
    }

    /// Names the principal for a reviewer, with the creator of a token: `deploy (token created by admin)`.
    #[must_use]
    pub fn describe(&self) -> String {
        match self.creator() {
            Some(creator) => format!("{self} (token created by {creator})"),
            None => self.to_string(),
        }
    }
}

/// Each kind has its own form, so no principal looks like one of another kind.
impl fmt::Display for Principal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Person(person) => write!(f, "{person}"),
            Self::Program { name, .. } => write!(f, "{name}"),
            Self::System { name } => write!(f, "system:{name}"),
        }
    }
}

/// The identity of a principal as a short key without slashes: `deploy`, `system:executor`, or `person:` and a hash of
/// the issuer and the subject.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct PrincipalId(String);

impl fmt::Display for PrincipalId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

/// A principal with the authority that it uses for one request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Actor {
    /// Who asks.
    pub principal: Principal,
    /// The role that permits the request. See [`super::Grants::select_role`].
    pub role: Role,
    /// The token or the session, if any.
    pub token: Option<TokenId>,
}

impl Actor {
    /// Returns a task of the controller, which may do everything.
    ///
    /// # Panics
    /// Panics if `name` is not a valid name.
    #[must_use]
    pub fn system(name: &str) -> Self {
        Self { principal: Principal::system(name), role: Role::System, token: None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn person(issuer: &str, subject: &str, name: &str, email: Option<&str>) -> Principal {
        let [issuer, subject, name] = [issuer, subject, name].map(str::to_owned);
        Principal::Person(Arc::new(Person { name, email: email.map(str::to_owned), issuer, subject }))
    }

    #[test]
    fn identity_depends_on_the_kind_the_issuer_and_the_subject() {
        let distinct = [
            person("https://a", "1", "admin", None),
            person("https://a", "admin", "admin", None),
            person("https://b", "1", "admin", None),
            Principal::program("admin".parse().unwrap()),
            Principal::system("admin"),
        ];
        for (row, one) in distinct.iter().enumerate() {
            for (column, other) in distinct.iter().enumerate() {
                assert_eq!(one.is(other), row == column, "{one:?} {other:?}");
            }
        }
        assert!(distinct[0].is(&person("https://a", "1", "renamed", Some("new@example.org"))));
        assert!(distinct[3].is(&distinct[0].create_program("admin".parse().unwrap())));
    }

    #[test]
    fn name_keeps_its_letters_and_cannot_imitate_an_address() {
        for (name, email, expected) in [
            ("José O'Neil", Some("jose@example.org"), "José O'Neil <jose@example.org>"),
            ("Jose\u{301} 山田", None, "Jose\u{301} 山田 <subject 7>"),
            ("admin", None, "admin <subject 7>"),
            ("Ann <ann@example.org>", None, "Ann ann@example.org <subject 7>"),
            ("Ann ＜ann@example.org＞\u{2800}\u{3164}    .", None, "Ann ann@example.org . <subject 7>"),
            ("Ann", Some("\u{430}nn@example.org\u{200b}"), r"Ann <\u{430}nn@example.org\u{200b}>"),
            ("Ann\u{202e}\u{200b}\u{1b}\n\u{2028}", None, "Ann <subject 7>"),
        ] {
            assert_eq!(person("https://a", "7", name, email).to_string(), expected);
        }
    }

    #[test]
    fn chain_of_tokens_keeps_the_person_and_does_not_grow() {
        let create = |creator: &Principal, name: &str| creator.create_program(name.parse().unwrap());
        let ann = person("https://a", "1", "Ann", None);
        assert_eq!(create(&create(&ann, "one"), "two").creator(), Some(&ann));
        let first = create(&Principal::system("bootstrap"), "admin");
        assert_eq!(
            serde_json::json!(create(&create(&first, "one"), "two")),
            serde_json::json!({"kind": "program", "name": "two", "created_by": {"kind": "program", "name": "one"}})
        );
    }
}
