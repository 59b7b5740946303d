//! Tests of the domain types. Expected values come from the Redis Cluster specification, from naive models and from
//! `tests/fixtures/digest_golden.py`.

use proptest::prelude::*;

use super::*;
use crate::domain::{Activity, PlanState, RolloutDirection, ShortfallCode, StopReason};

fn slot(number: u16) -> Slot {
    Slot::new(number).unwrap()
}

fn shard(id: &str) -> ShardId {
    ShardId::new(id).unwrap()
}

#[test]
fn crc16_matches_specification_check_value() {
    assert_eq!(Slot::of_key(b"123456789").get(), 0x31c3 & 0x3fff);
}

#[test]
fn hash_tags_match_specification() {
    for (key, hashed) in [
        ("{user1000}.following", "user1000"),
        ("foo{}{bar}", "foo{}{bar}"),
        ("foo{{bar}}zap", "{bar"),
        ("foo{bar}{zap}", "bar"),
        ("foo{bar", "foo{bar"),
        ("foo}bar{x}", "x"),
        ("{}", "{}"),
        ("", ""),
        ("{a}", "a"),
    ] {
        assert_eq!(hash_tag(key.as_bytes()), hashed.as_bytes(), "{key}");
    }
}

#[test]
fn out_of_range_slots_are_rejected() {
    assert!(Slot::new(16383).is_ok());
    assert_eq!(Slot::new(16384).unwrap_err().to_string(), "slot: 16384 is not in 0..=16383");
    assert_eq!("7".parse::<SlotRange>().unwrap(), SlotRange::single(slot(7)));
    assert_eq!("3-7".parse::<SlotRange>().unwrap().count(), 5);
    for bad in ["", "-1", "5-1", "16384", "0-16384", "1-2-3", "a", "1 ", " 1", "+1", "000001", "1-", "-"] {
        assert!(bad.parse::<SlotRange>().is_err(), "{bad:?}");
    }
    assert!(serde_json::from_str::<SlotRange>("[5,1]").is_err());
    assert_eq!(serde_json::to_string(&SlotRange::ALL).unwrap(), "[0,16383]");
}

#[test]
fn names_reject_unsafe_characters() {
    for good in ["a", "shard-e", "10.0.0.1", &"a".repeat(64)] {
        assert!(ShardId::new(good).is_ok(), "{good:?}");
    }
    for bad in ["", "-a", ".a", "a b", "a/b", "a\n", "a\u{202e}b", "é", &"a".repeat(65)] {
        assert!(ShardId::new(bad).is_err(), "{bad:?}");
    }
    let error = ShardId::new("a\u{202e}b").unwrap_err().to_string();
    assert!(error.contains("\\u{202e}") && !error.contains('\u{202e}'), "shown escaped: {error}");
}

#[test]
fn hosts_are_names_or_addresses_without_port() {
    for good in ["10.0.0.1", "::1", "fe80::1", "localhost", "node-1.example.test", "a_b.c"] {
        assert!(Host::new(good).is_ok(), "{good:?}");
    }
    for bad in ["", "[::1]", "a b", "a:b", "-a", "a..b", "1.2.3.4:5", &"a.".repeat(127)] {
        assert!(Host::new(bad).is_err(), "{bad:?}");
    }
}

#[test]
fn version_round_trips_and_rejects_bad_input() {
    let version = Version { generation: Generation(1_772_460_300), epoch: Epoch(41) };
    assert_eq!(version.to_string(), "1772460300.41");
    assert_eq!("1772460300.41".parse::<Version>().unwrap(), version);
    for bad in ["", "1", "1.", ".1", "1.2.3", "1.18446744073709551616", "+1.2", "1.-2", "1. 2", "01.2", "1.02", "00.0"]
    {
        assert!(bad.parse::<Version>().is_err(), "{bad:?}");
    }
}

