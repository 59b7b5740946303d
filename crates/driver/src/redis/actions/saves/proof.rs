//! Decides from a server's `INFO` whether the keys that it had at the first reading are on its disk, and what to ask of
//! it if not. Performs no I/O.
//!
//! Each reading is newer than the last moved key, so the proof needs no record of earlier events. A new leader begins
//! it again. `docs/internals/redis-protocol.md` lists the rule for each kind of persistence.

use slotkeeper_core::domain::Durability;

use crate::redis::info::{Info, durability};

/// The time between two requests to a server that has failed or refused to save. Redis retries its own saves as often.
const RETRY_MS: u64 = 5_000;

/// With `appendfsync everysec`, an idle server begins to sync its last write within a second and one timer tick.
const NEXT_FSYNC_MS: u64 = 1_500;

/// By default, Linux writes a changed page after 30 s, and looks for such pages every 5 s.
const WRITEBACK_MS: u64 = 35_000;

/// The settings of a server's persistence. Each is `None` if the server does not tell.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Settings<'a> {
    pub appendfsync: Option<&'a str>,
    pub save: Option<&'a str>,
    pub no_appendfsync_on_rewrite: Option<&'a str>,
}

/// The result of one reading.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// The keys are on disk.
    Saved,
    /// The server has no persistence.
    Volatile,
    /// The server hides its settings, and shows no sign of a data file.
    Unknown,
    /// A later reading must decide.
    Wait,
    /// The server writes only on request.
    Request(Request),
}

/// A command that makes a server fork and write all of its keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Request {
    Snapshot,
    Rewrite,
}

/// Why a server does not save.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Obstacle {
    /// The command is forbidden or renamed. This has the reply.
    Refusal(String),
    /// The server has tried. This has the reply, or the field of `INFO` that shows the failure.
    Failure(String),
}

/// What the readings of one server have shown so far.
#[derive(Debug, Default)]
pub(crate) struct SaveProof {
    /// The process and its last promotion. A change may have replaced the data set, so the proof then begins again.
    history: String,
    is_saved: bool,
    /// The server's clock at the last reading, in Unix milliseconds.
    now_ms: u64,
    last_snapshot: Option<LastSnapshot>,
    /// When the append-only file was first seen without a pending `fsync`, which could have held writes back.
    written_at_ms: Option<u64>,
    requested_at_ms: Option<u64>,
    is_request_accepted: bool,
    /// It outlasts a retry, so that the operator does not see it come and go.
    obstacle: Option<Obstacle>,
}

#[derive(Clone, Copy, Debug)]
struct LastSnapshot {
    /// `rdb_last_save_time`. Only a snapshot that has reached the disk changes it, and not one for a diskless replica.
    ended_at_s: u64,
    /// Whether a snapshot may still be running that has begun before the first reading, and so can lack moved keys.
    has_outdated_successor: bool,
}

impl SaveProof {
    /// Takes in a reading.
    pub(super) fn advance(&mut self, info: &Info<'_>, settings: Settings<'_>) -> Verdict {
        let history = ["run_id", "second_repl_offset"].map(|name| info.get(name).unwrap_or_default()).join(" ");
        if self.history != history {
            *self = Self { history, ..Self::default() };
        }
        if self.is_saved {
            return Verdict::Saved;
        }
        self.now_ms = info.number("server_time_usec").unwrap_or(0) / 1000;
        // A server that has both files loads only the append-only one.
        let has_log = is_set(info, "aof_enabled");
        let verdict = match durability(has_log, settings.appendfsync, settings.save) {
            level if has_log => self.judge_log(info, level, settings),
            Durability::None => Verdict::Volatile,
            Durability::Unknown if !has_used_snapshot(info) => Verdict::Unknown,
            _ => self.judge_snapshot(info),
        };
        self.is_saved = verdict == Verdict::Saved;
        verdict
    }

    /// Takes in the server's answer to a request.
    pub(super) fn record_answer(&mut self, answer: Result<(), Obstacle>) {
        self.requested_at_ms = Some(self.now_ms);
        self.is_request_accepted = answer.is_ok();
        match answer {
            Ok(()) => _ = self.obstacle.take_if(|obstacle| matches!(obstacle, Obstacle::Refusal(_))),
            Err(obstacle) => self.obstacle = Some(obstacle),
        }
    }

    pub(super) const fn obstacle(&self) -> Option<&Obstacle> {
        self.obstacle.as_ref()
    }

