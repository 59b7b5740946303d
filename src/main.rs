//! The `slotkeeper` binary, which is both the controller and its command line client.
//!
//! `main` parses the arguments and dispatches. The commands that run a controller, or work on its data directory, are
//! in [`app`]. All others are clients of the HTTP API, and are in the [`cli`] crate. That crate does not depend on the
//! controller, so this file passes it the functions that need one, such as reading a snapshot file.

use std::path::Path;
use std::process::ExitCode;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, CommandFactory, FromArgMatches, Parser, Subcommand};
use slotkeeper::app;
use slotkeeper::raft::{OpenError, RestoreReport};
use slotkeeper_cli as cli;
use slotkeeper_core::wire::SnapshotSummary;

// Use mimalloc because requests allocate and free many small objects across threads.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Plan, review and roll out slot migrations for sharded clusters
#[derive(Parser)]
#[command(name = "slotkeeper", version, max_term_width = 100)]
struct Arguments {
    #[command(flatten)]
    global: cli::GlobalArgs,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run a controller, standalone or as a member of a Raft group
    Serve(Box<app::ServeArgs>),
    /// Run a development controller on loopback, without authentication
    Dev(app::DevArgs),
    /// Back up and restore controller state
    #[command(subcommand)]
    Snapshot(Snapshot),
    /// Force a new single-member group from a stopped member's data directory
    ForceNewGroup(app::ForceNewGroupArgs),
    #[command(flatten)]
    Other(cli::ClientCommand),
}

#[derive(Subcommand)]
enum Snapshot {
    /// Save a snapshot of all committed state from a running controller
    Save(cli::SaveArgs),
    /// Verify a snapshot file and summarize its contents
    Verify(cli::VerifyArgs),
    /// Create a data directory for a new group from a snapshot
    Restore(app::RestoreArgs),
}

fn main() -> ExitCode {
    let matches = program().try_get_matches().unwrap_or_else(|error| hide_passwords(error).exit());
    let Arguments { global, command } = Arguments::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    match command {
        Command::Serve(_) => {
            reject_client_options(&matches);
            // `serve` takes the raw matches, because it must know which options were given to merge its file.
            app::serve(matches.subcommand_matches("serve").expect("the subcommand is `serve`"))
        }
        Command::Dev(args) => app::dev(args),
        Command::Snapshot(Snapshot::Save(args)) => cli::save_snapshot(&global, &args, inspect),
        Command::Snapshot(Snapshot::Verify(args)) => cli::verify_snapshot(&global, &args, inspect),
        Command::Snapshot(Snapshot::Restore(args)) => cli::create_group(&global, || format_restore(app::restore(args))),
        Command::ForceNewGroup(args) => cli::create_group(&global, || format_restore(app::force_new_group(args))),
        // `LOCAL_HOOKS` lets a command such as `apply --seed` run a temporary controller in its own process.
        Command::Other(command) => cli::run(&global, command, program(), app::LOCAL_HOOKS),
    }
}

/// Returns the command line interface, without the client options in the help of `serve` and `dev`.
fn program() -> clap::Command {
    let program = cli::spelling::relax_all(Arguments::command());
    // Hide the global options by giving these subcommands hidden copies. clap does not propagate a global option to a
    // subcommand that already has an option with the same ID.
    let hide = |arg: &Arg| arg.clone().hide(true).help_heading(None).env(None);
    let hidden: Vec<Arg> = program.get_arguments().map(hide).collect();
    cli::help::with_layout(program.mut_subcommands(|command| match command.get_name() {
        "serve" | "dev" => command.args(&hidden),
        _ => command,
    }))
}

/// Exits with a usage error if the command line has an option that applies only to client commands. Otherwise, an
/// operator who mistakes `--cert` for `--tls-cert-file` would start the API without TLS.
fn reject_client_options(matches: &ArgMatches) {
    let is_given = |arg: &&Arg| matches.value_source(arg.get_id().as_str()) == Some(ValueSource::CommandLine);
    if let Some(flag) = Arguments::command().get_arguments().find(is_given).and_then(Arg::get_long) {
        let message = format!("--{flag} is a client option; see `slotkeeper serve --help`\n");
        clap::Error::raw(ErrorKind::UnknownArgument, message).exit();
    }
}

