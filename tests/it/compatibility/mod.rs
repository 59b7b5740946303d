//! Compares the present interfaces with their copies from each release, in `tests/fixtures/releases`.
//!
//! Other tests prove that the present files describe the present code. `docs/reference/compatibility.md` has the rules.

mod openapi;

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::Value;
use sha2::{Digest, Sha256};
use slotkeeper_core::domain::hex;

/// The commands and flags that the changelog lists as retired.
const RETIRED: &[&str] = &[
    "shard drain",
    "shard undrain",
    "node drain --no-propose",
    "shard set --no-propose",
    "plan create --metric",
    "plan create --drain-only",
];

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

fn list_releases() -> Vec<PathBuf> {
    let entries = fs::read_dir(root().join("tests/fixtures/releases")).unwrap();
    let releases: Vec<_> = entries.map(|entry| entry.unwrap().path()).collect();
    assert!(releases.iter().any(|release| release.ends_with("0.1.0")));
    releases
}

/// Fails if `find_breaks` returns anything for a released and the present text of `file`.
fn assert_compatible(file: &str, find_breaks: impl Fn(&str, &str) -> Vec<String>) {
    let present = root().join(file);
    for release in list_releases() {
        let breaks = find_breaks(&read(&release.join(present.file_name().unwrap())), &read(&present));
        assert!(breaks.is_empty(), "{file} is incompatible with {}:\n{}", release.display(), breaks.join("\n"));
    }
}

fn find_missing_lines(released: &str, present: &str) -> Vec<String> {
    let missing = released.lines().filter(|line| !present.lines().any(|other| other == *line));
    missing.map(|line| format!("removed or changed: {line}")).collect()
}

/// Lists the released vectors that are missing. A file is an object with lists of vectors and the inputs they share.
fn find_missing_vectors(released: &str, present: &str) -> Vec<String> {
    let [released, present]: [Value; 2] = [released, present].map(|text| serde_json::from_str(text).unwrap());
    let mut missing = Vec::new();
    for (name, section) in released.as_object().unwrap() {
        let kept = &present[name];
        match section {
            Value::Array(vectors) => {
                let lost = vectors.iter().filter(|vector| !kept.as_array().is_some_and(|all| all.contains(vector)));
                missing.extend(lost.map(|vector| format!("{name}: {vector}")));
            }
            Value::Object(inputs) => {
                let lost = inputs.iter().filter(|(key, input)| kept.get(key) != Some(input));
                missing.extend(lost.map(|(key, _)| format!("{name}: {key}")));
            }
            other => panic!("{name} is neither a list nor an object: {other}"),
        }
    }
    missing
}

#[test]
fn released_files_are_unchanged() {
    for release in list_releases() {
        for line in read(&release.join("SHA256SUMS")).lines() {
            let (checksum, file) = line.split_once("  ").unwrap();
            let content = fs::read(root().join(file)).unwrap_or_else(|error| panic!("{file}: {error}"));
            assert_eq!(hex(&Sha256::digest(content)), checksum, "{file} is released and must not change");
        }
    }
}

#[test]
fn http_api_has_only_additions() {
    assert_compatible("openapi/slotkeeper.json", |released, present| {
        openapi::find_breaks(&serde_json::from_str(released).unwrap(), &serde_json::from_str(present).unwrap())
    });
}

#[test]
fn released_metrics_options_and_codes_remain() {
    for file in ["metrics.txt", "error_codes.txt", "exit_codes.txt"] {
        assert_compatible(&format!("tests/fixtures/{file}"), find_missing_lines);
    }
    assert_compatible("tests/fixtures/options.txt", |released, present| {
        let is_kept = |line: &&str| {
            !RETIRED.iter().any(|retired| format!("{line} ").replace('=', " ").contains(&format!(" {retired} ")))
        };
        find_missing_lines(&released.lines().filter(is_kept).collect::<Vec<_>>().join("\n"), present)
    });
}

#[test]
fn released_protocol_and_cluster_file_vectors_remain() {
    for file in
        ["clients/conformance/placement.json", "clients/conformance/topology.json", "tests/fixtures/cluster_files.json"]
    {
        assert_compatible(file, find_missing_vectors);
    }
}

#[test]
fn removed_and_changed_entries_are_found() {
    assert_eq!(find_missing_lines("a 1\nb 2\n", "a 1\nb 22\nc 3\n"), ["removed or changed: b 2"]);
    let released = r#"{"inputs": {"x": 1, "y": 2}, "cases": [1, 2], "more": [3]}"#;
    let present = r#"{"inputs": {"x": 1, "y": 3, "z": 4}, "cases": [4, 1]}"#;
    let mut missing = find_missing_vectors(released, present);
    missing.sort();
    assert_eq!(missing, ["cases: 2", "inputs: y", "more: 3"]);
}
