//! `slotkeeper slot`: looks up the 16,384 hash slots.
//!
//! `slot show` asks the controller which shard owns a slot, why, and what a pending plan would do with it. `slot
//! of-key` computes the slots of keys as Redis Cluster does, and needs no controller.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;

use clap::{Args, Subcommand};
use serde::Serialize;
use slotkeeper_core::domain::{PlanId, Slot, hash_tag, hex};
use slotkeeper_core::wire::SlotView;
use slotkeeper_render::addresses::Addresses;

use crate::api::{Api, select_cluster};
use crate::error::CliError;
use crate::settings::Settings;
use crate::term::input;
use crate::term::output::{Output, escape, format_explanation};

#[derive(Subcommand, Clone, Debug)]
pub enum SlotCommand {
    /// Show a slot's owner, why it is there, and how the open plan affects it
    Show(SlotArgs),
    /// Compute the hash slots of keys (no controller needed)
    OfKey(SlotKeyArgs),
}

#[derive(Args, Clone, Debug)]
pub struct SlotArgs {
    /// Slot number, 0..=16383
    #[arg(value_name = "SLOT", value_parser = clap::value_parser!(u16).range(0..16384))]
    pub slot: u16,
}

#[derive(Args, Clone, Debug)]
pub struct SlotKeyArgs {
    /// Keys to hash; a single - reads them from stdin, one per line
    #[arg(value_name = "KEY", required = true)]
    pub keys: Vec<OsString>,
    /// Keys on stdin are terminated by NUL instead of newline
    #[arg(short = '0', long)]
    pub null: bool,
}

/// The JSON output of `slot show`.
#[derive(Serialize)]
struct ExplainedSlot {
    #[serde(flatten)]
    slot: SlotView,
    /// The plan that the explanation refers to.
    plan: Option<PlanId>,
    explanation: Vec<String>,
}

pub fn run(command: &SlotCommand, settings: &Settings) -> Result<(), CliError> {
    match command {
        SlotCommand::Show(args) => show(Slot::new(args.slot)?, &select_cluster(settings)?),
        SlotCommand::OfKey(args) => hash_keys(args, settings.output),
    }
}

/// Prints the slot's owner and the controller's explanation. If the cluster has an open plan or a running one, the
/// explanation says what that does with the slot.
fn show(slot: Slot, settings: &Settings) -> Result<(), CliError> {
    let output = settings.output;
    let api = Api::open(settings)?;
    let explained = api.call(api.cluster.explain(slot))?;
    let slot = api.call(api.cluster.slot(slot))?;
    if !output.is_human_readable() {
        return output.json(&ExplainedSlot { slot, plan: explained.plan, explanation: explained.explanation });
    }
    let owner = slot.shard.as_ref().map_or("unassigned", |shard| shard.as_str());
    let moving = slot.moving.as_ref().map(|moving| format!(", moving {} -> {}", moving.from, moving.to));
    let mut lines = vec![format!("slot {}: {owner}{} (epoch {})", slot.slot, moving.unwrap_or_default(), slot.epoch)];
    lines.extend(slot.primary.map(|node| format!("its primary is at {}", node.address)));
    lines.extend(explained.explanation);
    // The lines contain 40-digit Redis IDs, which the output replaces with addresses. Only the plan has the addresses
    // of servers that it will add. If the plan cannot be read, those servers are shown by ID.
    let plan = explained.plan.and_then(|id| api.call(api.cluster.plan(&id).show()).ok());
    let with_planned = settings.with_addresses(plan.as_ref().map(Addresses::of_plan).unwrap_or_default());
    // `add_node_addresses` adds the addresses of the cluster's current nodes.
    output.text(&format_explanation(&lines, output, api.add_node_addresses(&with_planned).addresses))
}

/// Prints one line per key, with the slot and the key. For a single key argument, prints only the slot.
fn hash_keys(args: &SlotKeyArgs, output: Output) -> Result<(), CliError> {
    let from_stdin = args.keys.len() == 1 && args.keys[0] == "-";
    let keys: Vec<Vec<u8>> = if from_stdin {
        lines(&input::read("-")?, if args.null { 0 } else { b'\n' })
    } else {
        args.keys.iter().map(|key| key.as_bytes().to_vec()).collect()
    };
    match keys.as_slice() {
        [key] if !from_stdin => {
            if output.is_human_readable() {
                output.text(&Slot::of_key(key).to_string())
            } else {
                output.json(&KeySlot::of(key))
            }
        }
        keys if output.is_human_readable() => {
            let line = |key: &Vec<u8>| format!("{:>5}  {}\n", Slot::of_key(key), escape_key(key));
            output.text(&keys.iter().map(line).collect::<String>())
        }
        keys => output.json_list(&keys.iter().map(|key| KeySlot::of(key)).collect::<Vec<_>>()),
    }
}

/// Splits at `terminator`. The final terminator is optional.
fn lines(bytes: &[u8], terminator: u8) -> Vec<Vec<u8>> {
    let trimmed = bytes.strip_suffix(&[terminator]).unwrap_or(bytes);
    if bytes.is_empty() { Vec::new() } else { trimmed.split(|byte| *byte == terminator).map(<[u8]>::to_vec).collect() }
}

fn escape_key(key: &[u8]) -> String {
    std::str::from_utf8(key).map_or_else(|_| key.escape_ascii().to_string(), escape)
}

#[derive(Debug, Serialize)]
struct KeySlot {
    key: String,
    /// The exact bytes, if the key is not valid UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    key_hex: Option<String>,
    hash_tag: String,
    slot: Slot,
}

impl KeySlot {
    fn of(key: &[u8]) -> Self {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let is_text = std::str::from_utf8(key).is_ok();
        let key_hex = if is_text { None } else { Some(hex(key)) };
        Self { key: text(key), key_hex, hash_tag: text(hash_tag(key)), slot: Slot::of_key(key) }
    }
}