    /// Waits for the end of a snapshot that has begun after the first reading. Any client may have requested it.
    fn judge_snapshot(&mut self, info: &Info<'_>) -> Verdict {
        let ended_at_s = info.number("rdb_last_save_time").unwrap_or(0);
        let may_be_outdated = match self.last_snapshot {
            None => true,
            Some(last) if last.ended_at_s == ended_at_s => last.has_outdated_successor,
            Some(last) if last.has_outdated_successor => false,
            Some(_) => return Verdict::Saved,
        };
        let has_outdated_successor = may_be_outdated && is_set(info, "rdb_bgsave_in_progress");
        self.last_snapshot = Some(LastSnapshot { ended_at_s, has_outdated_successor });
        if has_child(info) {
            return Verdict::Wait;
        }
        // Without a change, the server would never save again by itself. The count is only the last resort, because
        // it does not cover what a diskless full sync has loaded.
        if self.is_refused() && info.number("rdb_changes_since_last_save") == Some(0) {
            return Verdict::Saved;
        }
        if self.is_request_accepted {
            self.note_failure(info, "rdb_last_bgsave_status");
        }
        // A snapshot that ends in the same second as the last one would go unnoticed.
        if self.now_ms / 1000 == ended_at_s { Verdict::Wait } else { self.request(Request::Snapshot) }
    }

    /// Waits until the append-only file is synced.
    fn judge_log(&mut self, info: &Info<'_>, level: Durability, settings: Settings<'_>) -> Verdict {
        if self.note_failure(info, "aof_last_write_status") {
            self.written_at_ms = None;
            return Verdict::Wait;
        }
        // After `appendonly` was turned on, and after a full sync, there is no valid file until a rewrite has ended.
        if is_set(info, "aof_rewrite_in_progress") || is_set(info, "aof_rewrite_scheduled") {
            self.note_failure(info, "aof_last_bgrewrite_status");
            self.written_at_ms = None;
            return Verdict::Wait;
        }
        if has_child(info) && settings.no_appendfsync_on_rewrite != Some("no") {
            self.written_at_ms = None;
            return Verdict::Wait;
        }
        match level {
            Durability::Always => Verdict::Saved,
            Durability::EverySecond => self.await_sync(info, NEXT_FSYNC_MS),
            // The server may never sync its file, but a rewrite ends with a synced one.
            _ if self.is_request_accepted && !self.note_failure(info, "aof_last_bgrewrite_status") => Verdict::Saved,
            _ if self.is_refused() => self.await_sync(info, WRITEBACK_MS),
            _ if has_child(info) => Verdict::Wait,
            _ => self.request(Request::Rewrite),
        }
    }

    /// Waits for two readings without a pending `fsync` that lie `delay_ms` apart. After the first, the server writes
    /// its buffer to the file. Before the second, a sync of that write has begun and ended.
    fn await_sync(&mut self, info: &Info<'_>, delay_ms: u64) -> Verdict {
        self.obstacle.take_if(|obstacle| matches!(obstacle, Obstacle::Failure(_)));
        if is_set(info, "aof_pending_bio_fsync") {
            return Verdict::Wait;
        }
        let written_at_ms = *self.written_at_ms.get_or_insert(self.now_ms);
        if self.now_ms.abs_diff(written_at_ms) >= delay_ms { Verdict::Saved } else { Verdict::Wait }
    }

    fn request(&self, request: Request) -> Verdict {
        let is_due = self.requested_at_ms.is_none_or(|at_ms| self.now_ms.abs_diff(at_ms) >= RETRY_MS);
        if is_due { Verdict::Request(request) } else { Verdict::Wait }
    }

    /// Returns whether the field `status` shows an error, and remembers that as the obstacle.
    fn note_failure(&mut self, info: &Info<'_>, status: &str) -> bool {
        let has_failed = info.get(status) == Some("err");
        if has_failed {
            self.obstacle = Some(Obstacle::Failure(format!("{status}:err")));
        }
        has_failed
    }

    const fn is_refused(&self) -> bool {
        matches!(self.obstacle, Some(Obstacle::Refusal(_)))
    }
}

/// Returns whether the server has forked. It has only one child process at a time.
pub(super) fn has_child(info: &Info<'_>) -> bool {
    ["rdb_bgsave_in_progress", "aof_rewrite_in_progress", "module_fork_in_progress"]
        .iter()
        .any(|name| is_set(info, name))
}

