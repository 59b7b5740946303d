//! The log of the commands that change a server.
//!
//! A command is logged unless it is known to change nothing. For an unknown command, only its name is logged, because
//! the arguments could hold a key, a value or a secret. The exceptions are `CLUSTER`, `CLIENT` and `SHUTDOWN`, which
//! are logged with all arguments. If you send a new subcommand of these that takes a key or a secret, add an arm to
//! `add`.
//!
//! A *notable* command administers a server, as a failover does, and is logged at the level `info`. All others, which
//! are sent for each slot, key or probe, are logged at `debug`. A Lua script is logged as the commands that it runs.

use std::borrow::Cow;

use redis::{Arg, Cmd};
use tracing::{Level, debug, info};

use super::error::ErrorReply;

const TARGET: &str = "slotkeeper_driver::commands";

/// The changes that one request makes.
#[derive(Debug, Default)]
pub(super) struct Changes {
    /// The text of each command that changes something, without its hidden arguments.
    commands: Vec<String>,
    /// Whether any of them is notable, which raises the level of the whole request to `info`.
    is_notable: bool,
}

impl Changes {
    /// Logs the changes among `commands`. Call this before sending them, so that a crash hides none.
    pub fn log(server: &str, commands: &[Cmd]) -> Self {
        let mut changes = Self::default();
        // A migration sends two commands per key, so all commands share one buffer.
        let mut words = Vec::new();
        for command in commands {
            words.clear();
            for argument in command.args_iter() {
                if let Arg::Simple(word) = argument {
                    words.push(word);
                }
            }
            changes.add(&words);
        }
        changes.write(server, "sending", None);
        changes
    }

    /// Logs that the server may or may not have executed the commands.
    pub fn log_no_reply(&self, server: &str) {
        self.write(server, "no reply", None);
    }

    /// Logs only the code of an error reply, because its text can quote the arguments.
    pub fn log_error_reply(&self, server: &str, error: &ErrorReply) {
        self.write(server, "error reply", Some(error.code()));
    }

    fn write(&self, server: &str, event: &str, error: Option<&str>) {
        if self.is_notable {
            info!(target: TARGET, server, commands = self.commands.join("; "), error, "{event}");
        } else if !self.commands.is_empty() {
            debug!(target: TARGET, server, commands = self.commands.join("; "), error, "{event}");
        }
    }

    /// Adds the command with these words, unless it is read-only. The first arm that matches decides how many leading
    /// words are safe to show, and the level at which the command is logged.
    fn add(&mut self, words: &[&[u8]]) {
        let all = words.len();
        let (shown_words, level) = match words {
            // The third word is the number of keys, which is 0 in the driver's scripts.
            [b"EVAL", script, _, arguments @ ..] => {
                return self.add_script(&String::from_utf8_lossy(script), arguments);
            }
            _ if is_read_only(words) => return,
            [b"CLUSTER", b"SETSLOT" | b"BUMPEPOCH" | b"ADDSLOTS" | b"DELSLOTS", ..] => (all, Level::DEBUG),
            [b"CLUSTER" | b"CLIENT" | b"SHUTDOWN", ..] | [b"CONFIG", b"SET", _, b"yes" | b"no"] => (all, Level::INFO),
            // Any other value of a setting could be a password.
            [b"CONFIG", ..] => (3, Level::INFO),
            [b"FUNCTION", ..] => (2, Level::INFO),
            // The host and the port are followed by the password and the keys.
            [b"MIGRATE", ..] => (3, Level::DEBUG),
            [b"SCRIPT", ..] => (2, Level::DEBUG),
            [b"REPLICAOF" | b"FLUSHALL" | b"SAVE" | b"BGSAVE" | b"BGREWRITEAOF", ..] => (1, Level::INFO),
            _ => (1, Level::DEBUG),
        };
        let mut text: Vec<Cow<'_, str>> =
            words.iter().take(shown_words).map(|word| String::from_utf8_lossy(word)).collect();
        if all > shown_words {
            text.push(format!("[{} more]", all - shown_words).into());
        }
        self.commands.push(text.join(" "));
        self.is_notable |= level == Level::INFO;
    }

    /// Adds the commands that a script runs. This reads the driver's own scripts by their conventions, and is no Lua
    /// parser.
    fn add_script(&mut self, script: &str, arguments: &[&[u8]]) {
        // A wrapper script makes a check and then runs the command that follows its own parameters in `ARGV`. For
        // example, `EVAL <script> 0 <deadline> CLUSTER FAILOVER` is logged as `CLUSTER FAILOVER`. The parameters are
        // numbers, node IDs and empty strings, so the command begins at the first word with a capital letter. If there
        // is none, a bare `EVAL` is logged, so that an unrecognized change still shows.
        let is_wrapper = script.contains("call(unpack(ARGV");
        if is_wrapper {
            let start = arguments.iter().position(|word| word.first().is_some_and(u8::is_ascii_uppercase));
            return self.add(start.map_or(&[b"EVAL"], |start| &arguments[start..]));
        }
        let count_before = self.commands.len();
        let mut all_are_keyless = true;
        // Any other script spells out its commands. Each piece of this split starts with the parameters of one call.
        for call in script.split("call(").skip(1) {
            let words = quoted_words(call);
            let is_keyless = matches!(words[..], [b"CLUSTER" | b"INFO" | b"TIME", ..]);
            all_are_keyless &= is_keyless;
            self.add(if words.is_empty() { &[b"EVAL"] } else { &words });
        }
        let has_changes = self.commands.len() > count_before;
        // The arguments are safe to show if the script runs only commands that take no keys.
        if has_changes && all_are_keyless {
            self.commands.push(format!("ARGV {}", String::from_utf8_lossy(&arguments.join(&b' '))));
        }
    }
}

