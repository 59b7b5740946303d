//! Converts the options of a command such as `apply --seed` to the settings of the Redis driver and the executor.

use secrecy::{ExposeSecret as _, SecretString};
use slotkeeper_cli::local::{LocalError, LocalOptions, LocalTls};
use slotkeeper_core::domain::Pace;
use slotkeeper_driver::redis::{Credentials, Origin, RedisSettings, RedisTls, Secret, Trust};

use crate::app::failpoint::failpoints;
use crate::executor::LoadLimits;

pub(super) fn driver_settings(options: &LocalOptions) -> Result<RedisSettings, LocalError> {
    let credentials = options.password.as_ref().map(|password| Credentials {
        username: options.user.clone(),
        password: Secret::new(password.expose_secret()),
    });
    let tls = options.tls.as_ref().map(convert_tls);
    if let Some(tls) = &tls {
        tls.validate(Origin::Flags).map_err(LocalError::Invalid)?;
    }
    Ok(RedisSettings { credentials, tls, origin: Origin::Flags, failpoints: failpoints(), ..RedisSettings::default() })
}

fn convert_tls(tls: &LocalTls) -> RedisTls {
    // With the user's own CA, the host name is checked only if the user gives one: nodes announce IP addresses, which
    // few certificates list, and `redis-cli` checks no name either. The system's roots always need the name, because
    // they vouch for any public server.
    let trust = match (tls.authorities.clone(), &tls.server_name) {
        _ if tls.insecure => Trust::Any,
        (Some(pem), Some(_)) => Trust::Ca(pem.into_bytes()),
        (Some(pem), None) => Trust::CaForAnyName(pem.into_bytes()),
        (None, _) => Trust::SystemRoots,
    };
    // One PEM text has both the client's certificate and its key.
    let pem = tls.identity.as_ref().map(SecretString::expose_secret);
    let identity = pem.map(|pem| (pem.as_bytes().to_vec(), Secret::new(pem)));
    RedisTls { trust, identity, server_name: tls.server_name.clone() }
}

/// Returns the load on the servers at which the executor backs off, for the `--pace` of the command. With `None`, it
/// has no such limits.
pub(super) const fn load_limits(pace: Pace) -> Option<LoadLimits> {
    match pace {
        Pace::Gentle => Some(LoadLimits { added_latency_ms: 10, replica_lag_bytes: 4 << 20 }),
        Pace::Normal => Some(LoadLimits { added_latency_ms: 50, replica_lag_bytes: 16 << 20 }),
        Pace::Fast => None,
    }
}
