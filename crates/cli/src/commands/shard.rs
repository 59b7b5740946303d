//! `slotkeeper shard`: lists and changes the shards of a cluster.
//!
//! A shard's bounds are a minimum and a maximum number of slots, and the slots that are pinned to it. A change that
//! needs slots to move does not take effect at once: the controller proposes a plan, which must be approved and
//! started. The same goes for a switchover.

use clap::{Args, Subcommand};
use slotkeeper_core::domain::{Condition, Exposure, ShardState, SlotRange, is_generated_id};
use slotkeeper_core::wire::{BoundsPatch, PlanRequest, ShardView, SwitchoverRequest};
use slotkeeper_render::addresses::Addresses;

use super::plan::{self, PlanCreateArgs};
use crate::api::{Api, PLANNING, select_cluster};
use crate::error::CliError;
use crate::settings::Settings;
use crate::shared::args::{Bound, ReasonArgs, number_or_none};
use crate::shared::node_spec::parse_weight;
use crate::shared::{load, proposal};
use crate::term::output::OutputFormat;
use crate::term::table::{format_ranges, left, render, right};

#[derive(Subcommand, Clone, Debug)]
pub enum ShardCommand {
    /// List shards with their load; -o wide shows all their slots
    List,
    /// Change a shard's weight, slot limits or pins and propose a plan
    Set(ShardSetArgs),
    /// Propose a plan that makes a replica the shard's primary
    Switchover(SwitchoverArgs),
}

#[derive(Args, Clone, Debug)]
pub struct ShardArgs {
    /// Shard id, unique id prefix or the HOST:PORT of one of its nodes
    #[arg(value_name = "SHARD")]
    pub shard: String,
}

#[derive(Args, Clone, Debug)]
pub struct ShardSetArgs {
    /// Shard id, unique id prefix or the HOST:PORT of one of its nodes
    #[arg(value_name = "SHARD")]
    pub shard: String,
    /// New weight, 0..=10000
    #[arg(long, value_name = "W")]
    pub weight: Option<String>,
    /// Minimum slot count; none removes the limit
    #[arg(long, value_name = "N|none", value_parser = number_or_none)]
    pub min_slots: Option<Bound>,
    /// Maximum slot count; none removes the limit
    #[arg(long, value_name = "N|none", value_parser = number_or_none)]
    pub max_slots: Option<Bound>,
    /// Slots that must stay on the shard, such as 0-99,4000; none removes all pins
    #[arg(long, value_name = "RANGES|none")]
    pub pin: Option<String>,
    #[command(flatten)]
    pub reason: ReasonArgs,
}

#[derive(Args, Clone, Debug)]
pub struct SwitchoverArgs {
    #[command(flatten)]
    pub shard: ShardArgs,
    /// The new primary [default: the synchronized replica that spreads the primaries best]
    #[arg(long, value_name = "NODE")]
    pub to: Option<String>,
    #[command(flatten)]
    pub reason: ReasonArgs,
}

pub fn run(command: ShardCommand, settings: &Settings) -> Result<(), CliError> {
    let settings = &select_cluster(settings)?;
    let api = Api::open(settings)?;
    let cluster = &api.cluster;
    match command {
        ShardCommand::List => {
            let shards = api.call(cluster.shards())?;
            if settings.output.is_human_readable() {
                settings.output.text(&list(
                    &shards,
                    &api.addresses(cluster),
                    settings.output.format == OutputFormat::Wide,
                ))
            } else {
                settings.output.json_list(&shards)
            }
        }
        ShardCommand::Set(args) => set(&args, &api, settings),
        ShardCommand::Switchover(args) => {
            let shard = api.shard(&args.shard.shard)?.into();
            let to = args.to.as_deref().map(|node| api.node(node)).transpose()?.map(Into::into);
            let switchover = Some(SwitchoverRequest { shard, to });
            let request = PlanRequest { switchover, reason: args.reason.text()?, ..PlanRequest::default() };
            plan::propose(&api, &request, &PlanCreateArgs::default(), settings)
        }
    }
}

