//! Pure rules that select a migration method from the [`Capabilities`] of a source and a target.
//!
//! Atomic migration is preferred. It needs a common dialect and a target that accepts every write of the source. Both
//! methods need a target that can store the source's data. Each error is a sentence for the operator.
//!
//! `docs/decisions/0008-migration.md` records the server behavior that the rules are based on.

use slotkeeper_core::domain::{MethodChoice, MigrationMethod};

use crate::redis::capabilities::Capabilities;
use crate::redis::config::MethodSetting;
use crate::redis::protocol::atomic::Dialect;

/// Commands that the source of a classic migration must support.
pub(super) const CLASSIC_SOURCE_COMMANDS: [&str; 1] = ["migrate"];
/// Commands that the target of a classic migration must support.
pub(super) const CLASSIC_TARGET_COMMANDS: [&str; 3] = ["restore-asking", "select", "asking"];

/// Commands that a source can send to the target as part of a snapshot or replication stream, even if its own clients
/// cannot use them.
pub(super) const GENERATED_COMMANDS: &str = "select multi exec restore set del unlink pexpireat persist rpush lpop \
    rpop lmove rpoplpush sadd srem zadd zpopmin zpopmax hset hmset hdel hpexpireat hpersist hsetex xadd xtrim xsetid \
    xgroup xclaim";

/// A prerequisite of a migration method that does not hold or could not be checked.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Unmet {
    /// The prerequisite does not hold.
    Failed(String),
    /// The prerequisite could not be checked.
    Unknown(String),
}

/// Selects the method for moving slots from `source` to `target`, or explains why none works.
///
/// The choice has `verified: false` if a prerequisite is in doubt. The method is then still safe to try, but the
/// rollout may become blocked.
pub(super) fn select(
    setting: MethodSetting,
    source: &Capabilities,
    target: &Capabilities,
) -> Result<MethodChoice, String> {
    use MigrationMethod::{Atomic, Classic};

    check_data(source, target)?;
    check_writable(target)?;
    let atomic = match setting {
        MethodSetting::Classic => Err(Unmet::Failed("migration_method is \"classic\"".to_owned())),
        _ => check_atomic(source, target),
    };
    let classic = match setting {
        MethodSetting::Atomic => Err("migration_method is \"atomic\"".to_owned()),
        _ => check_classic(source, target),
    };
    match (atomic, classic) {
        (Ok(()), _) => {
            let reason = "both servers support it".to_owned();
            Ok(MethodChoice { method: Atomic, reason, verified: true })
        }
        // A missing module does not rule out classic migration. `MIGRATE` deletes a key only after the target has
        // accepted it, and the slots may have no keys of that module.
        (Err(Unmet::Failed(reason) | Unmet::Unknown(reason)), Ok(())) => Ok(match check_modules(source, target) {
            Ok(()) => MethodChoice { method: Classic, reason, verified: true },
            Err(reason) => MethodChoice { method: Classic, reason, verified: false },
        }),
        // Classic migration is unavailable, so try atomic migration although its prerequisites could not be checked.
        // Valkey cancels an import on the first rejected command, so the attempt cannot lose keys.
        (Err(Unmet::Unknown(reason)), Err(_)) if target.dialect == Some(Dialect::Valkey) => {
            Ok(MethodChoice { method: Atomic, reason, verified: false })
        }
        (Err(Unmet::Failed(atomic) | Unmet::Unknown(atomic)), Err(classic)) => Err(format!(
            "atomic migration is unavailable ({atomic}) and key-by-key migration is unavailable ({classic})"
        )),
    }
}

/// Checks that a repair, which always migrates key by key, can move keys from `source` to `target`.
pub(super) fn check_repair(source: &Capabilities, target: &Capabilities) -> Result<(), String> {
    check_data(source, target)?;
    check_writable(target)?;
    check_classic(source, target)
}

/// Returns whether `target` can store the data of `source`, but not the reverse.
pub(super) fn is_one_way(source: &Capabilities, target: &Capabilities) -> bool {
    check_data(source, target).is_ok() && check_data(target, source).is_err()
}

