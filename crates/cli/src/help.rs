//! The layout of the help pages. The binary passes its clap command through [`with_layout`] before it parses the
//! arguments.
//!
//! `-h` fits on one screen and has an example. `--help` adds the rare options. Only the top level lists the global
//! options. The tables at the end of this file refer to a command by its full name, such as `plan create`.

use std::fmt::Write as _;

use clap::builder::StyledStr;
use clap::{Arg, Command};

const GLOBAL_OPTIONS_NOTE: &str = "Global options, such as --endpoint and --output: slotkeeper --help";

/// Applies the layout to `program`, the root command.
#[must_use]
pub fn with_layout(program: Command) -> Command {
    let program = with_grouped_commands(lay_out_subcommands(program));
    with_footer(hide_rare_options(program, ""), "", None)
}

/// Applies the layout to every command below the root, and leaves the global options out of their pages.
fn lay_out_subcommands(program: Command) -> Command {
    // Each subcommand gets hidden copies of the global options, because clap does not propagate a global option to a
    // subcommand that already has one with the same ID. Unlike `hide`, these two settings keep the copies in
    // completions and man pages.
    let unlisted = |arg: &Arg| arg.clone().hide_short_help(true).hide_long_help(true);
    let globals: Vec<Arg> = program.get_arguments().filter(|arg| arg.is_global_set()).map(unlisted).collect();
    program.mut_subcommands(|command| {
        let is_missing = |global: &&Arg| command.get_arguments().all(|arg| arg.get_id() != global.get_id());
        let copies: Vec<&Arg> = globals.iter().filter(is_missing).collect();
        let note = if copies.is_empty() { None } else { Some(GLOBAL_OPTIONS_NOTE) };
        let path = command.get_name().to_owned();
        lay_out(command.args(copies), &path, note)
    })
}

/// Makes the top-level page list the commands by group.
fn with_grouped_commands(program: Command) -> Command {
    // clap cannot group subcommands. The template leaves out its list, and shows the grouped one as `before-help`.
    let header = *program.get_styles().get_header();
    let template = format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{{before-help}}{header}Global options:{header:#}\n\
         {{options}}{{after-help}}"
    );
    let [main_groups @ .., (last_title, last_names)] = GROUPS;
    let main = main_groups.map(|(title, names)| describe_group(&program, title, names)).join("\n\n");
    let brief = format!("{main}\n\n{header}{last_title}:{header:#} {}", last_names.join(", "));
    let full = format!("{main}\n\n{}", describe_group(&program, last_title, last_names));
    program.help_template(template).before_help(brief).before_long_help(full)
}

/// Applies the layout to `command` and all commands below it.
fn lay_out(command: Command, path: &str, note: Option<&str>) -> Command {
    let command = command.mut_subcommands(|child| {
        let path = format!("{path} {}", child.get_name());
        lay_out(child, &path, note)
    });
    with_footer(hide_rare_options(command, path), path, note)
}

fn hide_rare_options(command: Command, path: &str) -> Command {
    let Some((_, common)) = COMMON_OPTIONS.iter().find(|(name, _)| *name == path) else { return command };
    command.mut_args(|arg| match arg.get_long() {
        Some(long) if !common.contains(&long) => arg.hide_short_help(true),
        _ => arg,
    })
}

/// Ends the page with the command's examples, its own closing text and `note`.
fn with_footer(command: Command, path: &str, note: Option<&str>) -> Command {
    let examples = format_examples(&command, path);
    let footer = |own: Option<&StyledStr>| {
        let own = own.map(ToString::to_string);
        let parts = [Some(examples.as_str()), own.as_deref().map(str::trim_end), note];
        parts.into_iter().flatten().collect::<Vec<_>>().join("\n\n")
    };
    let brief = footer(command.get_after_help());
    let full = footer(command.get_after_long_help().or(command.get_after_help()));
    command.after_help(brief).after_long_help(full)
}

fn format_examples(command: &Command, path: &str) -> String {
    let ends_word = |rest: &str| rest.is_empty() || rest.starts_with(' ');
    let is_own = |example: &&&str| path.is_empty() || example.strip_prefix(path).is_some_and(ends_word);
    let shown = if command.has_subcommands() { 1 } else { usize::MAX };
    let examples: Vec<_> = EXAMPLES.iter().filter(is_own).take(shown).collect();
    let header = command.get_styles().get_header();
    let mut text = format!("{header}{}:{header:#}", if examples.len() == 1 { "Example" } else { "Examples" });
    for example in examples {
        let _ = write!(text, "\n  slotkeeper {example}");
    }
    text
}

/// Lists the commands `names` with their descriptions, below `title`.
fn describe_group(program: &Command, title: &str, names: &[&str]) -> String {
    let header = program.get_styles().get_header();
    let literal = program.get_styles().get_literal();
    let width = GROUPS.iter().flat_map(|(_, names)| *names).map(|name| name.len()).max().unwrap_or(0);
    let line = |name: &&str| {
        let about = program.find_subcommand(name).and_then(Command::get_about);
        format!("  {literal}{name:width$}{literal:#}  {}", about.map(ToString::to_string).unwrap_or_default())
    };
    let lines: Vec<String> = names.iter().map(line).collect();
    format!("{header}{title}:{header:#}\n{}", lines.join("\n"))
}

