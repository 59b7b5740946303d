//! Decides which roles a person gets after signing in through an OIDC identity provider.
//!
//! The configuration has [`Rule`]s for groups, email addresses and email domains. They are matched against the person's
//! claims. Each matching rule yields a *grant*: one role on some or all clusters. A person without a grant cannot sign
//! in.

use std::collections::BTreeSet;

use serde::Deserialize;
use slotkeeper_core::domain::{ClusterScope, Grant, Grants, Role};

use crate::claims::{Claims, is_email};

/// Claims that people can often edit, and that a provider need not verify: the texts among the standard claims of OIDC
/// Core 1.0, section 5.1, and the user names of Microsoft Entra ID.
const PROFILE_CLAIMS: [&str; 17] = [
    "name",
    "given_name",
    "family_name",
    "middle_name",
    "nickname",
    "preferred_username",
    "profile",
    "picture",
    "website",
    "email",
    "gender",
    "zoneinfo",
    "locale",
    "phone_number",
    "address",
    "upn",
    "unique_name",
];

/// A role for the people in a group, with an email address, or in a domain.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Rule {
    /// The group, address or domain.
    pub name: String,
    /// The role of those people.
    pub role: Role,
    /// The clusters on which they have the role.
    #[serde(default)]
    pub clusters: ClusterScope,
}

/// Who gets which role. A person gets the roles of all rules that match.
#[derive(Clone, Debug)]
pub struct Mapping {
    /// The claim that lists a person's groups. Dots lead to a nested claim, as in `realm_access.roles`.
    pub groups_claim: String,
    /// Rules for the groups in that claim.
    pub groups: Vec<Rule>,
    /// Rules for verified email addresses. They ignore ASCII case.
    pub emails: Vec<Rule>,
    /// Rules for the domains of verified email addresses. They ignore ASCII case, and match no subdomain.
    pub domains: Vec<Rule>,
}

impl Mapping {
    /// Returns a message that names the first invalid setting.
    pub(crate) fn validate(&self) -> Result<(), String> {
        let claim = &self.groups_claim;
        if is_profile_claim(claim) {
            return Err(format!(
                "groups_claim {claim:?} would grant roles by a value that people may be able to choose; use \
                 [[oidc.emails]] or [[oidc.domains]], which accept only verified addresses"
            ));
        }
        if self.groups.is_empty() && !self.uses_email() {
            return Err(
                "no person has a role: add an [[oidc.groups]], [[oidc.emails]] or [[oidc.domains]] table".to_owned()
            );
        }
        for rule in self.groups.iter().chain(&self.emails).chain(&self.domains) {
            rule.validate_grant()?;
        }
        if let Some(rule) = self.emails.iter().find(|rule| !is_literal_email(&rule.name)) {
            return Err(format!("emails: {:?} is not an address such as olga@example.org", rule.name));
        }
        if let Some(rule) = self.domains.iter().find(|rule| !is_literal_email(&format!("user@{}", rule.name))) {
            return Err(format!("domains: {:?} is not a domain such as example.org", rule.name));
        }
        Ok(())
    }

    /// Returns whether `scope` provides a person's name or address, or the claim that the rules read.
    pub(crate) fn needs_scope(&self, scope: &str) -> bool {
        match scope {
            "profile" | "email" => true,
            "groups" => !self.groups.is_empty() && self.groups_claim == "groups",
            _ => false,
        }
    }

    /// Returns whether some rules need a claim that `claims` lacks. The caller then asks the provider for more claims.
    pub(crate) fn needs_more_than(&self, claims: &Claims) -> bool {
        let lacks_groups = !self.groups.is_empty() && claims.find_groups(&self.groups_claim).is_none();
        let lacks_email = self.uses_email() && claims.find_verified_email().is_none();
        lacks_groups || lacks_email
    }

    /// Returns the roles of all matching rules, or why no rule matches.
    pub(crate) fn find_grants(&self, claims: &Claims) -> Result<Grants, String> {
        let groups = claims.find_groups(&self.groups_claim).unwrap_or_default();
        let mut rules: Vec<&Rule> = self.groups.iter().filter(|rule| groups.contains(&rule.name.as_str())).collect();
        if let Some(email) = claims.find_verified_email()
            && let Some((_, domain)) = email.split_once('@')
        {
            rules.extend(self.emails.iter().filter(|rule| rule.name.eq_ignore_ascii_case(email)));
            rules.extend(self.domains.iter().filter(|rule| rule.name.eq_ignore_ascii_case(domain)));
        }
        if rules.is_empty() {
            return Err(self.explain_refusal(claims));
        }
        Ok(rules.into_iter().map(|rule| Grant { role: rule.role, clusters: rule.clusters.clone() }).collect())
    }

    /// Says for each configured kind of rule why none has matched.
    fn explain_refusal(&self, claims: &Claims) -> String {
        let mut reasons = Vec::new();
        if !self.groups.is_empty() {
            let claim = &self.groups_claim;
            reasons.push(match claims.find_groups(claim) {
                Some(groups) => format!("none of the groups {groups:?} is mapped to a role"),
                None if claim == "groups" && claims.has_group_overage() => {
                    "the identity provider left out the groups, because the person is in too many (group overage); in \
                     Microsoft Entra ID, send only the groups that are assigned to the application, or use app roles \
                     with groups_claim = \"roles\""
                        .to_owned()
                }
                None => format!("the identity provider sent no claim {claim:?} with groups"),
            });
        }
        if self.uses_email() {
            reasons.push(match claims.find_verified_email() {
                Some(email) => format!("neither {email:?} nor its domain is mapped to a role"),
                None => "the identity provider sent no verified email address".to_owned(),
            });
        }
        reasons.join(", and ")
    }

