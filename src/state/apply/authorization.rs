//! Decides whether the submitter of a command may do what it asks for, and in which role.

use slotkeeper_core::domain::{Actor, Rejection, Role};

use crate::state::{Op, State};

impl State {
    /// Repeats the API's authorization, because the token may have been revoked after the command was submitted.
    /// Returns the most powerful role whose grant permits all of `op`. The API knows only the route.
    pub(super) fn authorize(&self, by: &Actor, op: &Op) -> Result<Role, Rejection> {
        let forbidden = |action: String| Rejection::Forbidden { role: by.role.to_string(), action };
        // A user can ask for a plan to start as soon as it is approved, and so does a maintainer's switchover. The
        // start is then submitted in that principal's name, possibly after their token has expired.
        if self.is_scheduled_start(by, op) {
            return Ok(by.role);
        }
        if !is_permitted(by, by.role, op) {
            return Err(forbidden(op.name().to_owned()));
        }
        // An actor without a token, such as the controller itself, has nothing that could have been revoked.
        let Some(id) = &by.token else { return Ok(by.role) };
        let Some(token) = self.tokens.get(id).filter(|token| token.is_valid_for(by, self.now)) else {
            return Err(forbidden(format!("{}: token {id} is revoked or expired", op.name())));
        };
        // A grant is a role for a set of clusters. Each is checked alone, because the role of one grant combined with
        // the clusters of another would permit what neither does.
        let mut first_refusal = None;
        for grant in token.grants.as_slice() {
            if grant.role > by.role || !is_permitted(by, grant.role, op) {
                continue;
            }
            match self.check_scope(grant, op) {
                Ok(()) => return Ok(grant.role),
                Err(rejection) => first_refusal = first_refusal.or(Some(rejection)),
            }
        }
        Err(first_refusal.unwrap_or_else(|| forbidden(op.name().to_owned())))
    }

    /// Returns whether `op` starts a plan that `by` has earlier set to start on approval. That request was authorized
    /// then, and revoking the token would have cancelled it.
    fn is_scheduled_start(&self, by: &Actor, op: &Op) -> bool {
        let Op::Start { cluster, plan } = op else { return false };
        let record = self.clusters.get(cluster).and_then(|cluster| cluster.plans.get(plan));
        record.is_some_and(|record| record.start_by.as_ref() == Some(by))
    }
}

/// Returns whether `by` may submit `op` when acting in `role`.
fn is_permitted(by: &Actor, role: Role, op: &Op) -> bool {
    match op.permission() {
        Some(permission) => role.may(permission),
        // Only the controller itself may submit such an operation.
        None => by.principal.is_system(),
    }
}