#[test]
fn action_id_accepts_only_canonical_form() {
    for (text, id) in [("a-1", 1), ("a-0", 0), ("a-10", 10), ("a-4294967295", u32::MAX)] {
        assert_eq!(text.parse(), Ok(ActionId(id)));
        assert_eq!(ActionId(id).to_string(), text);
    }
    for bad in ["", "a-", "1", "a-01", "a-00", "a-+1", "a--1", "a-1 ", "A-1", "a-4294967296"] {
        assert!(bad.parse::<ActionId>().is_err(), "{bad:?}");
    }
}

#[test]
fn tolerances_are_percentages() {
    for (text, ppm) in [("0", 0), ("0.5", 5_000), ("2", 20_000), ("10.25", 102_500), ("100", 1_000_000), ("0.0001", 1)]
    {
        assert_eq!(Tolerance::from_percent(text).unwrap(), Tolerance(ppm), "{text}");
    }
    for bad in ["", "-1", "101", "100.0001", "1.23456", ".", "1.", "1e3", "NaN", "inf"] {
        assert!(Tolerance::from_percent(bad).is_err(), "{bad:?}");
    }
}

#[test]
fn roles_grant_expected_permissions() {
    use Permission as P;
    let table: [(Role, &[Permission]); 9] = [
        (Role::Client, &[P::ReadTopology]),
        (Role::Mover, &[P::ReadTopology, P::Read, P::Move]),
        (Role::Viewer, &[P::ReadTopology, P::Read]),
        (Role::Maintainer, &[P::ReadTopology, P::Read, P::Maintain]),
        (Role::Operator, &[P::ReadTopology, P::Read, P::Maintain, P::Operate]),
        (Role::Approver, &[P::ReadTopology, P::Read, P::Review]),
        (Role::Admin, &P::ALL),
        (Role::System, &P::ALL),
        (Role::Joiner, &[P::Join]),
    ];
    for (role, granted) in table {
        for permission in P::ALL {
            assert_eq!(role.may(permission), granted.contains(&permission), "{role} {permission:?}");
        }
    }
}

#[test]
fn final_and_blocked_rollouts_have_no_automatic_exit() {
    use PlanVerb as V;
    let resume = V::Resume(RolloutDirection::Forward);
    let verbs = [
        V::Approve,
        V::Reject,
        V::Withdraw,
        V::Expire,
        V::Supersede,
        V::Start,
        V::Pause,
        V::EndPause,
        resume,
        V::Block,
        V::ReportDataLoss,
        V::Interrupt,
        V::Restore,
        V::Abort,
        V::RollBack,
        V::EndRollout,
        V::Fulfill,
        V::Continue,
        V::Fail(ShortfallCode::Drift),
    ];
    for state in PlanState::list_all().into_iter().filter(|state| state.is_final()) {
        for verb in verbs {
            assert_eq!(state.after(verb), None, "{state} {verb:?}");
        }
    }
    let blocked = PlanState::Stopped(StopReason::Blocked);
    let exits: Vec<_> = verbs.into_iter().filter(|verb| blocked.after(*verb).is_some()).collect();
    assert_eq!(exits, [resume, V::Restore, V::Abort, V::RollBack]);
    assert_eq!(blocked.after(resume), Some(PlanState::Running(Activity::Moving)));
}

#[test]
fn adding_and_removing_shards_preserves_owners() {
    let mut table = SlotTable::new();
    assert!(table.insert_shard(shard("b")));
    table.assign("0-9".parse().unwrap(), Some(&shard("b"))).unwrap();
    assert!(table.insert_shard(shard("a")), "indexes of others shift");
    assert!(!table.insert_shard(shard("a")));
    assert_eq!(table.owner(slot(9)), Some(&shard("b")));
    assert_eq!(table.owner(slot(10)), None);
    assert_eq!((table.count_of(&shard("a")), table.count_of(&shard("b"))), (0, 10));
    assert!(table.remove_shard(&shard("b")).unwrap_err().to_string().contains("still owns 10 slots"));
    table.remove_shard(&shard("a")).unwrap();
    assert_eq!(table.ranges_of(&shard("b")), ["0-9".parse().unwrap()]);
    assert!(table.assign(SlotRange::ALL, Some(&shard("x"))).is_err());
    assert_eq!((table.range_count(), table.unassigned().len()), (1, 16374));
}

