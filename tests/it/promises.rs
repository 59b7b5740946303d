//! `docs/consistency.md`, `docs/planner.md` and `docs/internals/redis-protocol.md` name the tests that hold what they promise: each
//! of them is there.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

/// Every Rust source under a folder, as one text.
fn sources(folder: &Path) -> String {
    let mut text = String::new();
    for entry in fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()) {
        if entry.is_dir() {
            text += &sources(&entry);
        } else if entry.extension().is_some_and(|kind| kind == "rs") {
            text += &fs::read_to_string(entry).unwrap();
        }
    }
    text
}

/// The cells of the rows of the table under a heading, without its head.
fn table<'a>(page: &'a str, heading: &str) -> Vec<Vec<&'a str>> {
    let after = page.split_once(&format!("\n## {heading}\n")).unwrap_or_else(|| panic!("no heading {heading:?}")).1;
    let section = after.split("\n## ").next().unwrap();
    let rows = section.lines().filter(|line| line.starts_with('|')).skip(2);
    rows.map(|row| row.trim_matches('|').split('|').map(str::trim).collect()).collect()
}

/// What stands between backquotes.
fn quoted(text: &str) -> impl Iterator<Item = &str> {
    text.split('`').skip(1).step_by(2)
}

#[test]
fn every_fault_has_a_test_that_is_there() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let page = fs::read_to_string(root.join("docs/consistency.md")).unwrap();
    let code = sources(&root.join("tests/it")) + &sources(&root.join("src"));
    let (mut faults, mut missing) = (BTreeSet::new(), Vec::new());
    for heading in ["Faults", "Damaged stores"] {
        for row in table(&page, heading) {
            let [fault, expected, tests] = row[..] else { panic!("{heading}: {row:?} has not three cells") };
            assert!(faults.insert(fault) && !expected.is_empty(), "{heading}: {fault}");
            let names: Vec<&str> = quoted(tests).collect();
            assert!(!names.is_empty() || tests.starts_with("not yet"), "{heading}: {fault}: no test is named");
            for name in names {
                let name = name.rsplit("::").next().unwrap();
                if !code.contains(&format!("fn {name}(")) {
                    missing.push(format!("{heading}: {fault}: {name}"));
                }
            }
        }
    }
    assert!(faults.len() >= 20, "{faults:?}");
    assert!(missing.is_empty(), "there is no such test: {missing:#?}");
}

#[test]
fn every_promise_has_a_test_that_is_there() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let page = fs::read_to_string(root.join("docs/consistency.md")).unwrap();
    let code = sources(&root.join("tests/it")) + &sources(&root.join("src"));
    let text = page.split_once("\n## Faults\n").unwrap().0;
    let is_test = |name: &&str| name.contains("::") || name.matches('_').count() > 1;
    let tests = quoted(text).filter(is_test);
    let missing: Vec<&str> = tests.filter(|name| !code.contains(&format!("fn {name}("))).collect();
    assert!(missing.is_empty(), "there is no such test: {missing:#?}");

    let promises: Vec<&str> = text.split("\n\n").filter(|part| part.starts_with("**")).collect();
    assert!(promises.len() >= 18, "{} promises", promises.len());
    for promise in promises {
        // The page begins with the name of the test that it calls so.
        let held = quoted(promise).any(|name| name == "simulation" || is_test(&name));
        assert!(held, "no test is named: {promise}");
    }
}

#[test]
fn every_claim_of_the_planner_has_a_test_that_is_there() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let page = fs::read_to_string(root.join("docs/planner.md")).unwrap();
    let code = sources(&root.join("src/plan"));
    let rows = table(&page, "Test coverage");
    assert!(rows.len() >= 14, "{rows:?}");
    for row in rows {
        let [claim, tests] = row[..] else { panic!("{row:?} has not two cells") };
        assert!(quoted(tests).next().is_some(), "{claim}: no test is named");
        let missing = quoted(tests).find(|name| !code.contains(&format!("fn {name}(")));
        assert_eq!(missing, None, "{claim}: there is no such test");
    }
}

#[test]
fn migration_rules_name_existing_test_modules() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let page = fs::read_to_string(root.join("docs/internals/redis-protocol.md")).unwrap();
    let has_tests = |module: &str| {
        let path = match module {
            "protocol" => root.join("src/driver/redis/protocol/tests"),
            "model" => root.join("src/driver/redis/protocol/model/tests"),
            "durability" => root.join("tests/it/redis/durability"),
            _ => root.join("src/driver/redis/tests").join(module),
        };
        let code = if path.is_dir() {
            sources(&path)
        } else {
            fs::read_to_string(path.with_extension("rs")).unwrap_or_default()
        };
        ["#[test]", "#[tokio::test", "test_on!"].iter().any(|marker| code.contains(marker))
    };
    let mut rules = 0;
    for (heading, columns) in [
        ("The ownership invariant", 2),
        ("Crashes", 4),
        ("Ordering rules", 3),
        ("Replies", 3),
        ("Rollback", 3),
        ("Repairs and assignments", 2),
        ("Atomic migration", 2),
        ("Fencing", 2),
    ] {
        for row in table(&page, heading) {
            assert_eq!(row.len(), columns, "{heading}: {row:?}");
            let modules: Vec<&str> = quoted(row[columns - 1]).collect();
            assert!(!modules.is_empty(), "{heading}: {row:?} names no test module");
            for module in modules {
                assert!(has_tests(module), "{heading}: module {module} is missing or has no tests");
            }
            rules += 1;
        }
    }
    assert!(rules >= 70, "only {rules} rules");
}
