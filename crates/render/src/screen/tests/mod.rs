//! Tests of plan rendering. The sample plan adds a fifth shard to four shards that own slots 0-3999, 4000-8256,
//! 8257-12229 and 12230-16383.

use std::collections::BTreeSet;

use slotkeeper_core::domain::{
    Activity, Base, Check, CheckLevel, ClusterId, Digest, DriverKind, Epoch, FindingCode, Fingerprint, Generation,
    Goal, Instant, Intent, Plan, PlanId, PlanState, Principal, Shard, ShardId, SlotTable, Tolerance, Version, Weight,
};
use slotkeeper_core::wire::FindingView;
use slotkeeper_core::wire::plan::{ApprovalView, FreshnessView, PlanStatus};
use slotkeeper_core::wire::timestamp::Timestamp;
use slotkeeper_planner::{self as planner, Input};

use super::*;

mod load;
mod review;

const PROPOSED_AT: Instant = Instant(1_772_460_300_000);

fn plan() -> Plan {
    let mut table = SlotTable::new();
    let mut shards = Vec::new();
    for (name, ranges) in [
        ("shard-a", "0-3999"),
        ("shard-b", "4000-8256"),
        ("shard-c", "8257-12229"),
        ("shard-d", "12230-16383"),
        ("shard-e", ""),
    ] {
        let id = ShardId::new(name).unwrap();
        table.insert_shard(id.clone());
        if let Ok(range) = ranges.parse() {
            table.assign(range, Some(&id)).unwrap();
        }
        shards.push(Shard::new(id, format!("node-{name}").parse().unwrap(), Weight::ONE));
    }
    let mut limits = DriverKind::Manual.default_limits();
    (limits.slots_per_move, limits.bytes_per_second) = (4, Some(16 << 20));
    let goal = Goal::Balance { tolerance: Tolerance(0) };
    let mut body = planner::plan(
        &Input { table: &table, shards: &shards, lost: &BTreeSet::new(), statistics: None, assigns_at_once: false },
        goal,
        &limits,
    )
    .unwrap();
    body.summary.keys_est = Some(8_200_000);
    body.summary.bytes_est = Some(10_460_000_000);
    body.summary.eta_seconds = Some((600, 840));
    Plan {
        id: PlanId::new("p-7q2m4xkz").unwrap(),
        supersedes: None,
        driver: slotkeeper_core::domain::DriverKind::Redis,
        nodes: std::collections::BTreeMap::new(),
        reverts: None,
        intent: Intent {
            scope: None,
            move_slots: None,
            switchover: false,
            shutdown: false,
            roll: None,
            goal,
            add: vec![("shard-e".parse().unwrap(), Weight::ONE)],
            drain: vec![],
            remove: Vec::new(),
            reweight: vec![],
            reason: "capacity for spring sale".to_owned(),
        },
        base: Base {
            cluster_id: ClusterId::new("c-1").unwrap(),
            version: Version { generation: Generation(1_772_460_300), epoch: Epoch(41) },
            fingerprint: Fingerprint::of(&table, &shards, &body.moved_slots()),
        },
        body,
        checks: vec![
            Check::ok(FindingCode::Minimal, "no plan for this goal moves fewer than 3276"),
            Check::warn(FindingCode::ReplicaLag, "shard-d 10.0.4.12:6379 is 38 MiB behind (limit 16)"),
            Check::ack(FindingCode::BigKey, "slot 12543: \"{cart:eu}\" 212 MiB; its move blocks the shard"),
        ],
        limits,
        approvals_required: 1,
        author_may_approve: false,
        tokens_may_approve: true,
        author: Principal::program("ops-1".parse().unwrap()),
        created_at: PROPOSED_AT,
        expires_at: PROPOSED_AT.plus_ms(24 * 3600 * 1000),
    }
}

fn view() -> PlanView {
    let plan = plan();
    PlanView::new(&plan, PlanStatus::proposed(&plan))
}

#[derive(Clone, Copy, PartialEq)]
enum Format {
    Table,
    Wide,
}

fn render(plan: &PlanView, format: Format, full: bool) -> String {
    let now = PROPOSED_AT.plus_ms(19 * 60 * 1000);
    let wide = format == Format::Wide;
    let text = Screen {
        plan,
        cluster: "prod-eu",
        global_flags: Some(" --cluster prod-eu"),
        now,
        full,
        wide,
        stored: true,
        color: false,
    }
    .render();
    let too_wide = text.lines().find(|line| line.chars().count() > WIDTH);
    assert_eq!(too_wide.filter(|_| !wide), None, "the screen is {WIDTH} columns wide");
    text
}

#[test]
fn proposed_plan() {
    insta::assert_snapshot!(render(&view(), Format::Table, false));
}

#[test]
fn approved_plan_suggests_start() {
    let mut view = view();
    view.state = PlanState::Approved;
    view.acks = vec![FindingCode::BigKey.into()];
    let at = Timestamp(PROPOSED_AT.plus_ms(60_000));
    view.approvals = vec![ApprovalView { by: Principal::program("rev-1".parse().unwrap()), at, digest: view.digest }];
    let text = render(&view, Format::Table, false);
    assert!(text.contains("APPROVED (1 of 1 approvals)\n"), "{text}");
    assert!(text.contains("approved by rev-1 2026-03-02 14:06Z\n"), "{text}");
    assert!(!text.contains("[needs ack]"), "{text}");
    assert!(text.ends_with("Next: slotkeeper --cluster prod-eu plan start p-7q2m4xkz\n"), "{text}");
}