#[test]
fn cached_ranges_follow_added_and_removed_shards() {
    let mut table = SlotTable::with_shards(vec![shard("b"), shard("d")]).unwrap();
    for (range, owner) in [("0-9", "d"), ("10-14", "b"), ("20-20", "d")] {
        table.assign(range.parse().unwrap(), Some(&shard(owner))).unwrap();
    }
    let count = |table: &SlotTable| ["a", "b", "c", "d", "e"].map(|id| table.count_of(&shard(id)));
    let original = table.clone();
    for id in ["c", "a", "e"] {
        assert_eq!(count(&table), [0, 5, 0, 11, 0]);
        table.insert_shard(shard(id));
    }
    for id in ["a", "e", "c"] {
        assert_eq!(count(&table), [0, 5, 0, 11, 0]);
        table.remove_shard(&shard(id)).unwrap();
    }
    assert_eq!((count(&table), count(&original)), ([0, 5, 0, 11, 0], [0, 5, 0, 11, 0]));
    assert_eq!(table, original);
}

#[test]
fn malformed_table_fails_to_deserialize() {
    for bad in [
        r#"{"shards":["b","a"],"runs":[]}"#,
        r#"{"shards":["a","a"],"runs":[]}"#,
        r#"{"shards":["a"],"runs":[[0,5,0],[5,6,0]]}"#,
        r#"{"shards":["a"],"runs":[[0,5,1]]}"#,
        r#"{"shards":["a"],"runs":[[6,5,0]]}"#,
        r#"{"shards":["a"],"runs":[[0,16384,0]]}"#,
    ] {
        assert!(serde_json::from_str::<SlotTable>(bad).is_err(), "{bad}");
    }
}

fn naive_ranges(owners: &[Option<&ShardId>], shard: &ShardId) -> Vec<SlotRange> {
    ranges_of(Slot::all().filter(|slot| owners[slot.index()] == Some(shard)))
}