/// The top-level commands, by task. `-h` lists only the names of the last group.
pub const GROUPS: [(&str, &[&str]); 5] = [
    ("Change or check a cluster", &["apply", "check", "maintenance"]),
    ("Review changes as a team", &["plan", "rollout", "node", "shard", "cluster"]),
    ("Inspect", &["status", "topology", "slot", "audit", "compare"]),
    ("Run controllers", &["dev", "init", "serve", "member", "token", "snapshot", "force-new-group"]),
    ("Other commands", &["login", "logout", "whoami", "config", "completions", "man"]),
];

/// The options that `-h` shows, for each command that has too many. The empty path is the top level.
const COMMON_OPTIONS: [(&str, &[&str]); 14] = [
    ("", &["endpoint", "cluster", "output", "yes"]),
    ("apply", &["seed", "add", "drain", "drain-shard", "repair", "file", "prune", "dry-run", "pass", "tls"]),
    ("check", &["seed", "user", "pass", "tls"]),
    ("maintenance list", &["seed"]),
    ("maintenance begin", &["node", "host", "zone", "wait", "duration", "reason", "seed"]),
    ("maintenance end", &["node", "host", "zone", "restore", "force", "wait", "seed"]),
    ("maintenance roll", &["exec", "wait", "dry-run", "start-over", "seed", "pass", "tls"]),
    ("cluster export", &["seed", "user", "pass", "tls"]),
    ("serve", &["config", "data-dir", "listen", "peer-listen", "member-id", "initial-members"]),
    ("cluster adopt", &["seed", "nodes", "replace", "file", "zone-pattern", "reason"]),
    ("cluster create", &["driver", "approvals", "reason"]),
    ("cluster set", &["driver", "approvals", "author-may-approve", "slots-per-second", "window", "probe", "reason"]),
    ("plan create", &["add", "drain", "weight", "replicas", "repair", "revert", "dry-run", "offline", "reason"]),
    ("compare", &["nodes", "current", "to", "add", "drain", "family", "svg", "keys"]),
];

/// Examples, without the program name. A command shows those that begin with its path. A command that has subcommands
/// shows only the first of them.
const EXAMPLES: &[&str] = &[
    "apply --seed 10.0.4.12:6379 --add 10.0.4.15:6379",
    "apply -f cluster.toml --prune",
    "check --seed 10.0.4.12:6379",
    "check --cluster prod-eu",
    "maintenance roll --seed 10.0.4.12:6379 --exec \"ssh {host} systemctl restart redis\"",
    "maintenance begin --host 10.0.4.13 --wait",
    "maintenance end --host 10.0.4.13 --restore",
    "maintenance list",
    "plan create --add 10.0.4.15:6379 --drain 10.0.4.13:6379",
    "plan create --add 10.0.4.16:6379,replica-of=10.0.4.15:6379",
    "plan create --offline nodes.txt --add 1",
    "plan list --state proposed",
    "plan show p-7q2m4xkz",
    "plan diff p-7q2m4xkz p-3fd6w2ha",
    "plan approve p-7q2m4xkz --digest sha256:22d6be59…",
    "plan reject p-7q2m4xkz --reason \"not during the sale\"",
    "plan withdraw p-7q2m4xkz",
    "plan refresh p-7q2m4xkz",
    "plan start p-7q2m4xkz --watch",
    "rollout watch",
    "rollout show --full",
    "rollout pause --reason \"high latency\"",
    "rollout resume",
    "rollout abort",
    "rollout rollback",
    "rollout throttle --slots-per-second 20",
    "node undrain 10.0.4.13:6379",
    "node list -o wide",
    "node show 10.0.4.13:6379",
    "node set 10.0.4.13:6379 --zone eu-west-1a",
    "node remove 10.0.4.13:6379",
    "shard list",
    "shard set 10.0.4.13:6379 --weight 2",
    "shard switchover 10.0.4.13:6379 --to 10.0.4.16:6379",
    "cluster adopt prod-eu --seed 10.0.4.12:6379",
    "cluster adopt sessions --nodes topology.json",
    "cluster create prod-eu --driver redis",
    "cluster list",
    "cluster show prod-eu",
    "cluster set prod-eu --approvals 2 --window \"mon-fri 22:00-06:00\"",
    "cluster stats --duration 60s",
    "cluster export --seed 10.0.4.12:6379",
    "cluster delete staging",
    "status --endpoint https://10.0.0.1:7373",
    "topology show -o json",
    "topology watch --output-file topology.json",
    "slot of-key user:42",
    "slot show 4000",
    "audit list --action plan.approve",
    "audit list --cluster prod --watch",
    "compare --nodes 10 --to 11",
    "dev --with-redis 3",
    "init --dir group --host 10.0.0.1,10.0.0.2,10.0.0.3",
    "init --dir group --host 10.0.0.1,10.0.0.2,10.0.0.3 --certs-only",
    "serve --config /etc/slotkeeper/slotkeeper.toml",
    "member list",
    "member add --advertise-peer-address 10.0.0.4:7474 --voter",
    "member promote 4",
    "member set 3 --advertise-peer-address 10.0.0.13:7474",
    "member remove 3",
    "member transfer 2",
    "token create alice --role approver --expires-in 30d",
    "token list",
    "token revoke t-4xkz7q2m",
    "snapshot save backup.snapshot",
    "snapshot verify backup.snapshot",
    "snapshot restore backup.snapshot --data-dir /var/lib/slotkeeper --reason outage",
    "force-new-group --data-dir /var/lib/slotkeeper --confirm-data-loss --reason outage",
    "config show",
    "login --endpoint https://slots.example.org",
    "logout",
    "whoami --token-file alice.token",
    "completions bash",
    "man /usr/local/share/man/man1",
];
