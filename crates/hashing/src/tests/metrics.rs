//! Checks comparison metrics against independently computed values.

use slotkeeper_core::domain::{Weight, Zone};

use super::*;
use crate::{
    Comparison, FamilyMetrics, KeySample, Millionths, Options, ScaleEvent, Scenario, chart, evaluate, generate,
    numbered, summarize,
};

fn sample(count: u64) -> KeySample {
    KeySample::of_generated(generate(7, 0..count), false).unwrap()
}

fn compare(scenario: &Scenario, sample: &KeySample) -> Comparison {
    let outcomes = scenario.families().iter().rev().map(|&family| evaluate(scenario, sample, family, &|| 0)).collect();
    summarize(scenario, sample, outcomes)
}

fn grow(from: usize, to: usize) -> Scenario {
    Scenario::new(numbered(from, to).unwrap(), numbered(to, to).unwrap(), Options::default(), None).unwrap()
}

fn metrics_of(comparison: &Comparison, family: Family) -> &FamilyMetrics {
    comparison.outcomes.iter().find(|outcome| outcome.family == family).unwrap().figures.as_ref().unwrap()
}

#[test]
fn scaling_from_10_to_11_matches_expected_metrics() {
    let comparison = compare(&grow(10, 11), &sample(100_000));
    assert_eq!(Family::ALL.to_vec(), comparison.outcomes.iter().map(|outcome| outcome.family).collect::<Vec<_>>());
    // The new node must receive 1/11 of the keys.
    assert_eq!(9091, comparison.least_keys);
    let modulo = metrics_of(&comparison, Family::Modulo);
    // Modulo moves 10/11 of the keys, although only 1/11 of the keys go to the new node.
    assert!(modulo.keys_moved.abs_diff(90_909) < 500 && modulo.stray_moves.abs_diff(81_818) < 500, "{modulo:?}");
    let slots = metrics_of(&comparison, Family::Slots);
    // The slots family moves 1489 of 16384 slots.
    assert!(slots.keys_moved.abs_diff(9088) < 300 && slots.stray_moves == 0, "{slots:?}");
    // The lookup table takes 2 bytes per slot. The metadata has 15 slot ranges of 6 bytes each, and 11 nodes of 10
    // bytes each: 7 for the name, 1 for a terminator and 2 for the weight.
    assert_eq!((32_768, 15 * 6 + 11 * 10), (slots.memory_bytes, slots.metadata_bytes));
    for &family in Family::ALL {
        let metrics = metrics_of(&comparison, family);
        assert!(metrics.balance.lightest <= Millionths::ONE && Millionths::ONE <= metrics.balance.heaviest);
        assert!(metrics.views.spread_mean >= Millionths::ONE && metrics.views.spread_max >= 1);
        assert_eq!(Millionths::ONE, metrics.copies.distinct_nodes, "{family}");
    }
    // When one of ten nodes leaves a plain ring, a single node receives all its keys. The other families checked here
    // spread them over the remaining nine.
    let ring = metrics_of(&comparison, Family::Ring).takeover.unwrap();
    assert_eq!(1, ring.receivers);
    for family in [Family::VirtualNodes, Family::Rendezvous, Family::Anchor, Family::Slots] {
        let takeover = metrics_of(&comparison, family).takeover.unwrap();
        assert_eq!(9, takeover.receivers, "{family}");
        assert!(
            takeover.receiver_growth < ring.receiver_growth && takeover.receiver_growth > Some(Millionths(1_080_000)),
            "{family}"
        );
    }
    // Clients with different node lists send the same key to more nodes with modulo than with consistent hashing.
    let spread = |family| metrics_of(&comparison, family).views.spread_mean;
    assert!(spread(Family::Modulo) > Millionths(spread(Family::VirtualNodes).0 * 3 / 2));
    assert!(comparison.advice.last().unwrap().starts_with("Recommendation: "), "{:?}", comparison.advice);
}

