//! Checks that a new replica could log in to its primary and replicate from it. Changes nothing on the servers.

use slotkeeper_core::domain::{Address, ServerVersion};
use tokio::sync::watch;

use super::probe::{optional_setting, query};
use crate::redis::config::{Credentials, RedisSettings, Secret};
use crate::redis::conn::connection::Connection;
use crate::redis::conn::error::ConnectionError;
use crate::redis::conn::reply::{command, field, text};

/// Returns why `primary` would not let `replica` replicate, or `None` if no reason is known.
///
/// This reads `masteruser` and `masterauth` through `conn`, which is a connection to `replica`, and tries them on
/// `primary`. If a step cannot run, the result is `None`.
pub(super) async fn find_login_error(
    settings: &RedisSettings,
    conn: &Connection,
    replica: &Address,
    primary: &Address,
) -> Option<String> {
    let credentials = replication_credentials(conn).await.ok()?;
    let (controller_on_primary, _) = settings.access(&primary.host, primary.port);
    let (controller_on_replica, _) = settings.access(&replica.host, replica.port);
    // This check sends the replication password of `replica` to `primary`. That leaks nothing only if the controller
    // uses the same credentials for both, because `primary` could then already use them to read that password.
    if credentials.is_some() && controller_on_primary != controller_on_replica {
        return None;
    }
    // A connection closes once this sender is dropped.
    let (_keep_open, closed) = watch::channel(false);
    let endpoint = (&primary.host, primary.port);
    let accepted = match Connection::dial(settings, credentials.as_ref(), endpoint, closed.clone()).await {
        Ok(session) => !query(&session, &["PING"]).await.ok()?.is_err_and(|error| error.code() == "NOAUTH"),
        Err(ConnectionError::Denied { .. }) => false,
        Err(_) => return None,
    };
    if !accepted {
        return Some(format!(
            "{primary} rejects the replication credentials of {replica}: check primaryauth (masterauth on Redis)"
        ));
    }
    // The login works. Now ask the primary whether that user may also run `PSYNC`.
    let user = credentials.as_ref().and_then(|credentials| credentials.username.as_deref()).unwrap_or("default");
    let admin = Connection::dial(settings, controller_on_primary, endpoint, closed).await.ok()?;
    let info = admin.call(&command(&["INFO", "server"])).await.ok()?;
    if ServerVersion::parse("redis", field(text(&info)?, "redis_version")?)?.lacks_acl_dry_run() {
        return None;
    }
    let verdict = query(&admin, &["ACL", "DRYRUN", user, "PSYNC", "?", "-1"]).await.ok()?.ok()?;
    let denial = text(&verdict).filter(|verdict| *verdict != "OK")?;
    Some(format!("{primary} denies a command to the replication user: {denial:?}"))
}

/// Returns the user and password with which the server would log in to its primary, if it has a password for that.
async fn replication_credentials(conn: &Connection) -> Result<Option<Credentials>, ConnectionError> {
    let Some(password) = optional_setting(conn, "masterauth").await? else { return Ok(None) };
    Ok(Some(Credentials { username: optional_setting(conn, "masteruser").await?, password: Secret::new(&password) }))
}
