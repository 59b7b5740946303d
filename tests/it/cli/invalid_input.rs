//! Exit codes and messages for invalid input.

use super::*;

#[test]
fn invalid_files_exit_with_2() {
    let id = |c: char| c.to_string().repeat(40);
    let primary = |c: char, port: u16, slots: &str| {
        format!("{} 10.0.0.1:{port}@{} master - 0 0 1 connected {slots}\n", id(c), port + 10_000)
    };
    let replica = format!("{} 10.0.0.1:7@10007 slave {} 0 0 1 connected\n", id('b'), id('c'));
    let complete = primary('a', 1, "0-16383");
    let huge = vec![b'x'; (8 << 20) + 1];
    let texts: [(&str, Vec<u8>, &str); 12] = [
        ("gzip", b"\x1f\x8b\x08\0\0".to_vec(), "compressed with gzip"),
        ("UTF-16", b"a\0b\0c\0".to_vec(), "UTF-16"),
        ("empty", Vec::new(), "empty"),
        ("short line", format!("{complete}abc\n").into(), "line 2"),
        ("slot 16384", primary('a', 1, "16384").into(), "16384"),
        ("5-1", primary('a', 1, "5-1").into(), "5-1"),
        ("one slot on two masters", (primary('a', 1, "0-9") + &primary('b', 2, "9")).into(), "slot 9"),
        ("replica of an unknown master", (complete.clone() + &replica).into(), "unknown primary"),
        ("NUL", format!("{complete}\0\n").into(), "NUL"),
        ("more than 8 MiB", huge, "8388608"),
        ("not a topology", b"{\"kind\":\"full\"}".to_vec(), "invalid topology JSON"),
        ("cut JSON", example().into_bytes()[..500].to_vec(), "invalid topology JSON"),
    ];
    for (case, text, expected) in texts {
        let run = run_with_stdin(&["plan", "create", "--offline", "-", "--add", "1"], &text);
        assert_eq!(run.code, 2, "{case}: {}", run.stderr);
        assert!(run.stderr.contains(expected), "{case}: {}", run.stderr);
        assert!(run.stdout.is_empty(), "{case}: {}", run.stdout);
    }
    let two = run_with_stdin(
        &["plan", "create", "--offline", "-"],
        (primary('a', 1, "0-9") + &primary('b', 2, "9")).as_bytes(),
    );
    assert!(two.stderr.contains(&id('a')) && two.stderr.contains(&id('b')), "both are named: {}", two.stderr);
}

#[test]
fn invalid_arguments_exit_with_2() {
    let (_dir, path) = file(example());
    let create = |args: &[&'static str]| [&["plan", "create", "--offline", path.as_str()], args].concat();
    let cases: Vec<Vec<&str>> = vec![
        vec!["plan", "create", "--offline", "/nonexistent/nodes.txt"],
        vec!["plan", "create", "--offline", "/dev/zero"],
        create(&["--add", "0"]),
        create(&["--add", "-1"]),
        create(&["--add", "4097"]),
        create(&["--add", "x"]),
        create(&["--add", "x=-1"]),
        create(&["--add", "x=10001"]),
        create(&["--add", "x=+1"]),
        create(&["--add", "bad name=1"]),
        create(&["--add", "shard-a=1"]),
        create(&["--drain", "unknown"]),
        create(&["--drain-shard", "shard"]),
        create(&["--drain-shard", ""]),
        create(&["--weight", "shard-a"]),
        create(&["--weight", "shard-a=1.5"]),
        create(&["--tolerance", "-1"]),
        create(&["--tolerance", "101"]),
        create(&["--tolerance", "NaN"]),
        create(&["--rebalance=keys", "--max-moves", "1"]),
        create(&["--max-moves", "16385"]),
        create(&["--slots-per-move", "0"]),
        create(&["--dry-run"]),
        create(&[
            "--drain-shard",
            "shard-a",
            "--drain-shard",
            "shard-b",
            "--drain-shard",
            "shard-c",
            "--drain-shard",
            "shard-d",
        ]),
        vec!["shard", "set", "a", "--pin", "5-1"],
        vec!["shard", "set", "a", "--pin", "16384"],
        vec!["shard", "set", "a", "--max-slots", "16385"],
        vec!["plan", "approve", "p-1"],
        vec!["plan", "approve", "p-1", "--digest", "sha256:12"],
        vec!["plan", "show", "bad id"],
        vec!["plan", "create", "--add", "3"],
        vec!["plan", "create", "--add", "10.0.0.1:0"],
        vec!["plan", "create", "--add", "10.0.0.1:6379,weight=-1"],
        vec!["plan", "create", "--add", "10.0.0.1:6379", "--reason", "\u{202e}"],
        vec!["slot", "show", "16384"],
        vec!["slot", "show", "-1"],
        vec!["token", "create", "x", "--role", "system"],
        vec!["shard", "set", "a"],
        vec!["cluster", "create", "../x", "--driver=cache"],
        vec!["--cluster", "a/b", "status"],
        vec!["--endpoint", "ftp://x", "status"],
        vec!["--timeout", "soon", "status"],
        vec!["--token-file", "/nonexistent", "status"],
        vec!["frobnicate"],
        vec![],
    ];
    for args in cases {
        let run = run(&args);
        assert_eq!(run.code, 2, "{args:?}: {}{}", run.stdout, run.stderr);
        assert!(!run.stderr.is_empty(), "{args:?} must print an error");
    }
}

#[test]
fn errors_suggest_a_correction() {
    let (_dir, path) = file(example());
    let many_shards = ["--add", "4096"].repeat(4);
    for (args, expected) in [
        (vec!["compare", "--nodes", "3", "--add", "2"], "expected a node name; use --to to set the final node count"),
        (vec!["compare", "--nodes", "10", "--drain", "node-3"], "unknown node node-3 (did you mean node-03?)"),
        ([&["plan", "create", "--offline", &path], &many_shards[..]].concat(), "too many shards (limit 16384)"),
    ] {
        let rejected = run(&args);
        assert_eq!(rejected.code, 2, "{args:?}: {}", rejected.stderr);
        assert!(rejected.stderr.contains(expected), "{args:?}: {}", rejected.stderr);
    }
}

#[test]
fn zones_without_a_file_suggest_the_controller_command() {
    let rejected = run(&["plan", "create", "--zone-pattern", "{zone}.test"]);
    assert_eq!(rejected.code, 2);
    assert!(rejected.stderr.contains("slotkeeper node set NODE --zone"), "{}", rejected.stderr);
}

#[test]
fn new_shard_name_cannot_equal_an_abbreviated_id() {
    let id = "07c37dfeb235213a872192d90877d0cd55635b91";
    let (_dir, nodes) = file(format!("{id} 10.0.0.1:1@2 master - 0 0 1 connected 0-16383\n"));
    let rejected = run(&["plan", "create", "--offline", &nodes, "--add", "07c37dfe=1"]);
    assert_eq!(rejected.code, 2);
    assert!(
        rejected.stderr.contains(&format!("07c37dfe is the abbreviated id of existing shard {id}")),
        "{}",
        rejected.stderr
    );
}