/// If each client knows at least 1/t of the n nodes, the nodes per key (spread) and the relative keys per node (load)
/// are both O(t · log n).
#[test]
fn spread_and_load_grow_with_t_and_the_logarithm() {
    let sample = sample(5_000);
    for nodes in [8_usize, 64, 256] {
        for part in [2, 4] {
            let options =
                Options { view_part: part, views: 20, families: vec![Family::VirtualNodes], ..Options::default() };
            let scenario =
                Scenario::new(numbered(nodes - 1, nodes).unwrap(), numbered(nodes, nodes).unwrap(), options, None)
                    .unwrap();
            let views = metrics_of(&compare(&scenario, &sample), Family::VirtualNodes).views;
            let bound = u64::from(part) * u64::from(nodes.ilog2() + 1);
            assert!(u64::from(views.spread_max) <= 2 * bound, "{nodes} nodes, 1/{part}: {views:?}");
            assert!(views.load_max.0 <= 2_000_000 * bound, "{nodes} nodes, 1/{part}: {views:?}");
        }
    }
}

#[test]
fn moves_between_nodes_that_did_not_change_are_strays() {
    let before = numbered(3, 3).unwrap();
    let event =
        ScaleEvent { reweight: vec![(before[2].name.clone(), Weight::new(4).unwrap())], ..ScaleEvent::default() };
    let options = Options { families: vec![Family::Ketama, Family::Rendezvous, Family::Ring], ..Options::default() };
    let scenario = Scenario::new(before.clone(), event.apply(&before).unwrap(), options, None).unwrap();
    let comparison = compare(&scenario, &sample(20_000));
    assert_eq!(0, metrics_of(&comparison, Family::Rendezvous).stray_moves);
    assert!(metrics_of(&comparison, Family::Ketama).stray_moves > 0, "weighted ketama is not monotone");
    // The reweighted node's share grows from 1/3 to 4/6, so a third of all keys must move.
    assert_eq!(6667, comparison.least_keys);
    let ring = comparison.outcomes.iter().find(|outcome| outcome.family == Family::Ring).unwrap();
    let message = ring.figures.as_ref().unwrap_err();
    assert!(message.contains("ring does not support weights, but node-3 has 4 and node-1 has 1"), "{message}");
    assert!(comparison.advice[0].contains("Event not supported by: ring."), "{:?}", comparison.advice);
}

/// If all keys are requested equally often, the miss rate after `s` seconds is `rate · moved/keys · e^(−rate·s/keys)`,
/// where `rate` is the number of requests per second.
#[test]
fn miss_rate_decays_exponentially() {
    let scenario = grow(10, 11);
    let comparison = compare(&scenario, &sample(100_000));
    let metrics = metrics_of(&comparison, Family::Modulo);
    let step_s = metrics.misses.step_ms as f64 / 1000.0;
    let curve = |s: f64| 10_000.0 * metrics.keys_moved as f64 / 100_000.0 * (-10_000.0 * s / 100_000.0).exp();
    for (index, &misses) in metrics.misses.misses.iter().enumerate() {
        let expected = curve((index as f64 + 0.5) * step_s) * step_s;
        assert!((misses as f64 / expected - 1.0).abs() < 0.01, "{index}: {misses} against {expected}");
    }
    let slots = &metrics_of(&comparison, Family::Slots).misses;
    assert!(slots.peak_per_second < metrics.misses.peak_per_second / 10, "{slots:?}");
    assert!(slots.misses[0] < slots.misses[5], "slots go cold one after another: {slots:?}");
    let total = |misses: &[u64]| misses.iter().sum::<u64>();
    let moved = metrics_of(&comparison, Family::Slots).keys_moved;
    assert!(total(&slots.misses) <= moved);
    // The total counts each key's misses for the same length of time after its move, so every family has the same
    // number of misses per moved key.
    let part = |misses: u64, moved: u64| misses as f64 / moved as f64;
    let expected = part(metrics.misses.total, metrics.keys_moved);
    assert!((part(slots.total, moved) / expected - 1.0).abs() < 0.001, "{} of {moved}, {expected}", slots.total);
}

