//! `slotkeeper slot`: looks up the 16,384 hash slots.
//!
//! `slot show` asks the controller which node has a slot or a key, how it came there, and what a pending plan would do
//! with it. `slot of-key` computes the slots of keys as Redis Cluster does, and needs no controller.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;

use clap::{Args, Subcommand};
use serde::Serialize;
use slotkeeper_core::domain::{PlanId, Slot, hash_tag, hex};
use slotkeeper_core::wire::{ExplainView, SlotMoveView, SlotView};
use slotkeeper_render::slot_moves::format_moves;

use crate::api::{Api, select_cluster};
use crate::error::CliError;
use crate::settings::Settings;
use crate::shared::key_list;
use crate::term::output::{Output, OutputFormat, escape, format_explanation};
use crate::text_file::TEXT_MAX_BYTES;

#[derive(Subcommand, Clone, Debug)]
pub enum SlotCommand {
    /// Show the owner of a slot or key, its moves, and how the open plan affects it
    Show(SlotArgs),
    /// Compute the hash slots of keys (no controller needed)
    OfKey(SlotKeyArgs),
}

#[derive(Args, Clone, Debug)]
pub struct SlotArgs {
    /// Slot number from 0 to 16383, or a key
    #[arg(value_name = "SLOT")]
    pub slot: OsString,
    /// Take a number as a key
    #[arg(long)]
    pub as_key: bool,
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
    moves: Vec<SlotMoveView>,
}

pub fn run(command: &SlotCommand, settings: &Settings) -> Result<(), CliError> {
    match command {
        SlotCommand::Show(args) => show(args, &select_cluster(settings)?),
        SlotCommand::OfKey(args) => hash_keys(args, settings.output),
    }
}

/// Returns the slot that the argument names, or `None` if it is a key.
fn parse_slot(args: &SlotArgs) -> Result<Option<Slot>, CliError> {
    let text = args.slot.to_str().unwrap_or_default().trim();
    if args.as_key || text.is_empty() || !text.bytes().all(|byte| byte.is_ascii_digit()) {
        return Ok(None);
    }
    let slot = text.parse().ok().and_then(|number| Slot::new(number).ok());
    let message = format!("slot {text} is not from 0 to 16383; if it is a key, add --as-key");
    slot.map(Some).ok_or_else(|| CliError::invalid(message))
}

/// Prints the slot's owner and its moves. If the cluster has an open plan or a running one, the explanation says what
/// that does with the slot.
fn show(args: &SlotArgs, settings: &Settings) -> Result<(), CliError> {
    let output = settings.output;
    let number = parse_slot(args)?;
    let api = Api::open(settings)?;
    let slot = match number {
        Some(slot) => api.call(api.cluster.slot(slot))?,
        // Only the controller knows whether the cluster uses hash tags.
        None => api.call(api.cluster.key_slot(args.slot.as_bytes()))?.slot,
    };
    let explained = api.call(api.cluster.explain(slot.slot))?;
    if !output.is_human_readable() {
        let ExplainView { plan, explanation, moves, .. } = explained;
        return output.json(&ExplainedSlot { slot, plan, explanation, moves });
    }
    let mut text = String::new();
    if number.is_none() {
        text = format!("key \"{}\" is in slot {}\n", escape_key(args.slot.as_bytes()), slot.slot);
    }
    if let (OutputFormat::Wide, Some(shard)) = (output.format, &slot.shard) {
        text.extend(["shard ", shard.as_str(), "\n"]);
    }
    text += &format_explanation(&explained.explanation, output, Arc::default());
    output.text(format!("{text}\n{}", format_moves(&explained)).trim_end())
}

/// Prints one line per key, with the slot and the key. For a single key argument, prints only the slot.
fn hash_keys(args: &SlotKeyArgs, output: Output) -> Result<(), CliError> {
    let from_stdin = args.keys.len() == 1 && args.keys[0] == "-";
    let keys: Vec<Vec<u8>> = if from_stdin {
        let limits = key_list::Limits { key_bytes: TEXT_MAX_BYTES, list_bytes: TEXT_MAX_BYTES };
        key_list::read("-", args.null, limits, <[u8]>::to_vec)?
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
