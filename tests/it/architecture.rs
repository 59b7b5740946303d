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
    ("notifications", &["controller", "executor"]),
    ("server", &["controller", "publish", "tls"]),
    ("app", &["raft", "controller", "executor", "notifications", "server", "publish", "tls"]),
];

/// Modules of `src/` and the crates that they must not use.
const MUST_NOT_USE: &[(&str, &[&str])] = &[
    ("state", &["slotkeeper_planner", "slotkeeper_driver", "slotkeeper_render", "slotkeeper_core::wire"]),
    ("raft", &["slotkeeper_planner", "slotkeeper_driver", "slotkeeper_render", "slotkeeper_core::wire"]),
    ("controller", &["slotkeeper_render", "slotkeeper_core::wire"]),
    ("executor", &["slotkeeper_planner", "slotkeeper_render", "slotkeeper_core::wire"]),
    ("server", &["slotkeeper_planner", "slotkeeper_driver"]),
];

const REDIS_DIR: &str = "crates/driver/src/redis";

/// The layers of the Redis driver and their modules. A module may import only the modules that precede it.
const REDIS_LAYERS: &[(&str, &[&str])] = &[
    ("base", &["wait", "failpoints", "config", "protocol", "capabilities"]),
    ("connection", &["conn"]),
    (
        "observation",
        &["info", "memory", "facts", "replication", "peer_address", "hints", "method", "probe", "tasks", "verify"],
    ),
    (
        "protocol steps",
        &["throttle", "deadline", "setslot", "ownership", "confirm", "window", "headroom", "migration_state", "keys"],
    ),
    ("actions", &["nodes", "actions"]),
];

/// The modules of the driver and the service that may read raw views. All others ask a `Reading`.
const RAW_VIEW_READERS: &[&str] = &[
    "crates/driver/src/reading.rs",
    "crates/driver/src/drift",
    "crates/driver/src/redis/probe.rs",
    "crates/driver/src/redis/nodes/discover.rs",
    "src/controller/redis/import.rs",
];

/// The types of the `CLUSTER NODES` parser that every module may name, because readings and discovery return them.
const SHARED_PARSER_TYPES: &[&str] = &["NodeEntry", "Open", "Flag", "ImportedCluster"];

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
const PURE_DIRS: &[&str] = &[
    "crates/core/src/domain",
    "crates/cluster-nodes/src",
    "crates/planner/src",
    "crates/hashing/src",
    "crates/driver/src/drift",
    "src/state",
];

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

/// Returns the module path below `redis`, the file path and the text of each file of the Redis driver, except tests.
fn redis_sources() -> impl Iterator<Item = (Vec<String>, PathBuf, String)> {
    // The model is compiled only for tests.
    let model = Path::new(REDIS_DIR).join("protocol/model");
    let sources = read_sources(REDIS_DIR).into_iter();
    sources.filter(move |(path, _)| !is_test(path) && !path.starts_with(&model)).map(|(path, text)| {
        let relative = path.strip_prefix(REDIS_DIR).unwrap().with_extension("");
        let names = relative.iter().map(|name| name.to_string_lossy().into_owned());
        (names.filter(|name| name != "mod").collect(), path, text)
    })
}

/// Removes one path from the start of `rest`, and returns it with its groups expanded: `a::{b, c}` yields two paths.
fn take_paths<'a>(rest: &mut &'a str) -> Vec<Vec<&'a str>> {
    *rest = rest.trim_start();
    if rest.starts_with('{') {
        let mut paths = Vec::new();
        while let Some(item) = rest.strip_prefix(['{', ',']) {
            *rest = item;
            paths.extend(take_paths(rest));
            // The item can end with `as name`.
            *rest = rest.trim_start_matches(|c| c != ',' && c != '}');
        }
        *rest = rest.strip_prefix('}').unwrap();
        return paths;
    }
    let length = rest.find(|c: char| !c.is_alphanumeric() && c != '_' && c != '*').unwrap_or(rest.len());
    let (name, tail) = rest.split_at(length);
    *rest = tail;
    if name.is_empty() {
        return Vec::new();
    }
    let Some(tail) = tail.strip_prefix("::").filter(|tail| !tail.starts_with('<')) else { return vec![vec![name]] };
    *rest = tail;
    take_paths(rest).into_iter().map(|path| [vec![name], path].concat()).collect()
}

