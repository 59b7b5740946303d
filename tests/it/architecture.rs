//! Enforces the import and purity rules in ARCHITECTURE.md.

use std::fs;
use std::path::{Path, PathBuf};

/// Each module of `src/` and the other modules of `src/` that it may import. Cargo enforces the rules between crates.
const MAY_IMPORT: &[(&str, &[&str])] = &[
    ("state", &[]),
    ("publish", &[]),
    ("tls", &[]),
    ("raft", &["state", "tls"]),
    ("controller", &["state", "raft", "publish"]),
    ("executor", &["controller"]),
    ("monitor", &["controller", "executor"]),
    ("server", &["controller", "publish", "tls"]),
    ("app", &["raft", "controller", "executor", "monitor", "server", "publish", "tls"]),
];

/// Modules of `src/` and the crates that they must not use.
const MUST_NOT_USE: &[(&str, &[&str])] = &[
    ("state", &["slotkeeper_planner", "slotkeeper_driver", "slotkeeper_render", "slotkeeper_core::wire"]),
    ("raft", &["slotkeeper_planner", "slotkeeper_driver", "slotkeeper_render", "slotkeeper_core::wire"]),
    ("controller", &["slotkeeper_render", "slotkeeper_core::wire"]),
    ("executor", &["slotkeeper_planner", "slotkeeper_render", "slotkeeper_core::wire"]),
    ("server", &["slotkeeper_planner", "slotkeeper_driver"]),
];

/// Forbidden in pure modules: I/O, clocks and other sources of nondeterminism.
const IMPURE: &[&str] = &[
    "SystemTime",
    "time::Instant",
    "std::fs",
    "std::net::Tcp",
    "std::thread",
    "tokio",
    "reqwest",
    "rand::",
    "f32",
    "f64",
    "HashMap",
    "HashSet",
    "async fn",
];
const PURE_DIRS: &[&str] =
    &["crates/core/src/domain", "crates/cluster-nodes/src", "crates/planner/src", "crates/hashing/src", "src/state"];

/// Pure files that may use `f64` because their algorithms are defined in floating point.
const FLOATS: &[&str] = &["crates/hashing/src/families/rendezvous.rs", "crates/hashing/src/families/jump.rs"];

/// Floating-point functions whose results vary by platform.
const INEXACT: &[&str] = &[".ln()", ".log(", ".log2()", ".log10()", ".exp()", ".powf(", ".sin()", ".cos()", ".tan()"];

/// Returns the path from the repository root and the text of each Rust file under `dir`.
fn read_sources(dir: &str) -> Vec<(PathBuf, String)> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut found = Vec::new();
    let mut dirs = vec![root.join(dir)];
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(dir).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                dirs.push(path);
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                found.push((path.strip_prefix(root).unwrap().to_owned(), fs::read_to_string(&path).unwrap()));
            }
        }
    }
    assert!(!found.is_empty(), "no source files in {dir}");
    found
}

/// Returns the top-level module, the path and the text of each file in `src/`.
fn service_sources() -> impl Iterator<Item = (String, PathBuf, String)> {
    let module = |path: &Path| path.components().nth(1).unwrap().as_os_str().to_string_lossy().into_owned();
    read_sources("src").into_iter().map(move |(path, text)| (module(&path), path, text))
}

/// Returns numbered source lines, without comments and `#[cfg(test)]` items.
fn code(text: &str) -> Vec<(usize, &str)> {
    let mut kept = Vec::new();
    let mut lines = (1..).zip(text.lines());
    while let Some((number, line)) = lines.next() {
        if line.trim() == "#[cfg(test)]" {
            // Skip to the item's semicolon or closing brace at the same indentation.
            let depth = line.len() - line.trim_start().len();
            for (_, line) in lines.by_ref() {
                let closes = line.len() - line.trim_start().len() == depth && line.trim_start().starts_with('}');
                if closes || line.ends_with(';') && line.len() - line.trim_start().len() == depth {
                    break;
                }
            }
        } else if !line.trim_start().starts_with("//") {
            kept.push((number, line));
        }
    }
    kept
}

fn is_test(path: &Path) -> bool {
    path.components().any(|part| part.as_os_str().to_string_lossy().starts_with("tests"))
}

#[test]
fn modules_follow_the_import_rules() {
    let mut violations = Vec::new();
    for (module, path, text) in service_sources() {
        let Some((_, allowed)) = MAY_IMPORT.iter().find(|(name, _)| *name == module) else {
            assert!(["main.rs", "lib.rs"].contains(&module.as_str()), "add module {module} to MAY_IMPORT");
            continue;
        };
        if is_test(&path) {
            continue;
        }
        for (number, line) in code(&text) {
            for (_, rest) in line.match_indices("crate::").map(|(at, part)| (at, &line[at + part.len()..])) {
                let imported: String = rest.chars().take_while(|c| c.is_ascii_alphanumeric() || *c == '_').collect();
                if imported != module
                    && MAY_IMPORT.iter().any(|(name, _)| *name == imported)
                    && !allowed.contains(&&*imported)
                {
                    violations.push(format!("{}:{number}: {module} must not import {imported}", path.display()));
                }
            }
            let forbidden = MUST_NOT_USE.iter().filter(|(name, _)| *name == module).flat_map(|(_, crates)| *crates);
            for name in forbidden.filter(|name| line.contains(**name)) {
                violations.push(format!("{}:{number}: {module} must not use {name}", path.display()));
            }
            if line.contains("use crate::{") {
                violations.push(format!("{}:{number}: write one `use crate::...` per module", path.display()));
            }
        }
    }
    assert!(violations.is_empty(), "{}", violations.join("\n"));
}

#[test]
fn openraft_and_status_codes_stay_in_their_modules() {
    let mut violations = Vec::new();
    for (module, path, text) in service_sources() {
        for (number, line) in code(&text) {
            if line.contains("openraft::") && module != "raft" {
                violations.push(format!("{}:{number}: openraft outside raft", path.display()));
            }
            if line.contains("StatusCode") && !["server", "raft"].contains(&module.as_str()) {
                violations.push(format!("{}:{number}: status codes outside server and raft", path.display()));
            }
        }
    }
    assert!(violations.is_empty(), "{}", violations.join("\n"));
}

#[test]
fn domain_does_not_import_wire() {
    for (path, text) in read_sources("crates/core/src/domain") {
        assert!(!text.contains("wire::"), "{} imports wire", path.display());
    }
}

#[test]
fn pure_modules_use_no_io_clock_randomness_or_floats() {
    let mut violations = Vec::new();
    for (path, text) in PURE_DIRS.iter().copied().flat_map(read_sources).filter(|(path, _)| !is_test(path)) {
        let may_float = FLOATS.iter().any(|file| path == Path::new(file));
        for (number, line) in code(&text) {
            violations.extend(
                IMPURE
                    .iter()
                    .filter(|word| !(may_float && word.starts_with('f') && word.ends_with("64")))
                    .chain(INEXACT)
                    .filter(|word| line.contains(**word))
                    .map(|word| format!("{}:{number}: {word}", path.display())),
            );
        }
    }
    assert!(violations.is_empty(), "{}", violations.join("\n"));
}

#[test]
fn every_file_has_a_module_comment() {
    let mut violations = Vec::new();
    for (path, text) in ["src", "crates"].into_iter().flat_map(read_sources) {
        if !text.starts_with("//!") {
            violations.push(format!("{} does not open with //!", path.display()));
        }
    }
    assert!(violations.is_empty(), "{}", violations.join("\n"));
}