    const fn uses_email(&self) -> bool {
        !self.emails.is_empty() || !self.domains.is_empty()
    }
}

impl Rule {
    fn validate_grant(&self) -> Result<(), String> {
        let Self { name, role, clusters } = self;
        let is_internal_role = !Role::OF_TOKENS.contains(role);
        if is_internal_role {
            return Err(format!("{name:?}: role {role} is reserved for internal use"));
        }
        let allows_no_cluster = clusters.names().is_some_and(BTreeSet::is_empty);
        if allows_no_cluster {
            return Err(format!("{name:?}: clusters is empty; omit it to allow all clusters"));
        }
        Ok(())
    }
}

/// A person who can edit the groups claim could choose their own role. Only the first part of `path` is compared, which
/// also covers a nested claim such as `address.country`, and a translated one such as `name#de`.
fn is_profile_claim(path: &str) -> bool {
    path.split(['.', '#']).next().is_some_and(|first| PROFILE_CLAIMS.contains(&first))
}

/// Rules have no wildcards, so a `*` is rejected instead of being compared literally.
fn is_literal_email(text: &str) -> bool {
    is_email(text) && !text.contains('*')
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn mapping(groups_claim: &str) -> Mapping {
        let rules = |list: Value| serde_json::from_value(list).unwrap();
        Mapping {
            groups_claim: groups_claim.to_owned(),
            groups: rules(json!([
                {"name": "shop", "role": "engineer", "clusters": ["a"]},
                {"name": "search", "role": "engineer", "clusters": ["b"]},
                {"name": "platform", "role": "engineer"},
                {"name": "staff", "role": "viewer"},
            ])),
            emails: rules(json!([{"name": "kim@example.org", "role": "admin"}])),
            domains: rules(json!([{"name": "example.org", "role": "client"}])),
        }
    }

    /// `documents` has the claims of the ID token, and optionally those of the `UserInfo` endpoint.
    fn find(groups_claim: &str, documents: &Value) -> Option<String> {
        let claims = Claims(serde_json::from_value(documents.clone()).unwrap());
        mapping(groups_claim).find_grants(&claims).ok().map(|grants| grants.to_string())
    }

    #[test]
    fn roles_of_all_groups_add_up() {
        for (groups, expected) in [
            (json!(["staff", "shop"]), Some("engineer on a; viewer")),
            (json!(["search", "shop"]), Some("engineer on a,b")),
            (json!(["shop", "platform"]), Some("engineer")),
            (json!("staff"), Some("viewer")),
            (json!(["guests", "Staff"]), None),
        ] {
            assert_eq!(find("groups", &json!([{"groups": groups}])).as_deref(), expected, "{groups}");
        }
    }

    #[test]
    fn only_a_verified_address_grants_a_role() {
        let verified = |email: &str| json!({"email": email, "email_verified": true});
        let unverified = json!({"email": "kim@example.org", "email_verified": false});
        for (documents, expected) in [
            (json!([verified("Kim@Example.org")]), Some("admin; client")),
            (json!([{"groups": ["staff"]}, verified("lee@example.org")]), Some("viewer; client")),
            (json!([{"email": "kim@example.org"}, verified("lee@example.org")]), Some("client")),
            (json!([unverified]), None),
            (json!([unverified, verified("kim@example.org")]), None),
            (json!([{"email": "kim@example.org"}]), None),
            (json!([{"email": "kim@example.org"}, {"email_verified": true}]), None),
            (json!([verified("kim@evil-example.org")]), None),
            (json!([verified("kim@sub.example.org")]), None),
            (json!([verified("kim@evil.test@example.org")]), None),
            (json!([verified("kim@example.org@evil.test")]), None),
            // The Kelvin sign is a K in Unicode's case folding.
            (json!([verified("\u{212a}im@example.org")]), Some("client")),
        ] {
            assert_eq!(find("groups", &documents).as_deref(), expected, "{documents}");
        }
    }

    #[test]
    fn path_leads_to_nested_claims_and_to_keys_with_dots() {
        for (path, claims, is_found) in [
            ("realm_access.roles", json!({"realm_access": {"roles": ["staff"]}}), true),
            ("resource_access.a.b.roles", json!({"resource_access": {"a": {}, "a.b": {"roles": ["staff"]}}}), true),
            ("https://example.org/roles", json!({"https://example.org/roles": ["staff"]}), true),
            ("realm_access.roles", json!({"realm_access": ["staff"], "roles": ["staff"]}), false),
            ("realm_access.", json!({"realm_access": {"roles": ["staff"]}}), false),
        ] {
            assert_eq!(find(path, &json!([claims])).is_some(), is_found, "{path} {claims}");
        }
    }

    #[test]
    fn claims_that_people_can_edit_and_wildcards_are_refused() {
        assert_eq!(mapping("realm_access.roles").validate(), Ok(()));
        for claim in ["email", "name#de", "preferred_username", "address.country"] {
            assert!(mapping(claim).validate().is_err(), "{claim}");
        }
        for name in ["*@example.org", "@example.org", "*.example.org", ""] {
            let rules = vec![Rule { name: name.to_owned(), role: Role::Viewer, clusters: ClusterScope::ALL }];
            assert!(Mapping { emails: rules.clone(), ..mapping("groups") }.validate().is_err(), "{name}");
            assert!(Mapping { domains: rules, ..mapping("groups") }.validate().is_err(), "{name}");
        }
    }
}