/// Replaces the rejected argument in a usage error with `***` if it may hold a password: if it has an `@`, as a URL
/// with credentials does, or is the value of `--seed`.
fn hide_passwords(mut error: clap::Error) -> clap::Error {
    let is_seed = error.get(ContextKind::InvalidArg).is_some_and(|arg| arg.to_string().starts_with("--seed "));
    for kind in [ContextKind::InvalidArg, ContextKind::InvalidValue, ContextKind::InvalidSubcommand] {
        let Some(ContextValue::String(text)) = error.get(kind) else { continue };
        let is_seed_value = is_seed && kind == ContextKind::InvalidValue && !text.is_empty();
        if text.contains('@') || is_seed_value {
            error.insert(kind, ContextValue::String("***".to_owned()));
        }
    }
    error
}

/// Verifies a snapshot file, and returns its summary in the form that the CLI prints.
fn inspect(file: &Path) -> Result<SnapshotSummary, cli::SnapshotError> {
    let snapshot = app::verify_snapshot(file).map_err(|error| (error.exit_code(), error.to_string()))?;
    Ok(SnapshotSummary {
        written_by: snapshot.written_by,
        group_id: snapshot.group_id,
        index: snapshot.index,
        term: snapshot.term,
        members: snapshot.members,
        clusters: snapshot.clusters.iter().map(|(name, version)| (name.to_string(), version.to_string())).collect(),
        audit: snapshot.audit,
        state_hash: snapshot.state_hash,
        sha256: snapshot.sha256,
        bytes: snapshot.bytes,
    })
}

/// Returns the result of creating a new group both as lines of text and as JSON.
fn format_restore(
    outcome: Result<RestoreReport, OpenError>,
) -> Result<(Vec<String>, serde_json::Value), cli::SnapshotError> {
    let report = outcome.map_err(|error| (error.exit_code(), error.to_string()))?;
    let members: Vec<String> = report.members.iter().map(|(id, address)| format!("{id}={address}")).collect();
    let mut lines = vec![
        format!("Created member {} of new group {} at index {}.", report.member_id, report.group_id, report.index),
        format!("Members: {}. Members of the old group {} are rejected.", members.join(", "), report.old_group_id),
    ];
    lines.extend(report.clusters.iter().map(|(name, version)| format!("Cluster {name} is now at version {version}.")));
    let clusters: Vec<_> =
        report.clusters.iter().map(|(name, version)| (name.to_string(), version.to_string())).collect();
    let value = serde_json::json!({
        "group_id": report.group_id, "old_group_id": report.old_group_id, "member_id": report.member_id,
        "members": report.members, "index": report.index, "clusters": clusters,
    });
    Ok((lines, value))
}

#[cfg(test)]
mod help_tests {
    use super::*;

    /// Returns the path of each visible command below `parent`.
    fn paths(parent: &clap::Command) -> Vec<Vec<String>> {
        let mut all = Vec::new();
        for command in parent.get_subcommands().filter(|command| !command.is_hide_set()) {
            let name = vec![command.get_name().to_owned()];
            all.push(name.clone());
            all.extend(paths(command).into_iter().map(|rest| [name.clone(), rest].concat()));
        }
        all
    }

    /// Returns the path and the help page of each command, including the top level.
    fn pages(flag: &str) -> Vec<(String, String)> {
        let page = |path: Vec<String>| {
            let args = ["slotkeeper"].into_iter().chain(path.iter().map(String::as_str)).chain([flag]);
            (path.join(" "), program().term_width(100).try_get_matches_from(args).unwrap_err().to_string())
        };
        std::iter::once(Vec::new()).chain(paths(&program())).map(page).collect()
    }

    #[test]
    fn every_command_is_in_exactly_one_group() {
        let mut grouped: Vec<&str> = cli::help::GROUPS.iter().flat_map(|(_, names)| *names).copied().collect();
        let mut visible: Vec<String> = paths(&program()).into_iter().filter(|path| path.len() == 1).flatten().collect();
        grouped.sort_unstable();
        visible.sort_unstable();
        assert_eq!(grouped, visible);
    }