#[test]
fn eta_shows_both_rate_limits() {
    let mut view = view();
    view.limits.slots_per_second = Some(64);
    let text = render(&view, Format::Table, false);
    assert!(text.contains(" | ETA 10-14m at 16 MiB/s, 64 slots/s\n"), "{text}");
}

/// Each of the five shards has a quota of 16384 / 5 = 3276.8 slots.
#[test]
fn largest_deviation_names_shard_and_direction() {
    let mut view = view();
    view.shards[1].after = 3278;
    view.summary.worst_deviation.after = 1;
    let text = render(&view, Format::Table, false);
    let message = "  largest deviation: shard-e, 3276 slots too few; afterwards shard-b, 1 slot too many\n";
    assert!(text.contains(message), "{text}");
}

#[test]
fn running_plan_suggests_watch() {
    let mut view = view();
    view.state = PlanState::Running(Activity::Moving);
    let text = render(&view, Format::Table, false);
    assert!(text.lines().next().unwrap().ends_with("  RUNNING"), "{text}");
    assert!(text.ends_with("Next: slotkeeper --cluster prod-eu rollout watch p-7q2m4xkz\n"), "{text}");
}

#[test]
fn stale_plan_lists_changes_and_suggests_refresh() {
    let mut view = view();
    let changes = vec!["shard-b now has weight 2".to_owned()];
    view.freshness = FreshnessView { fresh: false, epoch: 43, changes };
    let text = render(&view, Format::Table, false);
    assert!(text.contains("based on epoch 41, now 43: STALE"), "{text}");
    assert!(text.contains("  changed since: shard-b now has weight 2\n"), "{text}");
    assert!(text.ends_with("Next: slotkeeper --cluster prod-eu plan refresh p-7q2m4xkz\n"), "{text}");
}

#[test]
fn failing_check_hides_the_approve_command() {
    let mut view = view();
    view.checks[1].level = CheckLevel::Fail;
    let text = render(&view, Format::Table, false);
    assert!(text.contains("CHECKS   ok 1   WARN 1   FAIL 1\n  FAIL replica-lag"), "{text}");
    assert!(!text.contains("plan approve"), "{text}");
}

#[test]
fn full_lists_every_range_and_wide_shortens_nothing() {
    let mut view = view();
    let long = "256f8fad71da49fc9bd8d75955ece32c6c0cd817";
    view.shards[0].id = long.parse().unwrap();
    view.moves[0].ranges = (0..300_u16).map(|i| format!("{}", 4 * i).parse().unwrap()).collect();
    let brief = render(&view, Format::Table, false);
    assert!(brief.contains("\n256f8fad") && !brief.contains(long), "{brief}");
    assert!(brief.contains(" more\n") && !brief.contains("1196"), "{brief}");
    let full = render(&view, Format::Table, true);
    assert!(full.contains("1192, 1196\n"), "{full}");
    let wide = render(&view, Format::Wide, false);
    assert!(wide.contains(long) && wide.contains("1192,1196\n"), "{wide}");
}

#[test]
fn untrusted_text_is_escaped() {
    let mut view = view();
    view.intent.reason = "\u{1b}]0;owned\u{7}\u{202e}".to_owned();
    view.checks[1].message = "a\u{1b}[2J\u{85}b".to_owned();
    let text = render(&view, Format::Wide, true);
    assert!(text.chars().all(|c| c == '\n' || !c.is_control()), "{text:?}");
    assert!(text.contains("\\u{1b}]0;owned\\u{7}\\u{202e}"), "{text}");
}

#[test]
fn long_shard_list_is_truncated() {
    let mut view = view();
    let template = view.shards[0].clone();
    view.shards = (0..300)
        .map(|i| {
            let mut shard = template.clone();
            shard.id = format!("shard-{i:03}").parse().unwrap();
            shard
        })
        .collect();
    view.shards[200].after = 0;
    view.moves = vec![view.moves[0].clone(); 299];
    let text = render(&view, Format::Table, false);
    assert!(text.contains("shard-200") && text.contains("shard-006") && !text.contains("shard-007"), "{text}");
    assert!(text.lines().count() <= 35, "{text}");
    assert!(text.contains("… and 292 more (--full lists all)"), "{text}");
    assert!(render(&view, Format::Table, true).contains("shard-299"));
}

#[test]
fn displayed_digest_matches_the_plan() {
    let text = render(&view(), Format::Table, false);
    assert_eq!(text.matches(&Digest::of_plan(&plan()).to_string()).count(), 2, "{text}");
}

#[test]
fn running_lost_node_suggests_undrain() {
    let mut view = view();
    let text = "10.0.0.2:7000 and [fd00::2]:7000 are running".to_owned();
    let (name, level) = (FindingCode::LostNodeRunning, CheckLevel::Fail);
    view.checks[1] = FindingView { code: name, level, message: text, ..view.checks[1].clone() };
    let text = render(&view, Format::Table, false);
    assert!(text.contains("10.0.0.2:7000") && text.contains("[fd00::2]:7000"), "{text}");
    let next = "Next: slotkeeper --cluster prod-eu node undrain NODE    # for each lost node that is running\n";
    assert!(text.ends_with(next), "{text}");
}