/// Checks that `candidate` can communicate with all `members` and can receive data from at least one.
pub(super) fn check_membership(candidate: &Capabilities, members: &[Capabilities]) -> Result<(), String> {
    for member in members {
        if !candidate.version.zip(member.version).is_some_and(|(own, other)| own.shares_bus_protocol(other)) {
            return Err(format!(
                "the cluster bus protocols of {} and {} are incompatible: use the same product for all nodes",
                describe(candidate),
                describe(member)
            ));
        }
    }
    members.iter().map(|member| check_data(member, candidate)).reduce(Result::or).unwrap_or(Ok(()))
}

/// Checks that `target` can store the data of `source`, whether it arrives by migration or by replication.
pub(super) fn check_data(source: &Capabilities, target: &Capabilities) -> Result<(), String> {
    let readable = match (source.rdb_version.zip(target.rdb_version), source.version.zip(target.version)) {
        (Some((from, to)), _) => to.can_read(from),
        // The RDB version is unknown, but a product can read the data of its own earlier releases.
        (None, Some((from, to))) if from.is_valkey == to.is_valkey && from.number <= to.number => true,
        _ => {
            return Err(format!(
                "cannot compare the data formats of {} and {}: allow FUNCTION DUMP on both",
                source.address, target.address
            ));
        }
    };
    if !readable {
        return Err(format!(
            "{} cannot read the data format of {}: use the same product at the same or a newer version",
            describe(target),
            describe(source)
        ));
    }
    let required = database_count(source)?;
    let available = database_count(target)?;
    if available < required {
        return Err(format!(
            "{} has {required} databases but {} has {available}: set cluster-databases to the same value",
            source.address, target.address
        ));
    }
    Ok(())
}

/// Checks the prerequisites of atomic migration. Those for Redis are stricter: if its target rejects a command of the
/// import, Redis still completes the migration and loses the keys. Valkey fails it, and the keys stay on the source.
fn check_atomic(source: &Capabilities, target: &Capabilities) -> Result<(), Unmet> {
    let dialect = match (source.dialect, target.dialect) {
        (Some(on_source), Some(on_target)) if on_source == on_target => on_target,
        _ => return Err(Unmet::Failed("the servers share no atomic migration protocol".to_owned())),
    };
    let address = &target.address;
    if dialect == Dialect::Redis {
        // `min-replicas-to-write` rules out an atomic import even if the target has enough replicas now, because a
        // replica can fail during the import.
        if target.requires_replicas != Some(false) {
            let state = if target.requires_replicas.is_some() { "set" } else { "unknown" };
            return Err(Unmet::Failed(format!(
                "min-replicas-to-write is {state} on {address}, so an atomic import could silently drop keys"
            )));
        }
        check_modules(source, target).map_err(Unmet::Failed)?;
    }
    check_import_commands(source, target)
}

/// Checks that both servers have every write command of the source under its standard name. An atomic migration replays
/// client writes on the target, which would reject a missing or renamed command.
fn check_import_commands(source: &Capabilities, target: &Capabilities) -> Result<(), Unmet> {
    let commands = |server: &Capabilities| {
        let unknown = || Unmet::Unknown(format!("cannot list the commands of {}: allow COMMAND", server.address));
        server.import_commands.clone().ok_or_else(unknown)
    };
    let sent = commands(source)?;
    let accepted = commands(target)?;
    for (name, available) in sent.iter() {
        // The pair says whether the source and the target have the command. Select the server to name in the error.
        let server = match (available, accepted.get(name)) {
            (true, Some(true)) => continue,
            (false, Some(true)) => source,
            _ => target,
        };
        let reason = format!("{} is missing, disabled or renamed on {}", name.to_uppercase(), server.address);
        return Err(Unmet::Failed(reason));
    }
    Ok(())
}

/// Checks that the target has each module of the source in at least the same version. A missing module compares as
/// `None`, which is less than any version.
fn check_modules(source: &Capabilities, target: &Capabilities) -> Result<(), String> {
    match source.modules.iter().find(|(name, version)| target.modules.get(*name) < Some(*version)) {
        Some((name, _)) => Err(format!(
            "module {name:?} is missing or older on {}, which may reject keys of that module",
            target.address
        )),
        None => Ok(()),
    }
}