    /// Returns a list item for each command at or below `command` that has no subcommands.
    fn describe_commands(path: &str, command: &clap::Command) -> String {
        if !command.has_subcommands() {
            return format!("- `{path}`: {}\n", command.get_about().unwrap());
        }
        command
            .get_subcommands()
            .map(|child| describe_commands(&format!("{path} {}", child.get_name()), child))
            .collect()
    }

    #[test]
    fn command_reference_is_current() {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/reference/commands.md");
        let page = std::fs::read_to_string(&path).unwrap();
        let program = program();
        let mut expected = page[..page.find("\n## ").unwrap()].to_owned();
        for (title, names) in cli::help::GROUPS {
            expected.extend(["\n## ", title, "\n\n"]);
            expected.extend(names.iter().map(|name| describe_commands(name, program.find_subcommand(name).unwrap())));
        }
        if std::env::var_os("SLOTKEEPER_BLESS").is_some() {
            std::fs::write(&path, &expected).unwrap();
        }
        assert_eq!(std::fs::read_to_string(&path).unwrap(), expected, "the commands changed; run `make bless`");
    }

    #[test]
    fn short_help_fits_on_one_screen() {
        for (path, page) in pages("-h") {
            let max_lines = if path.is_empty() { 46 } else { 30 };
            assert!(page.lines().count() <= max_lines, "{path}: {} lines\n{page}", page.lines().count());
            assert!(page.lines().all(|line| line.chars().count() <= 100), "{path}\n{page}");
        }
    }

    #[test]
    fn every_command_has_an_example_that_parses() {
        for (path, page) in pages("-h") {
            let section = page.lines().skip_while(|line| !line.starts_with("Example")).skip(1);
            let examples: Vec<&str> = section.take_while(|line| !line.is_empty()).map(str::trim).collect();
            assert!(!examples.is_empty(), "{path} has no example");
            for example in examples {
                assert!(example.starts_with(&format!("slotkeeper {path}")), "{path}: {example}");
                // Every second part is a quoted argument.
                let parts = example.split('"').enumerate();
                let args =
                    parts.flat_map(|(n, part)| if n % 2 == 0 { part.split_whitespace().collect() } else { vec![part] });
                program().try_get_matches_from(args).unwrap_or_else(|error| panic!("{example}: {error}"));
            }
        }
    }

    #[test]
    fn only_the_top_level_lists_the_global_options() {
        for (path, page) in pages("--help") {
            let is_client_command = !["", "serve", "dev"].contains(&path.as_str());
            assert_eq!(page.contains("--client-config <FILE>"), path.is_empty(), "{path}\n{page}");
            assert_eq!(page.contains(": slotkeeper --help"), is_client_command, "{path}\n{page}");
        }
    }

    #[test]
    fn global_options_are_accepted_in_any_position() {
        for line in ["--cluster b node list", "node --cluster b list", "node list --cluster b"] {
            let matches = program().get_matches_from(["slotkeeper"].into_iter().chain(line.split(' ')));
            assert_eq!(Arguments::from_arg_matches(&matches).unwrap().global.cluster.as_deref(), Some("b"), "{line}");
        }
    }
}

#[cfg(test)]
mod spelling_tests {
    use cli::spelling::Kind;

    use super::*;

    /// Values in their plain spelling, and as people also type them. Every flag must accept one of the plain ones.
    const SPELLINGS: [(&str, &str); 19] = [
        ("2", " 2 "),
        ("7001", "7001\r\n"),
        ("true", " True"),
        ("none", "NONE "),
        ("1h30m", " 1H 30m"),
        ("50mb/s", "50 MB / s"),
        ("4-30", "4 - 30"),
        ("10.0.0.1:7000", " 10.0.0.1: 7000 "),
        ("10.0.0.0/8", " 10.0.0.0/8"),
        ("mon-fri 22:00-06:00", "Mon - Fri  22:00 - 06:00"),
        ("big-key", " Big-Key"),
        ("admin", "Admin "),
        ("fast", "FAST "),
        ("propose", "Propose "),
        ("http", "HTTP "),
        ("paused", " Paused"),
        ("*.{zone}.example", " *.{Zone}.Example"),
        ("a.example:7000", " a.example:7000"),
        ("https://a/B", " HTTPS://a/B "),
    ];