/// Returns the paths that the code in `text` names, in imports and elsewhere.
fn find_paths(text: &str) -> Vec<Vec<String>> {
    let lines: Vec<&str> = code(text).into_iter().map(|(_, line)| line).collect();
    let source = lines.join("\n");
    let mut rest = source.as_str();
    let mut found = Vec::new();
    while let Some(start) = rest.find(char::is_alphabetic) {
        rest = &rest[start..];
        if let Some(visibility) = rest.strip_prefix("pub(") {
            rest = visibility.split_once(')').unwrap().1;
        } else {
            found.extend(take_paths(&mut rest));
        }
    }
    found.into_iter().map(|path| path.into_iter().map(str::to_owned).collect()).collect()
}

/// Returns the members of `crate::redis` that `text`, the source of `module`, names. `self` stands for `redis` itself.
fn find_redis_imports(module: &[String], text: &str) -> Vec<String> {
    let resolve = |path: Vec<String>| {
        let mut absolute = vec!["redis"];
        absolute.extend(module.iter().map(String::as_str));
        for name in &path {
            match name.as_str() {
                "crate" => absolute.clear(),
                "super" => absolute.truncate(absolute.len() - 1),
                "self" => {}
                name => absolute.push(name),
            }
        }
        (absolute.first() == Some(&"redis")).then(|| absolute.get(1).copied().unwrap_or("self").to_owned())
    };
    find_paths(text).into_iter().filter_map(resolve).filter(|name| *name != module[0]).collect()
}

#[test]
fn redis_imports_are_found_in_every_form() {
    let module = ["keys", "migrate"].map(str::to_owned);
    for (text, expected) in [
        ("use super::listing::Key; use redis::Value; use crate::nodes::Survey;", ""),
        ("pub(in crate::redis) fn run() {}", ""),
        ("use super::super::nodes::Servers;", "nodes"),
        ("use crate::redis::{\n    conn::{self, tcp},\n    nodes as n,\n    Servers,\n};", "conn conn nodes Servers"),
        ("use crate::{Job, redis::actions};", "actions"),
        ("let result = crate::redis::actions::run::<u8>();", "actions"),
        ("use crate::redis::{self, *};", "self *"),
    ] {
        assert_eq!(find_redis_imports(&module, text).join(" "), expected, "{text}");
    }
}

#[test]
fn redis_modules_import_in_one_direction() {
    let order: Vec<&str> = REDIS_LAYERS.iter().flat_map(|(_, modules)| *modules).copied().collect();
    let mut violations = Vec::new();
    for (module, path, text) in redis_sources() {
        // `mod.rs` is above all layers.
        let Some(name) = module.first() else { continue };
        let Some(position) = order.iter().position(|listed| listed == name) else {
            violations.push(format!("add module {name} to REDIS_LAYERS"));
            continue;
        };
        for imported in find_redis_imports(&module, &text) {
            if !order[..position].contains(&imported.as_str()) {
                violations.push(format!("{}: {name} must not import redis::{imported}", path.display()));
            }
        }
    }
    assert!(violations.is_empty(), "{}", violations.join("\n"));
}

#[test]
fn redis_modules_sleep_only_in_wait() {
    let mut violations = Vec::new();
    for (_, path, text) in redis_sources().filter(|(module, ..)| *module != ["wait"]) {
        if find_paths(&text).iter().flatten().any(|name| name == "sleep" || name == "sleep_until") {
            violations.push(format!("{}: use redis::wait instead of sleep", path.display()));
        }
    }
    assert!(violations.is_empty(), "{}", violations.join("\n"));
}

