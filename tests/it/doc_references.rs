//! Checks that the tests cited in `docs/internals/` exist. This does not show that they ran.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

/// Concatenates all Rust files under `dir`.
fn read_sources(dir: &Path) -> String {
    let mut text = String::new();
    for entry in fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
        if entry.is_dir() {
            text += &read_sources(&entry);
        } else if entry.extension().is_some_and(|kind| kind == "rs") {
            text += &fs::read_to_string(entry).unwrap();
        }
    }
    text
}

/// Returns the cells of each body row of the table under `heading`.
fn table_rows<'a>(page: &'a str, heading: &str) -> Vec<Vec<&'a str>> {
    let after = page.split_once(&format!("\n## {heading}\n")).unwrap_or_else(|| panic!("no heading {heading:?}")).1;
    let section = after.split("\n## ").next().unwrap();
    let rows = section.lines().filter(|line| line.starts_with('|')).skip(2);
    rows.map(|row| row.trim_matches('|').split('|').map(str::trim).collect()).collect()
}

/// Returns the contents of the inline code spans in `text`.
fn code_spans(text: &str) -> impl Iterator<Item = &str> {
    text.split('`').skip(1).step_by(2)
}

#[test]
fn fault_tables_name_existing_tests() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let page = fs::read_to_string(root.join("docs/internals/consistency.md")).unwrap();
    let code =
        read_sources(&root.join("tests/it")) + &read_sources(&root.join("src")) + &read_sources(&root.join("crates"));
    let (mut faults, mut missing) = (BTreeSet::new(), Vec::new());
    for heading in ["Faults", "Damaged stores"] {
        for row in table_rows(&page, heading) {
            let [fault, expected, tests] = row[..] else { panic!("{heading}: {row:?} must have three cells") };
            assert!(faults.insert(fault) && !expected.is_empty(), "{heading}: {fault}");
            let names: Vec<&str> = code_spans(tests).collect();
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
    assert!(missing.is_empty(), "test not found: {missing:#?}");
}

#[test]
fn consistency_properties_name_existing_tests() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let page = fs::read_to_string(root.join("docs/internals/consistency.md")).unwrap();
    let code =
        read_sources(&root.join("tests/it")) + &read_sources(&root.join("src")) + &read_sources(&root.join("crates"));
    let text = page.split_once("\n## Faults\n").unwrap().0;
    let is_test = |name: &&str| name.contains("::") || name.matches('_').count() > 1;
    let tests = code_spans(text).filter(is_test);
    let missing: Vec<&str> = tests.filter(|name| !code.contains(&format!("fn {name}("))).collect();
    assert!(missing.is_empty(), "test not found: {missing:#?}");

    let properties: Vec<&str> = text.split("\n\n").filter(|part| part.starts_with("**")).collect();
    assert!(properties.len() >= 18, "{} properties", properties.len());
    for property in properties {
        // The page defines `simulation` as an alias for a test name, which is checked above.
        let names_test = code_spans(property).any(|name| name == "simulation" || is_test(&name));
        assert!(names_test, "no test is named: {property}");
    }
}

#[test]
fn planner_claims_name_existing_tests() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let page = fs::read_to_string(root.join("docs/internals/planner.md")).unwrap();
    let code = read_sources(&root.join("crates/planner"));
    let rows = table_rows(&page, "Test coverage");
    assert!(rows.len() >= 14, "{rows:?}");
    for row in rows {
        let [claim, tests] = row[..] else { panic!("{row:?} must have two cells") };
        assert!(code_spans(tests).next().is_some(), "{claim}: no test is named");
        let missing = code_spans(tests).find(|name| !code.contains(&format!("fn {name}(")));
        assert_eq!(missing, None, "{claim}: test not found");
    }
}

#[test]
fn migration_rules_name_existing_test_modules() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let page = fs::read_to_string(root.join("docs/internals/redis-protocol.md")).unwrap();
    let has_tests = |module: &str| {
        let path = match module {
            "protocol" => root.join("crates/driver/src/redis/protocol/tests"),
            "model" => root.join("crates/driver/src/redis/protocol/model/tests"),
            "durability" => root.join("tests/it/redis/durability"),
            _ => root.join("crates/driver/src/redis/tests").join(module),
        };
        let code = if path.is_dir() {
            read_sources(&path)
        } else {
            fs::read_to_string(path.with_extension("rs")).unwrap_or_default()
        };
        ["#[test]", "#[tokio::test", "test_on!"].iter().any(|marker| code.contains(marker))
    };
    let mut rules = 0;
    for (heading, columns) in [
        ("The ownership invariant", 2),
        ("Confirmation", 2),
        ("Crashes", 4),
        ("Ordering rules", 3),
        ("Replies", 3),
        ("Rollback", 3),
        ("Repairs and assignments", 2),
        ("Atomic migration", 2),
        ("Fencing", 2),
    ] {
        for row in table_rows(&page, heading) {
            assert_eq!(row.len(), columns, "{heading}: {row:?}");
            let modules: Vec<&str> = code_spans(row[columns - 1]).collect();
            assert!(!modules.is_empty(), "{heading}: {row:?} names no test module");
            for module in modules {
                assert!(has_tests(module), "{heading}: module {module} is missing or has no tests");
            }
            rules += 1;
        }
    }
    assert!(rules >= 70, "only {rules} rules");
}
