//! Backup and disaster recovery.

pub(super) mod backup;
pub(super) mod restore;