#[test]
fn repeated_keys_are_requests() {
    let mut trace = generate(7, 0..100);
    let hot = trace[3];
    trace.extend(std::iter::repeat_n(hot, 100));
    let sample = KeySample::of_trace(&trace).unwrap();
    assert_eq!((100, 200, 101), (sample.len(), sample.requests, sample.counts[3]));
    assert_eq!(hot, sample.keys[3], "keys keep the order of first occurrence");
    let comparison = compare(&grow(10, 11), &sample);
    assert_eq!(Millionths(505_000), comparison.hot.hottest);
    assert!(
        comparison.advice.iter().any(|text| text.contains("Hot keys: the top key gets 50.5 %")),
        "{:?}",
        comparison.advice
    );
    let modulo = metrics_of(&comparison, Family::Modulo);
    assert!(modulo.heaviest_requests > Millionths(5_000_000), "one node of eleven serves half: {modulo:?}");
    // The hot key gets 101 of 200 requests, which is 5.56 times the fair share of one of 11 nodes. The other keys on
    // its node add a little more.
    let last = comparison.advice.last().unwrap();
    let shares: Vec<f64> = last.split("fullest node and ").skip(1).map(|text| text[..4].parse().unwrap()).collect();
    assert!(shares.len() == 2 && shares.iter().all(|share| (5.56..7.0).contains(share)), "{last}");
    assert!(last.ends_with("one key alone gets 50.5 % of the requests; replicate it to other nodes."), "{last}");
    let text = chart(&comparison);
    assert!(text.contains("by requests") && text.matches("class=\"requests\"").count() == 12, "a mark for each family");
}

#[test]
fn replicas_are_spread_across_zones() {
    let zone = |index: usize| Some(Zone::new(["a", "b", "c"][index % 3]).unwrap());
    let mut after = numbered(9, 9).unwrap();
    after.iter_mut().enumerate().for_each(|(index, node)| node.zone = zone(index));
    let scenario = Scenario::new(after[..8].to_vec(), after, Options::default(), None).unwrap();
    let comparison = compare(&scenario, &sample(2_000));
    for &family in Family::ALL {
        let copies = metrics_of(&comparison, family).copies;
        assert_eq!(
            (3, Millionths::ONE, Some(Millionths::ONE)),
            (copies.copies, copies.distinct_nodes, copies.distinct_zones),
            "{family}"
        );
        assert!(copies.moved < Millionths::ONE && copies.moved > Millionths(0), "{family}: {copies:?}");
    }
}

#[test]
fn invalid_input_is_named_in_the_error() {
    let nodes = |count| numbered(count, count).unwrap();
    let error = |before, after| Scenario::new(before, after, Options::default(), None).unwrap_err().to_string();
    assert_eq!("event: changes nothing: add, drain or reweight a node", error(nodes(3), nodes(3)));
    assert_eq!("nodes: 0 is not in 1..=1024", error(nodes(0), nodes(3)));
    assert_eq!("nodes after the event: 0 is not in 1..=1024", error(nodes(3), nodes(0)));
    let twice = [nodes(2), nodes(2)].concat();
    assert_eq!("nodes: node-1 is given twice", error(twice, nodes(2)));
    assert!(numbered(1025, 0).is_err());
    let event = |event: ScaleEvent| event.apply(&nodes(3)).unwrap_err().to_string();
    let name = |text: &str| NodeName::new(text).unwrap();
    assert_eq!("drain: unknown node x", event(ScaleEvent { drain: vec![name("x")], ..ScaleEvent::default() }));
    let of_ten =
        ScaleEvent { drain: vec![name("node-3")], ..ScaleEvent::default() }.apply(&nodes(10)).unwrap_err().to_string();
    assert_eq!("drain: unknown node node-3 (did you mean node-03?)", of_ten);
    assert_eq!(
        "drain: node-1 is given twice",
        event(ScaleEvent { drain: vec![name("node-1"); 2], ..ScaleEvent::default() })
    );
    assert_eq!(
        "add: node-2 already exists",
        event(ScaleEvent { add: vec![nodes(2)[1].clone()], ..ScaleEvent::default() })
    );
    let reweight = |text| (name(text), Weight::ONE);
    assert_eq!("weights: unknown node x", event(ScaleEvent { reweight: vec![reweight("x")], ..ScaleEvent::default() }));
    assert!(KeySample::of_trace(&[]).unwrap_err().to_string().contains("keys: must not be empty"));
    let bad = |options: Options| options.validate().unwrap_err().what;
    assert_eq!("families", bad(Options { families: vec![], ..Options::default() }));
    assert_eq!("families", bad(Options { families: vec![Family::Ring; 2], ..Options::default() }));
    assert_eq!("arity", bad(Options { arity: 1, ..Options::default() }));
    assert_eq!("views", bad(Options { views: 0, ..Options::default() }));
    assert!("crc".parse::<Family>().unwrap_err().to_string().contains("expected one of modulo, ring, vnodes"));
    assert!(Family::ALL.iter().all(|family| family.as_str().parse() == Ok(*family)));
}