fn check_classic(source: &Capabilities, target: &Capabilities) -> Result<(), String> {
    for (server, required) in [(source, &CLASSIC_SOURCE_COMMANDS[..]), (target, &CLASSIC_TARGET_COMMANDS[..])] {
        check_single_database(&server.address, server.databases)?;
        if let Some(name) = required.iter().find(|name| server.disabled_commands.contains(**name)) {
            return Err(format!("{} is disabled, renamed or denied on {}", name.to_uppercase(), server.address));
        }
    }
    // MIGRATE deletes the keys that it sends, so it is a write on the source.
    check_writable(source)
}

/// Fails unless the server has exactly one database. Key counts and `MIGRATE` cover only database 0, so finishing a
/// migration would make the slot's keys in other databases unreachable.
pub(crate) fn check_single_database(address: &str, databases: Option<u32>) -> Result<(), String> {
    match databases {
        Some(1) => Ok(()),
        Some(count) => Err(format!("{address} has {count} databases, and key-by-key migration covers only database 0")),
        None => Err(unknown_databases(address)),
    }
}

fn database_count(server: &Capabilities) -> Result<u32, String> {
    server.databases.ok_or_else(|| unknown_databases(&server.address))
}

fn unknown_databases(address: &str) -> String {
    format!("the number of databases on {address} is unknown: allow CONFIG GET or SELECT")
}

fn check_writable(server: &Capabilities) -> Result<(), String> {
    let Some(error) = &server.write_error else { return Ok(()) };
    Err(format!("{} rejects writes ({error}): check its replicas, min-replicas-to-write and disk", server.address))
}

fn describe(server: &Capabilities) -> String {
    server.version.map_or_else(|| server.address.clone(), |version| format!("{} ({version})", server.address))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use slotkeeper_core::domain::RdbVersion;

    use super::MigrationMethod::{Atomic, Classic};
    use super::*;

    fn healthy(dialect: Dialect) -> Capabilities {
        Capabilities {
            rdb_version: Some(RdbVersion(14)),
            dialect: Some(dialect),
            databases: Some(1),
            requires_replicas: Some(false),
            modules: [("json".to_owned(), 2)].into(),
            import_commands: Some(Arc::new([("set".to_owned(), true)].into())),
            ..Capabilities::default()
        }
    }

    /// Returns the methods selected under `auto`, `atomic` and `classic` after `change` is applied to the target.
    fn methods(dialect: Dialect, change: fn(&mut Capabilities)) -> [Option<MigrationMethod>; 3] {
        let (source, mut target) = (healthy(dialect), healthy(dialect));
        change(&mut target);
        [MethodSetting::Auto, MethodSetting::Atomic, MethodSetting::Classic]
            .map(|setting| select(setting, &source, &target).ok().map(|choice| choice.method))
    }

    #[test]
    fn healthy_servers_follow_the_setting() {
        assert_eq!(methods(Dialect::Redis, |_| ()), [Some(Atomic), Some(Atomic), Some(Classic)]);
    }

    #[test]
    fn unsafe_or_unknown_redis_target_never_imports_atomically() {
        let changes: [fn(&mut Capabilities); 6] = [
            |target| target.requires_replicas = Some(true),
            |target| target.requires_replicas = None,
            |target| target.import_commands = None,
            |target| target.import_commands = Some(Arc::default()),
            |target| target.modules.clear(),
            |target| target.dialect = None,
        ];
        for (index, change) in changes.into_iter().enumerate() {
            assert_eq!(methods(Dialect::Redis, change), [Some(Classic), None, Some(Classic)], "case {index}");
        }
    }

    #[test]
    fn target_that_may_not_store_the_data_is_refused() {
        let changes: [fn(&mut Capabilities); 4] = [
            |target| target.rdb_version = Some(RdbVersion(13)),
            |target| target.rdb_version = None,
            |target| target.databases = None,
            |target| target.write_error = Some("MISCONF".to_owned()),
        ];
        for (index, change) in changes.into_iter().enumerate() {
            assert_eq!(methods(Dialect::Redis, change), [None; 3], "case {index}");
        }
    }

    #[test]
    fn unverified_valkey_import_is_the_last_resort() {
        let single = methods(Dialect::Valkey, |target| target.import_commands = None);
        assert_eq!(single, [Some(Classic), Some(Atomic), Some(Classic)]);
        let several = methods(Dialect::Valkey, |target| (target.import_commands, target.databases) = (None, Some(4)));
        assert_eq!(several, [Some(Atomic), Some(Atomic), None]);
    }
}