    fn list_values(path: &str, command: &clap::Command) -> Vec<(String, Arg)> {
        let own = command.get_arguments().filter(|arg| arg.get_action().takes_values());
        let own = own.map(|arg| (format!("{path} {}", arg.get_id()), arg.clone()));
        let below =
            command.get_subcommands().flat_map(|child| list_values(&format!("{path} {}", child.get_name()), child));
        own.chain(below).collect()
    }

    /// Runs only the parser of `arg`.
    fn parse(arg: &Arg, value: &str) -> Option<ArgMatches> {
        let alone = Arg::new("value").value_parser(arg.get_value_parser().clone());
        clap::Command::new("test").arg(alone).try_get_matches_from(["test", "--", value]).ok()
    }

    fn parse_text(arg: &Arg, value: &str) -> Option<String> {
        parse(arg, value)?.try_remove_one("value").ok()?
    }

    #[test]
    fn every_value_ignores_case_and_spaces_that_mean_nothing() {
        for (name, arg) in list_values("slotkeeper", &program()) {
            let kind = Kind::of(&arg).unwrap_or_else(|| panic!("{name}: list the name of its value in spelling.rs"));
            // Some flags keep their value as text, which shows what the rule has made of it.
            if let Some(text) = parse_text(&arg, " A b , C ") {
                let expected = match kind {
                    Kind::Text => " A b , C ",
                    Kind::Cased => "A b,C",
                    Kind::Caseless => "a b,c",
                };
                assert_eq!(text, expected, "{name}");
                continue;
            }
            // An `OsString` can be a key.
            if kind == Kind::Text || arg.get_value_parser().type_id() == std::any::TypeId::of::<std::ffi::OsString>() {
                continue;
            }
            let mut spellings: Vec<_> = SPELLINGS.iter().map(|&(plain, typed)| (plain.into(), typed.into())).collect();
            for choice in arg.get_possible_values() {
                spellings.push((choice.get_name().to_owned(), format!(" {} ", choice.get_name().to_uppercase())));
            }
            spellings.retain(|(plain, _): &(String, String)| parse(&arg, plain).is_some());
            // A name may look like a duration, but it has no spaces.
            let is_name = parse(&arg, "some.name").is_some();
            spellings.retain(|(plain, _)| !(is_name && plain == "1h30m"));
            assert!(!spellings.is_empty(), "{name}: add an example to SPELLINGS");
            for (_, typed) in spellings {
                assert!(parse(&arg, &typed).is_some(), "{name} refuses {typed:?}; list its type in spelling.rs");
            }
            assert!(parse(&arg, "1 0").is_none(), "{name} joins two numbers");
        }
    }

    #[test]
    fn typed_values_mean_the_same_as_plain_ones() {
        let parse = |line: &str| {
            let matches = program().try_get_matches_from(line.split('|')).unwrap();
            let Command::Other(command) = Arguments::from_arg_matches(&matches).unwrap().command else {
                panic!("{line}")
            };
            format!("{command:?}")
        };
        for (typed, plain) in [
            ("s|cluster|set|Prod |--driver|Redis|--plan-ttl|1 H", "s|cluster|set|Prod|--driver|redis|--plan-ttl|60m"),
            ("s|apply|--move-slots|1, 5 - 9|--to| A", "s|apply|--move-slots|1,5-9|--to|A"),
            ("s|rollout|resume|P-7Q2M|--ack|Lost-Node: B", "s|rollout|resume|p-7q2m|--ack|lost-node:B"),
        ] {
            assert_eq!(parse(typed), parse(plain));
        }
        assert_ne!(parse("s|cluster|show|Prod"), parse("s|cluster|show|prod"));
        assert_ne!(parse("s|rollout|resume|--ack|lost-node:B"), parse("s|rollout|resume|--ack|lost-node:b"));
    }

    #[test]
    fn error_names_the_flag_and_its_choices() {
        let error = program().try_get_matches_from(["s", "dev", "--driver", "Reddis"]).unwrap_err().to_string();
        assert!(
            error.contains("'reddis' for '--driver <DRIVER>'") && error.contains("cache, manual, redis"),
            "{error}"
        );
    }
}