/// Returns the names in `text` that only [`RAW_VIEW_READERS`] may use. `self` stands for the whole parser crate.
fn find_raw_view_uses(text: &str) -> Vec<String> {
    let lines: Vec<&str> = code(text).into_iter().map(|(_, line)| line).collect();
    let source = lines.join("\n");
    let paths = source.match_indices("slotkeeper_cluster_nodes").flat_map(|(at, _)| take_paths(&mut &source[at..]));
    let names = paths.map(|path| path.get(1).copied().unwrap_or("self"));
    let restricted = names.filter(|name| !SHARED_PARSER_TYPES.contains(name));
    restricted.chain(source.matches("raw_view")).map(str::to_owned).collect()
}

#[test]
fn raw_view_uses_are_found_in_every_form() {
    for (text, expected) in [
        ("use slotkeeper_cluster_nodes::{Flag, NodeEntry};", ""),
        ("use slotkeeper_cluster_nodes::{\n    self as parser, Flag, Role,\n};", "self Role"),
        ("use slotkeeper_cluster_nodes as parser;", "self"),
        ("let is_good = entry.health == slotkeeper_cluster_nodes::Health::Good;", "Health"),
        ("let nodes = &probe.raw_view().nodes;", "raw_view"),
    ] {
        assert_eq!(find_raw_view_uses(text).join(" "), expected, "{text}");
    }
}

#[test]
fn raw_views_stay_in_the_observation_layer() {
    let mut violations = Vec::new();
    for (path, text) in ["crates/driver/src", "src"].into_iter().flat_map(read_sources) {
        if is_test(&path) || RAW_VIEW_READERS.iter().any(|reader| path.starts_with(reader)) {
            continue;
        }
        for name in find_raw_view_uses(&text) {
            violations.push(format!("{}: ask a Reading instead of using {name} of the parser", path.display()));
        }
    }
    assert!(violations.is_empty(), "{}", violations.join("\n"));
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

/// The code whose sentences reach the users of the API and the console.
const API_TEXT_DIRS: &[&str] = &[
    "crates/cluster-nodes/src",
    "crates/core/src",
    "crates/driver/src",
    "crates/planner/src",
    "crates/render/src/html",
    "src/controller",
    "src/executor",
    "src/notifications",
    "src/server",
    "src/state",
];

/// Marks the lines whose text only the CLI shows. The last two are refusals of `apply --seed` without its state.
const CLI_TEXT_MARKS: &[&str] = &[
    "origin.select(",
    "and_for_shell(",
    ".by_command(",
    ".by_request(",
    "`--drain {address}`",
    "`--drain-shard {primary}`",
];

fn advises_cli(line: &str) -> bool {
    let has_flag = [" --", "`--", "\"--", " (--", ">--"]
        .iter()
        .any(|start| line.split(start).skip(1).any(|rest| rest.starts_with(|first: char| first.is_ascii_lowercase())));
    let commands = ["slotkeeper", "apply", "cluster", "member", "node", "plan", "rollout", "shard", "token"];
    has_flag
        || commands.iter().any(|name| line.contains(&format!("`{name} ")) || line.contains(&format!("<code>{name} ")))
}

#[test]
fn api_and_console_advise_no_flags_or_commands() {
    assert!(advises_cli("repair it first (--repair)") && advises_cli("run `plan refresh`"));
    let mut sources: Vec<_> = API_TEXT_DIRS.iter().copied().flat_map(read_sources).collect();
    // `step.rs` has the arguments of the CLI. A test of `slotkeeper_render::remedy` covers its other sentences.
    sources.retain(|(path, _)| !is_test(path) && !path.ends_with("remedy/step.rs"));
    for entry in fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("crates/render/src/html/templates")).unwrap() {
        let path = entry.unwrap().path();
        let text = fs::read_to_string(&path).unwrap();
        sources.push((path, text));
    }
    let mut found = Vec::new();
    for (path, text) in &sources {
        for (number, line) in code(text) {
            if advises_cli(line) && !CLI_TEXT_MARKS.iter().any(|mark| line.contains(mark)) {
                found.push(format!("{}:{number}: {}", path.display(), line.trim()));
            }
        }
    }
    assert!(found.is_empty(), "{found:#?}");
}