/// Returns whether the process has written or loaded a snapshot, which it would then load at a restart.
fn has_used_snapshot(info: &Info<'_>) -> bool {
    // Redis 6.2 lacks the counters. The time of its last save is at first that of its start, give or take a second.
    let now_s = info.number("server_time_usec").unwrap_or(0) / 1_000_000;
    let started_at_s = now_s.saturating_sub(info.number("uptime_in_seconds").unwrap_or(0));
    let has_saved = info.number("rdb_last_save_time").is_some_and(|saved_at_s| saved_at_s > started_at_s + 1);
    has_saved || is_set(info, "rdb_saves") || is_set(info, "rdb_last_load_keys_loaded")
}

fn is_set(info: &Info<'_>, name: &str) -> bool {
    info.number(name).is_some_and(|value| value > 0)
}

#[cfg(test)]
mod tests {
    use super::Verdict::{Saved, Wait};
    use super::*;

    const SNAPSHOT: Verdict = Verdict::Request(Request::Snapshot);
    const REWRITE: Verdict = Verdict::Request(Request::Rewrite);

    /// Takes in a reading at `ms` after second 100. `fields` are separated by spaces.
    fn read(proof: &mut SaveProof, appendfsync: Option<&str>, ms: u64, fields: &str) -> Verdict {
        let has_log = u8::from(appendfsync.is_some());
        let text = format!("server_time_usec:{} aof_enabled:{has_log} {fields}", (100_000 + ms) * 1000);
        let settings = Settings { appendfsync, save: Some("3600 1"), no_appendfsync_on_rewrite: Some("yes") };
        proof.advance(&Info::parse(&text.replace(' ', "\r\n")), settings)
    }

    #[test]
    fn only_a_snapshot_that_began_after_the_first_reading_counts() {
        let mut proof = SaveProof::default();
        assert_eq!(read(&mut proof, None, 0, "rdb_last_save_time:50 rdb_bgsave_in_progress:1"), Wait);
        assert_eq!(read(&mut proof, None, 1100, "rdb_last_save_time:101"), Wait, "the same second");
        assert_eq!(read(&mut proof, None, 2000, "rdb_last_save_time:101"), SNAPSHOT);
        proof.record_answer(Ok(()));
        assert_eq!(read(&mut proof, None, 2100, "rdb_last_save_time:101"), Wait, "it was cancelled");
        assert_eq!(read(&mut proof, None, 7000, "rdb_last_save_time:101"), SNAPSHOT);
        assert_eq!(read(&mut proof, None, 7100, "rdb_last_save_time:107"), Saved);
        assert_eq!(read(&mut proof, None, 9000, "rdb_last_save_time:107 second_repl_offset:9"), SNAPSHOT);
    }

    #[test]
    fn server_that_saves_without_a_break_needs_no_request() {
        let mut proof = SaveProof::default();
        for (ended_at_s, verdict) in [(50, Wait), (101, Wait), (101, Wait), (102, Saved)] {
            let fields = format!("rdb_last_save_time:{ended_at_s} rdb_bgsave_in_progress:1");
            assert_eq!(read(&mut proof, None, 5000, &fields), verdict);
        }
    }

    #[test]
    fn log_is_saved_after_a_whole_fsync() {
        let mut proof = SaveProof::default();
        for (ms, fields, verdict) in [
            (0, "aof_pending_bio_fsync:1", Wait),
            (2000, "", Wait),
            (4000, "rdb_bgsave_in_progress:1", Wait),
            (5000, "", Wait),
            (7000, "aof_last_write_status:err", Wait),
            (8000, "", Wait),
            (9400, "", Wait),
            (9500, "aof_pending_bio_fsync:1", Wait),
            (9600, "", Saved),
        ] {
            assert_eq!(read(&mut proof, Some("everysec"), ms, fields), verdict, "{ms}");
        }
        let mut proof = SaveProof::default();
        assert_eq!(read(&mut proof, Some("always"), 0, "aof_rewrite_scheduled:1"), Wait);
        assert_eq!(read(&mut proof, Some("always"), 1, ""), Saved);
    }

    #[test]
    fn log_without_fsync_needs_a_rewrite_or_the_writeback() {
        let mut proof = SaveProof::default();
        assert_eq!(read(&mut proof, Some("no"), 0, ""), REWRITE);
        proof.record_answer(Ok(()));
        assert_eq!(read(&mut proof, Some("no"), 100, "aof_last_bgrewrite_status:err"), Wait);
        assert_eq!(read(&mut proof, Some("no"), 5000, "aof_last_bgrewrite_status:err"), REWRITE);
        proof.record_answer(Err(Obstacle::Refusal("NOPERM".to_owned())));
        for (ms, verdict) in [(6000, Wait), (40_000, Wait), (41_000, Saved)] {
            assert_eq!(read(&mut proof, Some("no"), ms, ""), verdict, "{ms}");
        }
    }
}