/// Returns the single-quoted words before the first `)`: `CLUSTER` and `SETSLOT` for `'CLUSTER', 'SETSLOT', ARGV[1])`.
fn quoted_words(call: &str) -> Vec<&[u8]> {
    let parameters = call.split(')').next().unwrap_or_default();
    // After a split at the quotes, every second piece is a quoted word.
    parameters.split('\'').skip(1).step_by(2).map(str::as_bytes).collect()
}

/// Returns whether a command changes nothing but its own connection.
fn is_read_only(words: &[&[u8]]) -> bool {
    match words {
        [b"CLUSTER", b"MIGRATION", verb, ..] => *verb == b"STATUS",
        [b"CLUSTER", verb, ..] => {
            verb.starts_with(b"GET")
                || verb.starts_with(b"COUNT")
                || matches!(*verb, b"SLAVES" | b"REPLICAS" | b"SHARDS")
                || matches!(*verb, b"NODES" | b"INFO" | b"MYID" | b"SLOTS" | b"LINKS" | b"SLOT-STATS" | b"HELP")
        }
        [b"INFO" | b"PING" | b"ROLE" | b"TIME" | b"DBSIZE" | b"DUMP" | b"PTTL" | b"COMMAND"
        | b"ASKING" | b"READONLY" | b"GET" | b"TYPE" | b"SCAN" | b"SELECT" | b"MULTI" | b"EXEC"
        | b"OBJECT" | b"HGET" | b"HGETALL" | b"LRANGE" | b"SISMEMBER" | b"SMEMBERS" | b"ZRANGE" | b"ZSCORE"
        | b"XINFO" | b"XRANGE" | b"XREVRANGE", ..]
        | [b"ACL", b"DRYRUN" | b"USERS" | b"WHOAMI", ..]
        | [b"CLIENT", b"ID" | b"LIST" | b"SETNAME", ..]
        | [b"CONFIG", b"GET", ..]
        | [b"DEBUG", b"DIGEST-VALUE", ..]
        | [b"FUNCTION", b"DUMP", ..]
        | [b"MEMORY", b"USAGE", ..]
        // A probe of the server's capabilities names port 0.
        | [b"MIGRATE", _, b"0", ..]
        | [b"SCRIPT", b"EXISTS", ..] => true,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::redis::conn::reply::command;

    #[test]
    fn changes_are_logged_without_keys_values_and_secrets() {
        for (pipeline, expected, is_notable) in [
            ("INFO|CLUSTER NODES|ACL DRYRUN u CLUSTER RESET|EVAL redis.call('INFO') 0 5", "", false),
            ("MULTI|CLUSTER RESET HARD|EXEC", "CLUSTER RESET HARD", true),
            ("CLUSTER SETSLOT 5 STABLE|UNLINK key", "CLUSTER SETSLOT 5 STABLE; UNLINK [1 more]", false),
            ("CONFIG SET masterauth secret", "CONFIG SET masterauth [1 more]", true),
            ("MIGRATE h 1  0 9 AUTH2 user secret KEYS key", "MIGRATE h 1 [8 more]", false),
            ("NEWCOMMAND secret", "NEWCOMMAND [1 more]", false),
            ("REPLICAOF NO ONE", "REPLICAOF [2 more]", true),
            ("FLUSHALL ASYNC", "FLUSHALL [1 more]", true),
            ("OBJECT IDLETIME key|HGETALL key", "", false),
            ("EVAL redis.call('GET',k)redis.call('DEL',k)redis.call('SET',k,v) 1 marker", "DEL; SET", false),
            ("EVAL redis.pcall(unpack(ARGV,2)) 0 17 CLUSTER FAILOVER", "CLUSTER FAILOVER", true),
            ("EVAL redis.pcall(unpack(ARGV,4)) 0 5 ab  MIGRATE h 1 AUTH secret", "MIGRATE h 1 [2 more]", false),
            ("EVAL redis.call('CLUSTER','SETSLOT',ARGV[1],'STABLE') 0 5", "CLUSTER SETSLOT STABLE; ARGV 5", false),
            ("EVAL redis.call('SET',KEYS[1],ARGV[1]) 1 key secret", "SET", false),
            ("EVAL redis.call(name,ARGV[1]) 0 secret", "EVAL", false),
        ] {
            let commands: Vec<_> =
                pipeline.split('|').map(|line| command(&line.split(' ').collect::<Vec<_>>())).collect();
            let changes = Changes::log("h:1", &commands);
            assert_eq!((changes.commands.join("; ").as_str(), changes.is_notable), (expected, is_notable));
        }
    }
}
