//! The one rule for the values of flags and their variables: letter case and spaces that mean nothing are ignored.
//!
//! [`relax_all`] puts that rule in front of each value's parser, so a parser knows only one spelling. The name of the
//! value in the help, such as `N` or `NODE`, says what is meaningful in it.

use std::ffi::OsStr;
use std::marker::PhantomData;
use std::net::SocketAddr;
use std::num::NonZeroU16;
use std::time::Duration;

use clap::builder::{PossibleValue, TypedValueParser, ValueParser};
use clap::error::{ContextKind, ContextValue};
use clap::{Arg, Command};
use clap_complete::Shell;
use ipnet::IpNet;
use slotkeeper_core::domain::{
    Ack, Address, ClusterName, HealingMode, Host, NodeRef, Pace, PlanId, PrincipalName, ProbeKind, Role, SlotRange,
    TokenId, WorkerCount, Zone, ZonePattern,
};
use slotkeeper_core::wire::StateName;

use crate::shared::args::{Bound, DriverArg};
use crate::shared::rebalance::Measure;
use crate::shared::seed::SeedArg;
use crate::shared::windows::WindowArg;
use crate::term::output::{Color, OutputFormat};

/// What is meaningful in a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Every character, as in a path, a password or a key.
    Text,
    /// Letter case, at least in a part such as a name. The parser ignores it in the other parts.
    Cased,
    /// Neither letter case nor spaces.
    Caseless,
}

/// The names of the values of each kind, separated by `;`.
const VALUE_NAMES: [(Kind, &str); 3] = [
    (Kind::Text, "COMMAND;DIR;FILE;KEY;PASSWORD;TEXT"),
    (
        Kind::Cased,
        "ADDRESS;DURATION;DURATION|none;HOST:PORT;N=HOST:PORT,…;N|LIST;NAME;NAME,…;NAME=W;NODE;PATH;SHARD;SHARD=W;\
         SPEC;URL;URL,…;ZONE;ZONE|none",
    ),
    (
        Kind::Caseless,
        "ACTION;BASE;BOOL;BY;cache|manual|redis|none;CIDR,…;DAYS TIMES|none;DRIVER;FAMILY;FORMAT;HOST;HOST,…;K;KIND;\
         LEVEL;M;MEMBER;MIN-MAX|none;MODE;MS;N;N|none;OTHER;PACE;PATTERN;PCT;PLAN;PORT;R;RANGES;RANGES|none;ROLE;S;\
         sha256:HEX;SHELL;SIZE|none;SLOT;STATE;TOKEN;W;WHEN",
    ),
];

const SEPARATORS: [char; 6] = [',', '=', ':', '-', '@', '/'];

impl Kind {
    /// Returns `None` if the name of the value is not listed. Such a value stays as it was typed.
    #[must_use]
    pub fn of(arg: &Arg) -> Option<Self> {
        let name = arg.get_value_names()?.first()?.as_str();
        VALUE_NAMES.iter().find(|(_, names)| names.split(';').any(|listed| listed == name)).map(|(kind, _)| *kind)
    }
}

/// Applies the rule to `command` and all commands below it.
#[must_use]
pub fn relax_all(command: Command) -> Command {
    command.mut_args(relax).mut_subcommands(relax_all)
}

/// Applies the rule to `arg`. clap runs a parser only for a caller that names its result, hence the list of types.
#[must_use]
pub fn relax(arg: Arg) -> Arg {
    macro_rules! relax_as_any_of {
        ($($type:ty),*) => { [$(relax_as::<$type>),*].iter().fold(arg, |arg, relax| relax(arg)) };
    }
    relax_as_any_of! {
        String, bool, u8, u16, u32, u64, usize, NonZeroU16, Duration, SocketAddr, IpNet, Shell,
        Ack, Address, ClusterName, HealingMode, Host, NodeRef, Pace, PlanId, PrincipalName, ProbeKind, Role, SlotRange,
        StateName, TokenId, Zone, ZonePattern,
        Bound, Bound<u64>, Bound<WorkerCount>, Color, DriverArg, Measure, OutputFormat, SeedArg, WindowArg
    }
}

/// Applies the rule to `arg` if its parser returns a `T`.
#[must_use]
pub fn relax_as<T: Clone + Send + Sync + 'static>(arg: Arg) -> Arg {
    if !arg.get_action().takes_values() || arg.get_value_parser().type_id() != std::any::TypeId::of::<T>() {
        return arg;
    }
    let Some(kind @ (Kind::Cased | Kind::Caseless)) = Kind::of(&arg) else { return arg };
    let strict = arg.get_value_parser().clone();
    arg.value_parser(Relaxed::<T> { kind, strict, result: PhantomData })
}

/// Returns `text` without what means nothing. A space between two words or numbers stays, so `1 0` is never 10.
fn tidy(text: &str, kind: Kind) -> String {
    // The rest of a URL can hold a password.
    if let Some((scheme, rest)) = text.trim().split_once("://")
        && scheme.bytes().all(|byte| byte.is_ascii_alphabetic())
    {
        return format!("{}://{rest}", scheme.to_ascii_lowercase());
    }
    let mut tidy = String::new();
    for word in text.split_whitespace() {
        if !(tidy.is_empty() || tidy.ends_with(SEPARATORS) || word.starts_with(SEPARATORS)) {
            tidy.push(' ');
        }
        tidy.push_str(word);
    }
    if kind == Kind::Caseless {
        tidy.make_ascii_lowercase();
    }
    tidy
}

/// A parser that tidies a value, and passes it to the flag's own parser.
#[derive(Clone)]
struct Relaxed<T> {
    kind: Kind,
    strict: ValueParser,
    result: PhantomData<T>,
}

impl<T: Clone + Send + Sync + 'static> TypedValueParser for Relaxed<T> {
    type Value = T;

    fn parse_ref(&self, command: &Command, arg: Option<&Arg>, value: &OsStr) -> Result<T, clap::Error> {
        let value = value.to_str().map_or_else(|| value.to_owned(), |text| tidy(text, self.kind).into());
        // A `ValueParser` can only run as part of a command.
        let runner = Command::new("").no_binary_name(true).arg(Arg::new("value").value_parser(self.strict.clone()));
        let mut matches = runner.try_get_matches_from([OsStr::new("--"), &value]).map_err(|mut error| {
            if let Some(arg) = arg {
                error.insert(ContextKind::InvalidArg, ContextValue::String(arg.to_string()));
            }
            error.with_cmd(command)
        })?;
        Ok(matches.remove_one("value").expect("the command line has the value"))
    }

    fn possible_values(&self) -> Option<Box<dyn Iterator<Item = PossibleValue> + '_>> {
        self.strict.possible_values()
    }
}
