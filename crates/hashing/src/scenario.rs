//! The validated input of a comparison: the nodes before and after the event, and the options.

use slotkeeper_core::domain::{Invalid, SlotTable, Weight};

use super::FamilyTuning;
use super::placement::ComparedNode;
use crate::{Family, PlacedNode};

/// Maximum number of nodes before or after the event.
pub const NODES_MAX: usize = 1024;
/// Maximum number of simulated clients with an outdated node list.
pub const VIEWS_MAX: u32 = 64;

/// Parameters of a comparison.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Options {
    /// The families to compare, without duplicates.
    pub families: Vec<Family>,
    /// Parameters that apply only to some hash families:
    ///
    /// - `points`: how many positions a node gets on a hash ring, per unit of its weight.
    /// - `probes`: how many ring positions multi-probe hashing tries for each key.
    /// - `epsilon`: the fraction by which hashing with bounded loads lets a node exceed its fair share of the keys.
    pub tuning: FamilyTuning,
    /// Replication factor, including the primary.
    pub copies: u32,
    /// Number of simulated clients that know only some of the nodes.
    pub views: u32,
    /// Each simulated client knows at least `1 / view_part` of the nodes.
    pub view_part: u32,
    /// Requests per second of all clients.
    pub requests_per_second: u64,
    /// Slots per second that a rollout moves.
    pub slots_per_second: u64,
    /// Children per node in the simulated tree of caches that spreads the requests for a hot key.
    pub arity: u32,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            families: Family::ALL.to_vec(),
            tuning: FamilyTuning::default(),
            copies: 3,
            views: 10,
            view_part: 2,
            requests_per_second: 10_000,
            slots_per_second: 100,
            arity: 4,
        }
    }
}

impl Options {
    /// Checks that all values are in range.
    ///
    /// # Errors
    /// Returns [`Invalid`] with the name of the first invalid option.
    pub fn validate(&self) -> Result<(), Invalid> {
        let within = |field, value: u64, min: u64, max: u64| {
            if (min..=max).contains(&value) {
                Ok(())
            } else {
                Err(Invalid::new(field, format!("{value} is not in {min}..={max}")))
            }
        };
        within("points", self.tuning.points.into(), 1, 10_000)?;
        within("probes", self.tuning.probes.into(), 1, 1000)?;
        within("copies", self.copies.into(), 1, 16)?;
        within("views", self.views.into(), 1, VIEWS_MAX.into())?;
        within("view_part", self.view_part.into(), 1, 100)?;
        within("requests_per_second", self.requests_per_second, 1, 1_000_000_000)?;
        within("slots_per_second", self.slots_per_second, 1, 16_384)?;
        within("arity", self.arity.into(), 2, 64)?;
        // `epsilon` is stored in millionths.
        if !(1000..=10_000_000).contains(&self.tuning.epsilon.0) {
            return Err(Invalid::new("epsilon", format!("{:.3} is not in 0.001..=10", self.tuning.epsilon)));
        }
        if self.families.is_empty() {
            return Err(Invalid::new("families", "must not be empty".to_owned()));
        }
        for family in &self.families {
            if self.families.iter().filter(|other| *other == family).count() > 1 {
                return Err(Invalid::new("families", format!("{family} is given twice")));
            }
        }
        Ok(())
    }
}

/// The nodes before and after a scaling event, with the options for comparing it.
#[derive(Clone, Debug)]
pub struct Scenario {
    pub(super) before: Vec<ComparedNode>,
    pub(super) after: Vec<ComparedNode>,
    pub(super) options: Options,
    /// The owner of each slot before the event. Only the family that maps keys through slots uses it. If it is `None`,
    /// that family starts from a balanced table.
    pub(super) table: Option<SlotTable>,
    /// Number of distinct nodes in `before` and `after`. All ids are below it.
    pub(super) node_count: usize,
}

impl Scenario {
    /// Validates a scenario. If `table` is given, it must assign every slot to a shard named after a node in `before`.
    ///
    /// # Errors
    /// [`Invalid`] if an input is out of range or inconsistent, or if the event changes nothing.
    pub fn new(
        before: Vec<PlacedNode>,
        after: Vec<PlacedNode>,
        options: Options,
        table: Option<SlotTable>,
    ) -> Result<Self, Invalid> {
        options.validate()?;
        check(&before, "nodes")?;
        check(&after, "nodes after the event")?;
        if before == after {
            return Err(Invalid::new("event", "changes nothing: add, drain or reweight a node".to_owned()));
        }
        if let Some(table) = &table {
            check_table(table, &before)?;
        }
        let mut names: Vec<_> = before.iter().chain(&after).map(|node| node.name.clone()).collect();
        names.sort_unstable();
        names.dedup();
        let member = |node: PlacedNode| {
            let id = names.binary_search(&node.name).expect("`names` contains every node's name");
            ComparedNode { id: u16::try_from(id).expect("the node count fits in u16"), node }
        };
        let node_count = names.len();
        let before = before.into_iter().map(member).collect();
        let after = after.into_iter().map(member).collect();
        Ok(Self { before, after, options, table, node_count })
    }

    /// Returns the families to compare.
    #[must_use]
    pub fn families(&self) -> &[Family] {
        &self.options.families
    }
}

fn check(nodes: &[PlacedNode], field: &'static str) -> Result<(), Invalid> {
    if nodes.is_empty() || nodes.len() > NODES_MAX {
        return Err(Invalid::new(field, format!("{} is not in 1..={NODES_MAX}", nodes.len())));
    }
    let mut names: Vec<_> = nodes.iter().map(|node| &node.name).collect();
    names.sort_unstable();
    if let Some([name, _]) = names.windows(2).find(|pair| pair[0] == pair[1]) {
        return Err(Invalid::new(field, format!("{name} is given twice")));
    }
    if let Some(node) = nodes.iter().find(|node| node.weight > Weight::MAX.get()) {
        return Err(Invalid::new(field, format!("{} has weight {} (limit 10000)", node.name, node.weight)));
    }
    if nodes.iter().all(|node| node.weight == 0) {
        return Err(Invalid::new(field, "no node has a weight above 0".to_owned()));
    }
    Ok(())
}

fn check_table(table: &SlotTable, before: &[PlacedNode]) -> Result<(), Invalid> {
    let is_node = |name: &str| before.iter().any(|node| node.name.as_str() == name);
    if let Some(shard) = table.shards().iter().find(|shard| !is_node(shard.as_str())) {
        return Err(Invalid::new("slots", format!("unknown node {shard}")));
    }
    let unassigned = table.unassigned().iter().count();
    if unassigned > 0 {
        return Err(Invalid::new("slots", format!("{unassigned} slots have no owner; assign them first")));
    }
    Ok(())
}
