//! The caller identity handler.

use axum::{Extension, Json};
use slotkeeper_core::domain::Permission;
use slotkeeper_core::wire::WhoAmI;

use crate::server::conn::context::Context;
use crate::server::error::ApiError;
use crate::server::extract::query::Query;

/// Show the caller's identity and permissions.
#[utoipa::path(get, path = "/v1/whoami", tag = "access",
    responses((status = 200, description = "The principal.", body = WhoAmI)))]
pub async fn whoami(Extension(context): Extension<Context>, _: Query) -> Result<Json<WhoAmI>, ApiError> {
    let principal = context.principal.ok_or_else(|| ApiError::internal("request has no principal"))?;
    let granted = Permission::ALL.into_iter().filter(|permission| principal.role.may(*permission));
    let granted = granted.filter(|permission| context.scope.is_all() || *permission != Permission::Join);
    Ok(Json(WhoAmI {
        permissions: granted.map(|permission| name(permission).to_owned()).collect(),
        name: principal.name,
        role: principal.role,
        token: principal.token,
        clusters: context.scope,
    }))
}

const fn name(permission: Permission) -> &'static str {
    match permission {
        Permission::ReadTopology => "read_topology",
        Permission::Read => "read",
        Permission::Move => "move",
        Permission::Maintain => "maintain",
        Permission::Operate => "operate",
        Permission::Review => "review",
        Permission::Administer => "administer",
        Permission::Join => "join",
    }
}
