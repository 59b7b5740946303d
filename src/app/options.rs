//! Merges the configuration file into the options of `serve`, at the start and on every reload.
//!
//! An option can come from a flag, an environment variable or the file. [`ServeArgs`] is the only list of options, and
//! all sources share its clap parser: [`resolve`] turns every value back into a flag, so that the key `foo_bar` becomes
//! `--foo-bar`, and parses the combined list. Only the `[redis]` and `[oidc]` sections have no flags, and are read with
//! serde. Paths in the file become absolute, so that they do not depend on the current directory.

use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};

use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Args as _, Command, FromArgMatches as _, ValueEnum as _, ValueHint};
use serde::Deserialize;
use slotkeeper_cli::{paths, text_file, toml_file};
use toml::{Table, Value};

use super::args::{LogFormat, ServeArgs};
use super::oidc::OidcTable;
use super::redis::RedisTable;
use super::validation::ConfigError;
use crate::raft;

/// Options that cannot appear in the file.
const NOT_KEYS: [&str; 2] = ["config", "print_config"];

/// The file as written. `options` has all its top-level keys, which `resolve` has yet to validate.
#[derive(Default, Deserialize)]
struct ConfigFile {
    #[serde(default)]
    redis: RedisTable,
    oidc: Option<OidcTable>,
    #[serde(flatten)]
    options: Table,
}

/// Merges the configuration file with `matches`, whose flags and environment variables take precedence. Returns the
/// merged options and a TOML table for `--print-config`. The table omits options that the user did not set.
pub(super) fn resolve(matches: &ArgMatches) -> Result<(ServeArgs, Table), ConfigError> {
    // `matches` already has the environment variables, so this parser must not read them again.
    let parser = ServeArgs::augment_args(Command::new("serve").no_binary_name(true)).mut_args(|arg| arg.env(None));
    let mut flags = Vec::new();
    for arg in parser.get_arguments() {
        flags.extend(explicit_values(matches, arg).into_iter().map(|value| flag(arg, value)));
    }
    let mut file = ConfigFile::default();
    if let Some(path) = matches.get_one::<PathBuf>("config") {
        file = read(path)?;
        let malformed = |reason| ConfigError::Malformed { path: path.display().to_string(), reason };
        file.redis.resolve_paths(path).map_err(malformed)?;
        if let Some(oidc) = &mut file.oidc {
            oidc.resolve_paths(path).map_err(malformed)?;
        }
        flags.extend(list_file_flags(&parser, &file.options, path, matches).map_err(malformed)?);
        if !matches.contains_id("data_dir")
            && let Some(data_dir) = file.options.get("data_dir").and_then(Value::as_str)
        {
            check_data_dir(Path::new(data_dir), path).map_err(malformed)?;
        }
    }
    let inconsistent = |error| ConfigError::Inconsistent(summarize(&error));
    let merged = parser.clone().try_get_matches_from(flags).map_err(inconsistent)?;
    let args = ServeArgs::from_arg_matches(&merged).map_err(inconsistent)?;
    Ok((ServeArgs { redis: file.redis, oidc: file.oidc, ..args }, list_set_options(&parser, &merged)))
}

/// Refuses a `data_dir` that also leads to a member's data from the current directory, as it did up to version 0.3.0.
/// The controller would otherwise leave that data behind, and begin an empty group.
fn check_data_dir(written: &Path, file: &Path) -> Result<(), String> {
    let resolved = paths::resolve(written, file)?;
    let Ok(from_here) = written.canonicalize() else { return Ok(()) };
    let is_same = resolved.canonicalize().is_ok_and(|resolved| resolved == from_here);
    if is_same || matches!(raft::has_member(&from_here), Ok(false)) {
        return Ok(());
    }
    let (resolved, from_here) = (resolved.display(), from_here.display());
    Err(format!(
        "`data_dir` means {resolved}, but {from_here} has the data of a controller; set `data_dir` to that full path, \
         or move the data"
    ))
}

/// Converts the `options` of `file` to flags, except those that the user has also set in `matches`.
fn list_file_flags(
    parser: &Command,
    options: &Table,
    file: &Path,
    matches: &ArgMatches,
) -> Result<Vec<OsString>, String> {
    let mut flags = Vec::new();
    for (key, value) in options {
        let arg = keys(parser).find(|arg| arg.get_id() == key.as_str());
        let arg = arg.ok_or_else(|| format!("unknown key `{key}`; see `slotkeeper serve --help`"))?;
        // A value in the file must be valid even if a flag overrides it.
        let from_file = to_flags(parser, arg, value, file).map_err(|reason| format!("`{key}`: {reason}"))?;
        let is_overridden = !explicit_values(matches, arg).is_empty();
        if !is_overridden {
            flags.extend(from_file);
        }
    }
    Ok(flags)
}

