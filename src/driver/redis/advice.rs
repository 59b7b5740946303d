//! What a person can do about what keeps a server or a slot: the part of a reason after `do:`. Each begins with a verb and
//! ends before what then becomes of the rollout, which [`and_then`] adds.

use tokio::time::{Duration, Instant};

use super::link::{LinkError, Refusal};
use super::protocol::Obstacle;
use crate::cluster_nodes::Flag;
use crate::domain::{Node, NodeId, Slot, advised, ranges_of, split_advice};
use crate::driver::drift::hints::restore_owner_command;
use crate::driver::{DriverError, Job};

/// For a server that does not answer.
pub(super) const START_IT: &str = "start it and see that this controller can reach it, or let its replica take over; \
                                   where it is gone for good, see that in docs/redis.md";
/// For a server that was removed since, or reset, and has another id than the table.
pub(super) const ADOPT: &str =
    "rollout abort, then cluster import --replace --seed HOST:PORT, to go on with the cluster as it is";
/// Stands for the slot in an advice about many: see [`for_slots`].
const SLOT: &str = "<slot>";

/// For a server that does not answer as it should.
pub(super) fn of_link(error: &LinkError) -> String {
    match error {
        LinkError::Unreachable { .. } | LinkError::Lost { .. } | LinkError::Timeout { .. } => START_IT.to_owned(),
        LinkError::Denied { table, .. } => {
            format!("let the user of {table} in and let it do what a move takes (the check acl-permissions lists it)")
        }
        LinkError::Address { .. } => "change allow_networks in [redis], or the node's address with node set".to_owned(),
        LinkError::Answered { refusal, .. } => of_refusal(refusal, "this controller"),
        LinkError::SteppedDown => String::new(),
    }
}

/// For an error that a server answered. `whose`: the table of the configuration with the user.
pub(super) fn of_refusal(refusal: &Refusal, whose: &str) -> String {
    let says = |word: &str| refusal.text().contains(word);
    if refusal.denies() || says("NOAUTH") || says("WRONGPASS") || says("NOPERM") {
        return format!(
            "let the user of {whose} do what a move takes, at both servers (the check acl-permissions lists it)"
        );
    }
    let advice = if says("OOM") {
        "make room at the target (its maxmemory)"
    } else if says("CLUSTERDOWN") {
        "bring back the nodes whose slots nobody serves, or set cluster-require-full-coverage no"
    } else if says("DUMP payload version") {
        "upgrade the target, which cannot read what a newer server sends"
    } else if says("LOADING") {
        "wait until it has loaded its data"
    } else if refusal.code() == "IOERR" {
        "see that the servers can reach each other"
    } else {
        ""
    };
    advice.to_owned()
}

/// For a slot that somebody else did something with. `home`: the primary that the table gives it to.
pub(super) fn of_obstacle(obstacle: &Obstacle<NodeId>, node: impl Fn(&NodeId) -> String, home: &Node) -> String {
    match obstacle {
        Obstacle::OwnedElsewhere { .. } | Obstacle::Imported { .. } => {
            let back = restore_owner_command(Slot::at(0), false, home, &home.id).replace("SETSLOT 0", "SETSLOT <slot>");
            format!(
                "{back}, only where no key went with it, then rollout resume; or rollout abort, then plan create --repair"
            )
        }
        Obstacle::Unowned { .. } => "rollout abort, then plan create --repair".to_owned(),
        Obstacle::OpenElsewhere { at, flag: Flag::Migrating(_) } => format!(
            "let the tool that moves it come to its end; where it has died half-way, redis-cli --cluster fix {} once nothing else is in flight (only on servers with one database)",
            node(at)
        ),
        Obstacle::OpenElsewhere { at, .. } => format!(
            "end the tool that moves it, and where it holds no key of the slot in any database close it: redis-cli {} CLUSTER SETSLOT <slot> STABLE",
            dialled(&node(at))
        ),
        Obstacle::Stray { .. } => "rollout abort: that takes the slot home with them".to_owned(),
    }
}