fn set(args: &ShardSetArgs, api: &Api, settings: &Settings) -> Result<(), CliError> {
    // In a `BoundsPatch`, `None` keeps the present value. `Some(None)` removes a limit, and an empty list all pins.
    let pinned = match args.pin.as_deref() {
        None => None,
        Some("none") => Some(Vec::new()),
        Some(list) => Some(list.split(',').map(str::parse::<SlotRange>).collect::<Result<_, _>>()?),
    };
    let weight = args.weight.as_deref().map(parse_weight).transpose()?;
    let bounds = BoundsPatch {
        min_slots: args.min_slots.map(|bound| parse_slot_bound("--min-slots", bound)).transpose()?,
        max_slots: args.max_slots.map(|bound| parse_slot_bound("--max-slots", bound)).transpose()?,
        pinned,
    };
    bounds.validate().map_err(|error| CliError::invalid(error.to_string()))?;
    let has_bounds = bounds != BoundsPatch::default();
    if weight.is_none() && !has_bounds {
        return Err(CliError::invalid("nothing to change: pass --weight, --min-slots, --max-slots or --pin"));
    }
    let shard = api.shard(&args.shard)?;
    let mut request = PlanRequest { reason: args.reason.text()?, ..PlanRequest::default() };
    if let Some(weight) = weight {
        request.reweight.insert(shard.clone().into(), weight);
    }
    if has_bounds {
        request.bounds.insert(shard.clone().into(), bounds);
    }
    // `false` means that this is no dry run.
    let response = api.call_while(PLANNING, api.cluster.propose(&request, false))?;
    proposal::print(&response, &format!("Shard {shard} is updated"), &api.add_node_addresses(settings))
}

/// Returns the number of slots that a flag gives, or `None` if it removes the bound.
fn parse_slot_bound(flag: &str, bound: Bound) -> Result<Option<u16>, CliError> {
    let Bound(Some(number)) = bound else { return Ok(None) };
    u16::try_from(number).map(Some).map_err(|_| CliError::invalid(format!("{flag}: must be at most 16384")))
}

/// Renders the table of `shard list`. The load and note columns appear only if some shard has a value for them.
fn list(shards: &[ShardView], addresses: &Addresses, wide: bool) -> String {
    // Without a name of its own, a shard goes by the address of its primary.
    let has_names = wide || shards.iter().any(|shard| !is_generated_id(shard.id.as_str()));
    let has_status = shards.iter().any(|shard| shard.status.is_some());
    let has_notes = shards.iter().any(|shard| !note(shard).is_empty());
    let row = |shard: &ShardView| {
        let state = if shard.state == ShardState::Draining { "draining" } else { "active" };
        let name = addresses.name_shard(shard.id.as_str());
        let mut cells = vec![name.to_owned(), shard.weight.get().to_string(), state.to_owned()];
        if has_names {
            cells.push(addresses.name_node(shard.primary.as_str()).to_owned());
        }
        cells.extend([shard.replicas.len().to_string(), shard.slots.to_string()]);
        if has_status {
            cells.extend(load::cells(shard.status.and_then(|status| status.load)));
        }
        cells.push(format_ranges(&shard.ranges, wide));
        if has_notes {
            cells.push(note(shard));
        }
        cells
    };
    let mut columns = vec![left("SHARD"), right("WEIGHT"), left("STATE")];
    if has_names {
        columns.push(left("PRIMARY"));
    }
    columns.extend([right("REPLICAS"), right("SLOTS")]);
    if has_status {
        columns.extend(load::COLUMNS);
    }
    columns.push(left("RANGES"));
    if has_notes {
        columns.push(left("NOTE"));
    }
    render(&columns, &shards.iter().map(row).collect::<Vec<_>>())
}

/// Returns the `NOTE` cell. It names the shard's health, unless that is good, and any single failure, such as that of
/// one host, that would stop all its nodes.
fn note(shard: &ShardView) -> String {
    let condition = shard.status.map(|status| status.condition).filter(|condition| *condition != Condition::Healthy);
    let names = condition.map(Condition::as_str).into_iter().chain(shard.exposure.map(Exposure::as_str));
    names.collect::<Vec<_>>().join(", ")
}