#[test]
fn millionths_are_shown_rounded() {
    let shown = |number| Millionths(number).to_string();
    assert_eq!(["1.00", "0.00", "1.01", "10.00"], [1_000_000, 4_999, 1_005_000, 9_999_500].map(shown));
    assert_eq!("  1.5", format!("{:>5.1}", Millionths(1_459_999)));
    assert_eq!("2", format!("{:.0}", Millionths(1_500_000)));
    assert_eq!(Millionths(333_333), Millionths::ratio(1, 3));
    assert_eq!(Millionths(0), Millionths::ratio(5, 0));
}

#[test]
fn chart_is_valid_labeled_and_escaped() {
    let mut before = numbered(5, 5).unwrap();
    before[0].weight = 3;
    let mut after = before.clone();
    after.remove(4);
    let scenario = Scenario::new(before, after, Options::default(), None).unwrap();
    let mut comparison = compare(&scenario, &sample(3_000));
    comparison.event = "<script>\u{0}\u{1b}[31m & \"nodes\"]]>".to_owned();
    let text = chart(&comparison);
    let document = roxmltree::Document::parse(&text).unwrap();
    let texts: Vec<&str> = document.descendants().filter_map(|node| node.text()).collect();
    for expected in [
        "Keys moved",
        "keys moved, % of all keys",
        "Node load after the event",
        "keys per node, relative to fair share",
        "misses per second (log)",
        "seconds after the event begins",
        "event not supported",
        "minimum",
    ] {
        assert!(texts.contains(&expected), "{expected} is missing");
    }
    assert!(Family::ALL.iter().all(|family| texts.contains(&family.as_str())));
    assert!(texts.iter().any(|text| text.contains("<script>\u{fffd}\u{fffd}[31m & \"nodes\"]]>")));
    assert!(text.contains("prefers-color-scheme:dark"));
    assert_eq!(text.matches("http:").count(), 1, "the SVG namespace is the only URL");
    assert!(document.descendants().all(|node| !node.has_tag_name("script")));
    assert!(!text.contains("by requests"), "requests are uniform");
}

/// A logarithmic axis has no zero, so the chart draws 0 one grid line below 1.
#[test]
fn chart_has_a_log_scale_curve_per_family() {
    let mut comparison = compare(&grow(10, 11), &sample(3_000));
    let points = |comparison: &Comparison| -> Vec<Vec<i64>> {
        let text = chart(comparison);
        let document = roxmltree::Document::parse(&text).unwrap();
        let lines = document.descendants().filter(|node| node.has_tag_name("polyline"));
        let heights =
            |points: &str| points.split(' ').map(|at| at.split_once(',').unwrap().1.parse().unwrap()).collect();
        lines.map(|line| heights(line.attribute("points").unwrap())).collect()
    };
    assert_eq!(11, points(&comparison).len());
    for outcome in &mut comparison.outcomes {
        let misses = &mut outcome.figures.as_mut().unwrap().misses;
        misses.step_ms = 1000;
        misses.misses = vec![100, 10, 1, 0];
        misses.peak_per_second = 100;
    }
    for heights in points(&comparison) {
        let steps: Vec<i64> = heights.windows(2).map(|pair| pair[1] - pair[0]).collect();
        assert!(steps.iter().all(|step| (steps[0] - 1..=steps[0] + 1).contains(step)) && steps[0] > 20, "{heights:?}");
    }
}