/// For a key with two values.
pub(super) fn of_two_values(key: &[u8], source: &Node, target: &Node) -> String {
    let plain = key.iter().all(|byte| byte.is_ascii_graphic() && !b"'\"\\".contains(byte));
    let name = if plain { String::from_utf8_lossy(key).into_owned() } else { "KEY".to_owned() };
    let look = |node: &Node| format!("printf '%s\\n' ASKING 'GET {name}' | redis-cli {}", dialled(&node.to_string()));
    format!("look at both values ({} and {}), DEL the wrong one in the same way", look(source), look(target))
}

/// For a key that is too large to be moved without a word.
pub(super) const BIG_KEY: &str =
    "delete it or make it smaller, then rollout resume; or rollout abort, and approve a new plan with --ack big-key";

/// The slot's number where an advice stands for it.
pub(super) fn for_slots(advice: &str, slots: &[Slot]) -> String {
    let Some(first) = slots.first().filter(|_| advice.contains(SLOT)) else { return advice.to_owned() };
    let told = advice.replace(SLOT, &first.to_string());
    if slots.len() > 1 { format!("{told} (the same for each of the slots)") } else { told }
}

/// `slot 5`, `slots 0-63,70`: the first ranges of many.
pub(super) fn named(slots: &[Slot]) -> String {
    const MOST: usize = 4;
    let ranges = ranges_of(slots.iter().copied());
    let mut text: Vec<String> = ranges.iter().take(MOST).map(ToString::to_string).collect();
    if ranges.len() > MOST {
        text.push(format!("… ({} in all)", slots.len()));
    }
    format!("slot{} {}", if slots.len() == 1 { "" } else { "s" }, text.join(","))
}

/// `-h HOST -p PORT` of a server as it is printed.
fn dialled(at: &str) -> String {
    let (host, port) = at.rsplit_once(':').unwrap_or((at, "PORT"));
    format!("-h {} -p {port}", host.trim_matches(['[', ']']))
}

/// How long nothing may come of an action before it is said what it waits for.
pub(super) const TOLD_AFTER: Duration = Duration::from_secs(4);

/// Says what an action waits for, if it has done so for a while.
pub(super) fn tell(job: &Job, since: Instant, why: impl FnOnce() -> String) {
    if since.elapsed() >= TOLD_AFTER {
        let next = if is_ending(job) { ENDS } else { "; it goes on by itself" };
        let why = with(&why(), Some(LOOK), next);
        job.waits.say(job.action.id, Some(why));
    }
}

/// What then becomes of the rollout.
pub(super) fn and_then(job: &Job, error: DriverError) -> DriverError {
    let (open, halted) = if is_ending(job) { (ENDS, "") } else { (RESUME, RESUME_LATER) };
    match error {
        DriverError::Open(why) => DriverError::Open(with(&why, Some(LOOK), open)),
        DriverError::Pause(why) => DriverError::Pause(with(&why, Some(LOOK), open)),
        DriverError::Halt(why) => DriverError::Halt(with(&why, None, halted)),
        error @ (DriverError::Retry(_) | DriverError::Abort(_)) => error,
    }
}

/// Whether the rollout is being ended, also since the driver was asked.
fn is_ending(job: &Job) -> bool {
    job.ending || job.waits.has_ended()
}

/// Where no other advice is known.
const LOOK: &str = "cluster check tells how the nodes stand";
/// Where the rollout is blocked.
const RESUME: &str = ", then rollout resume";
/// Where the rest goes on without what was given up: until that has ended there is nothing to resume.
const RESUME_LATER: &str = ", then rollout resume once nothing else is under way";
const ENDS: &str = "; the rollout ends by itself then";

/// A reason with its advice, or another one, and what then becomes of the rollout: in the place of a `rollout resume`, or at the end
/// where nothing is said of that.
fn with(why: &str, or_else: Option<&str>, next: &str) -> String {
    let (reason, advice) = split_advice(why);
    match advice.or(or_else) {
        Some(advice) if advice.contains("rollout ") => advised(reason, &advice.replace(RESUME, next)),
        Some(advice) => advised(reason, &format!("{advice}{next}")),
        None => reason.to_owned(),
    }
}
