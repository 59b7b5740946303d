//! Derives a person's name and access from claims.

use serde::Deserialize;
use slotkeeper_core::domain::{ClusterScope, PrincipalName, Role};

/// Leaves room for the number that distinguishes two people with the same user name.
const NAME_MAX_BYTES: usize = 56;

/// What the members of one of the provider's groups may do.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Group {
    /// The group, as the groups claim names it.
    pub name: String,
    /// The role of its members.
    pub role: Role,
    /// The clusters on which they have the role.
    #[serde(default)]
    pub clusters: ClusterScope,
}

/// Returns the role of the first of `groups` that `memberships` has, and the clusters of all those with that role.
pub fn find_access(groups: &[Group], memberships: &[String]) -> Option<(Role, ClusterScope)> {
    let mut matching = groups.iter().filter(|group| memberships.contains(&group.name)).peekable();
    let role = matching.peek()?.role;
    let scopes: Option<Vec<_>> =
        matching.filter(|group| group.role == role).map(|group| group.clusters.names()).collect();
    Some((role, scopes.map_or(ClusterScope::ALL, |scopes| ClusterScope::only(scopes.into_iter().flatten().cloned()))))
}

/// Converts a user name or an email address to a principal's name. Returns `None` if it has no ASCII letter or digit.
pub fn derive_name(text: &str) -> Option<PrincipalName> {
    let user = text.split('@').next()?.to_ascii_lowercase();
    let plain: String =
        user.chars().map(|c| if c.is_ascii_alphanumeric() || ".-_".contains(c) { c } else { '-' }).collect();
    let plain = plain.trim_start_matches(|c: char| !c.is_ascii_alphanumeric());
    PrincipalName::new(&plain[..plain.len().min(NAME_MAX_BYTES)]).ok()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn first_group_selects_the_role_and_no_other_role_adds_clusters() {
        let groups: Vec<Group> = serde_json::from_value(json!([
            {"name": "shop", "role": "engineer", "clusters": ["a"]},
            {"name": "search", "role": "engineer", "clusters": ["b"]},
            {"name": "platform", "role": "engineer"},
            {"name": "staff", "role": "viewer"},
        ]))
        .unwrap();
        for (memberships, expected) in [
            ("staff shop", json!(["engineer", ["a"]])),
            ("search shop", json!(["engineer", ["a", "b"]])),
            ("shop platform", json!(["engineer", null])),
            ("guests staff", json!(["viewer", null])),
            ("guests Staff", json!(null)),
        ] {
            let memberships: Vec<String> = memberships.split(' ').map(str::to_owned).collect();
            assert_eq!(json!(find_access(&groups, &memberships)), expected, "{memberships:?}");
        }
    }

    #[test]
    fn any_user_name_becomes_a_valid_name_or_none() {
        let long = "é".to_owned() + &"x".repeat(100);
        for (text, expected) in [
            ("olga.k@example.org", Some("olga.k")),
            ("CORP\\Zoë Li", Some("corp-zo--li")),
            (long.as_str(), Some(&long[2..58])),
            ("山田", None),
            ("@example.org", None),
        ] {
            assert_eq!(derive_name(text).as_ref().map(PrincipalName::as_str), expected);
        }
    }
}