proptest! {
    #[test]
    fn slot_set_matches_btree_set(numbers in prop::collection::btree_set(0_u16..16384, 0..200)) {
        let set: SlotSet = numbers.iter().map(|&n| slot(n)).collect();
        prop_assert_eq!(set.len(), numbers.len());
        prop_assert_eq!(set.iter().map(Slot::get).collect::<Vec<_>>(), numbers.iter().copied().collect::<Vec<_>>());
        let ranges = set.ranges();
        prop_assert!(ranges.windows(2).all(|pair| pair[0].last().get() + 1 < pair[1].first().get()), "maximal");
        prop_assert_eq!(SlotSet::from_ranges(ranges).unwrap(), set.clone());
        let mut emptied = set.clone();
        for &n in &numbers { assert!(emptied.remove(slot(n)) && !emptied.contains(slot(n))); }
        prop_assert_eq!((emptied == SlotSet::new(), emptied == set), (true, numbers.is_empty()));
        prop_assert!(emptied.is_empty() && emptied.iter().next().is_none());
    }

    /// The slots lie in a few words of the bitmap, so that ranges often begin or end at the edge of one.
    #[test]
    fn operations_on_whole_sets_match_those_of_a_tree(
        ends in prop::array::uniform4(prop_oneof![0_u16..200, 16_300_u16..16_384]),
    ) {
        let build = |one: u16, other: u16| {
            let range = SlotRange::new(slot(one.min(other)), slot(one.max(other))).unwrap();
            let mut set = SlotSet::new();
            set.insert_range(range);
            (set, range.slots().collect::<std::collections::BTreeSet<_>>())
        };
        let ((a, a_tree), (b, b_tree)) = (build(ends[0], ends[1]), build(ends[2], ends[3]));
        let (mut union, mut difference) = (a.clone(), a.clone());
        union.insert_all(&b);
        difference.remove_all(&b);
        prop_assert!(union.iter().eq(a_tree.union(&b_tree).copied()));
        prop_assert!(difference.iter().eq(a_tree.difference(&b_tree).copied()));
        prop_assert!(a.intersection(&b).iter().eq(a_tree.intersection(&b_tree).copied()));
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(slotkeeper_test_support::cases(256)))]

    #[test]
    fn slot_table_matches_model_and_round_trips(
        writes in prop::collection::vec((0_u16..16384, 0_u16..16384, 0_usize..4), 0..40),
    ) {
        let ids = ["a", "b", "c"].map(shard);
        let mut table = SlotTable::new();
        for id in &ids {
            table.insert_shard(id.clone());
        }
        let mut naive = vec![None; SLOT_COUNT];
        for (x, y, owner) in writes {
            let range = SlotRange::new(slot(x.min(y)), slot(x.max(y))).unwrap();
            // A write must not affect a clone or its cached ranges.
            let (copy, then) = (table.clone(), naive.clone());
            prop_assert_eq!(copy.ranges_of(&ids[0]), naive_ranges(&naive, &ids[0]));
            table.assign(range, ids.get(owner)).unwrap();
            naive[range.first().index()..=range.last().index()].fill(ids.get(owner));
            prop_assert_eq!(copy.ranges_of(&ids[0]), naive_ranges(&then, &ids[0]));
            let differing = (0..SLOT_COUNT).filter(|&slot| then[slot] != naive[slot]).map(Slot::at);
            prop_assert!(table.differing_slots(&copy).eq(differing));
            prop_assert_eq!(table == copy, then == naive);
            for id in &ids {
                let before = table.count_of(id);
                prop_assert_eq!(table.ranges_of(id), naive_ranges(&naive, id));
                let owned = naive.iter().filter(|owner| **owner == Some(id)).count();
                prop_assert_eq!((before, table.count_of(id)), (u32::try_from(owned).unwrap(), u32::try_from(owned).unwrap()));
            }
            prop_assert_eq!(table.unassigned_count(), naive.iter().filter(|owner| owner.is_none()).count());
        }
        for (index, owner) in naive.iter().enumerate() {
            prop_assert_eq!(table.owner(Slot::at(index)), *owner);
        }
        prop_assert_eq!(table.runs().map(|(range, _)| range.count()).sum::<usize>(), SLOT_COUNT);
        let text = serde_json::to_string(&table).unwrap();
        prop_assert_eq!(serde_json::from_str::<SlotTable>(&text).unwrap(), table);
    }
}

