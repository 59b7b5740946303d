//! Finds the logins that would fail after a switchover. The servers replicate neither ACL users nor settings.

use slotkeeper_core::domain::NodeFacts;

/// Describes who could not log in to `replica` once it has replaced `primary`. `stays` says whether `primary` then
/// replicates it.
pub(super) fn describe(primary: &NodeFacts, replica: &NodeFacts, stays: bool) -> Option<String> {
    let users = replica.list_missing_users(primary).into_iter();
    let mut victims: Vec<String> = users.map(|user| format!("the ACL user {user:?}, which it lacks")).collect();
    if stays && replica.has_primary_auth == Some(true) && primary.has_primary_auth == Some(false) {
        victims.push("its former primary, which has no masterauth".to_owned());
    }
    let (old, new) = (&primary.address, &replica.address);
    (!victims.is_empty()).then(|| format!("in place of {old}, {new} would refuse {}", victims.join(", and ")))
}
