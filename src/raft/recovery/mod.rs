//! Backup and disaster recovery. `backup` exports the state of a running member. `restore` creates a new Raft group,
//! offline, from such a backup or from the data directory of a surviving member.

pub(super) mod backup;
pub(super) mod inspect;
pub(super) mod restore;