/// The plan written out by hand in `tests/fixtures/digest_golden.py`.
fn golden_plan() -> Plan {
    let (a, b) = (shard("shard-a"), shard("shard-b"));
    let mut table = SlotTable::new();
    table.insert_shard(a.clone());
    table.insert_shard(b.clone());
    table.assign("0-99".parse().unwrap(), Some(&a)).unwrap();
    let shards = [
        Shard::new(a.clone(), NodeId::new("n1").unwrap(), Weight::ONE),
        Shard::new(b.clone(), NodeId::new("n2").unwrap(), Weight::new(2).unwrap()),
    ];
    let moved = SlotSet::from_ranges(["3-4".parse().unwrap(), "16383".parse().unwrap()]).unwrap();
    let kinds = [
        ActionKind::MoveSlots { from: a.clone(), to: b.clone(), ranges: vec!["3-4".parse().unwrap()] },
        ActionKind::AssignSlots { from: None, to: b.clone(), ranges: vec!["16383".parse().unwrap()] },
        ActionKind::Promote { shard: a, from: NodeId::new("n1").unwrap(), to: NodeId::new("n3").unwrap() },
        ActionKind::SetReplicaOf { node: NodeId::new("n4").unwrap(), shard: b.clone() },
        ActionKind::RepairSlot { slot: slot(7), owner: b.clone() },
    ];
    let actions = (1..).zip(kinds).map(|(id, kind)| Action { id: ActionId(id), kind }).collect();
    let ack = Check::ack(FindingCode::DataLoss, "not in the digest");
    Plan {
        id: PlanId::new("p-golden").unwrap(),
        supersedes: None,
        driver: DriverKind::Cache,
        nodes: [(
            ShardId::new("shard-a").unwrap(),
            vec![PlanNode { id: NodeId::new("n1").unwrap(), address: "10.0.0.1:6379".parse().unwrap() }],
        )]
        .into(),
        reverts: Some(PlanId::new("p-before").unwrap()),
        intent: Intent {
            scope: None,
            move_slots: None,
            switchover: false,
            shutdown: false,
            roll: None,
            goal: Goal::Balance { tolerance: Tolerance(5000) },
            add: vec![(b, Weight::new(2).unwrap())],
            drain: vec![],
            remove: Vec::new(),
            reweight: vec![],
            reason: "golden".into(),
        },
        base: Base {
            cluster_id: ClusterId::new("c1").unwrap(),
            version: Version { generation: Generation(9), epoch: Epoch(41) },
            fingerprint: Fingerprint::of(&table, &shards, &moved),
        },
        body: PlanBody {
            summary: Summary::default(),
            certificate: Certificate { surplus: 0, deficit: 0, unassigned: 0, bands: vec![] },
            shards: vec![],
            actions,
            waves: vec![vec![ActionId(1), ActionId(2)], vec![ActionId(3)]],
            figures: PlanMetrics::default(),
            no_plan_reason: None,
        },
        checks: vec![ack],
        limits: Limits {
            moves_per_source: 16,
            moves_per_target: 16,
            overlap_ms: 0,
            pace: crate::domain::Pace::Normal,
            ..DriverKind::Cache.default_limits()
        },
        approvals_required: 1,
        author_may_approve: false,
        tokens_may_approve: true,
        author: Principal::system("test"),
        created_at: Instant(1),
        expires_at: Instant(2),
    }
}

#[test]
fn digest_and_fingerprint_match_golden_file() {
    let golden: std::collections::BTreeMap<String, String> =
        serde_json::from_str(include_str!("../../../../tests/fixtures/digest_golden.json")).unwrap();
    let plan = golden_plan();
    assert_eq!(plan.base.fingerprint.to_string(), golden["fingerprint"]);
    assert_eq!(Digest::of_plan(&plan).to_string(), golden["digest"]);
}

#[test]
fn digest_covers_only_approved_fields() {
    let plan = golden_plan();
    let digest = Digest::of_plan(&plan);
    let mut same = plan.clone();
    same.body.summary.eta_seconds = Some((1, 2));
    same.created_at = Instant(77);
    same.checks[0].text = "other words".into();
    assert_eq!(Digest::of_plan(&same), digest);
    let changes: [fn(&mut Plan); 16] = [
        |p| p.intent.move_slots = Some(SlotMove { ranges: vec![SlotRange::ALL], to: "a".parse().unwrap() }),
        |p| p.intent.scope = Some([].into()),
        |p| p.intent.remove.push("n1".parse().unwrap()),
        |p| p.intent.reason.push('!'),
        |p| p.base.version.epoch.0 += 1,
        |p| p.body.waves.swap(0, 1),
        |p| p.limits.slots_per_second = None,
        |p| p.limits.overlap_ms += 1,
        |p| p.limits.windows = vec!["mon-fri 22:00-06:00".parse().unwrap()],
        |p| p.approvals_required = 0,
        |p| p.intent.shutdown = true,
        |p| p.intent.roll = Some("r-1".to_owned()),
        |p| p.author_may_approve = true,
        |p| p.tokens_may_approve = false,
        |p| p.checks.clear(),
        |p| p.body.actions[2].kind = p.body.actions[3].kind.clone(),
    ];
    for (index, change) in changes.iter().enumerate() {
        let mut other = plan.clone();
        change(&mut other);
        assert_ne!(Digest::of_plan(&other), digest, "change {index}");
    }
    assert_eq!(digest.to_string().parse::<Digest>().unwrap(), digest);
    assert!("sha256:00".parse::<Digest>().is_err());
}