/// Returns the options that the user has set, as the keys of a configuration file.
fn list_set_options(parser: &Command, matches: &ArgMatches) -> Table {
    let mut options = Table::new();
    for arg in keys(parser) {
        let values = explicit_values(matches, arg);
        if values.is_empty() {
            continue;
        }
        let mut text = values.join(OsStr::new(",")).to_string_lossy().into_owned();
        if arg.get_id() == "webhook_url" {
            text = redact_url(text);
        }
        options.insert(arg.get_id().to_string(), Value::String(text));
    }
    options
}

/// Returns the configured log format even if other options are invalid, so that configuration errors can be printed in
/// that format.
pub(super) fn log_format(matches: &ArgMatches) -> LogFormat {
    let is_default = matches.value_source("log_format") == Some(ValueSource::DefaultValue);
    let format = if is_default { read_log_format(matches) } else { matches.get_one("log_format").copied() };
    format.unwrap_or_default()
}

/// Reads only the log format from the configuration file, and ignores all errors.
fn read_log_format(matches: &ArgMatches) -> Option<LogFormat> {
    let text = text_file::read(matches.get_one::<PathBuf>("config")?).ok()?;
    let file: Table = toml::from_str(&text).ok()?;
    LogFormat::from_str(file.get("log_format")?.as_str()?.trim(), true).ok()
}

/// Redacts everything in a webhook URL except the scheme, host and port, because chat services put credentials in the
/// rest of the URL.
fn redact_url(text: String) -> String {
    match reqwest::Url::parse(&text).map(|url| url.origin().ascii_serialization()) {
        Ok(origin) if origin == text => text,
        Ok(origin) => format!("{origin}/REDACTED"),
        Err(_) => "REDACTED".to_owned(),
    }
}

/// Returns the options that the configuration file may set.
fn keys(parser: &Command) -> impl Iterator<Item = &Arg> {
    parser.get_arguments().filter(|arg| !NOT_KEYS.contains(&arg.get_id().as_str()))
}

/// Returns the values that the user has given for `arg`, which are none if it has its default.
fn explicit_values<'a>(matches: &'a ArgMatches, arg: &Arg) -> Vec<&'a OsStr> {
    let id = arg.get_id().as_str();
    if matches.value_source(id) == Some(ValueSource::DefaultValue) {
        return Vec::new();
    }
    matches.get_raw(id).into_iter().flatten().collect()
}

/// Returns `--NAME=VALUE`. The `=` keeps a value that starts with a hyphen from being read as a flag.
fn flag(arg: &Arg, value: impl AsRef<OsStr>) -> OsString {
    let mut flag = OsString::from(format!("--{}=", arg.get_long().unwrap_or_default()));
    flag.push(value);
    flag
}

/// Converts the value of one configuration file key to command-line flags and validates them.
fn to_flags(parser: &Command, arg: &Arg, value: &Value, file: &Path) -> Result<Vec<OsString>, String> {
    let items = value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice);
    let flags = items.iter().map(|item| {
        let text = match item {
            Value::String(text) => text.clone(),
            Value::Integer(_) | Value::Boolean(_) => item.to_string(),
            _ => return Err(format!("expected a string, integer or boolean, found {}", item.type_str())),
        };
        // clap gives this hint to every option of the type `PathBuf`.
        let is_path = arg.get_value_hint() == ValueHint::AnyPath;
        Ok(if is_path { flag(arg, paths::resolve(Path::new(&text), file)?) } else { flag(arg, text) })
    });
    let flags: Vec<OsString> = flags.collect::<Result<_, String>>()?;
    parser.clone().try_get_matches_from(&flags).map_err(|error| summarize(&error))?;
    Ok(flags)
}

/// Returns clap's message without the usage text.
fn summarize(error: &clap::Error) -> String {
    error.to_string().trim_start_matches("error: ").split("\n\n").next().unwrap_or_default().to_owned()
}

fn read(path: &Path) -> Result<ConfigFile, ConfigError> {
    let text = text_file::read(path);
    let path = path.display().to_string();
    let text = text.map_err(|source| ConfigError::Unreadable { path: path.clone(), source })?;
    toml_file::parse(&text).map_err(|error| ConfigError::Malformed { path, reason: error.to_string() })
}
